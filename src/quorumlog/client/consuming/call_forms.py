"""Reads the arguments of the consumer methods that name a partition, with or without its topic."""

from collections.abc import Sequence
from typing import Any

from quorumlog._base.runtime import checks
from quorumlog._base.scalars import argument


def by_name(positional: Sequence[Any], **named: Any) -> dict[str, Any]:
    """Return the checked arguments of a call such as ``seek(0, 5)`` or ``seek("orders", 0, 5)``.

    Args:
        named: the keyword arguments in their positional order, which begins with ``topic`` and
            ``partition``. None stands for an omitted one.
    """
    names = list(named)
    if len(positional) > len(names):
        raise TypeError(f"expected at most {', '.join(names)}, but got {len(positional)} arguments")
    if 0 < len(positional) < len(names) and not isinstance(positional[0], str | None):
        names.remove("topic")
    for name, value in zip(names, positional, strict=False):
        if named[name] is not None:
            raise TypeError(f"got multiple values for argument {name!r}")
        named[name] = argument(value)
    if named["topic"] is not None:
        named["topic"] = checks.text("topic", named["topic"])
    if named["partition"] is not None:
        named["partition"] = checks.whole_number("partition", named["partition"])
    return named
