"""The fields of JSON values, as the exports with ``--fields`` read and name them."""

import json
from collections.abc import Collection, Sequence
from typing import Any, Final

from quorumlog.errors import InvalidArgument
from quorumlog.files.rows import Notify, Number, json_string, shown


def parse_json(text: str) -> Any:
    """Parse JSON without a loss: each number becomes a ``Number`` with its digits.

    Raises:
        ValueError: ``text`` is not JSON, or an object has a name twice.
        RecursionError: it is nested too deeply.
    """
    return _DECODER.decode(text)


def json_text(value: Any) -> str:
    """Encode a result of :func:`parse_json`, without spaces."""
    if isinstance(value, dict):
        members = [f"{json_string(name)}:{json_text(each)}" for name, each in value.items()]
        return "{" + ",".join(members) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(json_text, value)) + "]"
    if isinstance(value, Number):
        return value
    return json.dumps(value, ensure_ascii=False)


def column_names(fixed: Sequence[str], fields: Collection[str], notify: Notify) -> list[str]:
    """Return the ``fixed`` names that every export has, and then a name for each field.

    A field with a fixed name gets the prefix ``value_``, as often as is needed to make it unique.
    """
    names = list(fixed)
    for field in fields:
        name = field
        if field in fixed:
            while name in names or name in fields:
                name = f"value_{name}"
            notify(renamed_note(field, name))
        names.append(name)
    return names


def renamed_note(field: str, column: str) -> str:
    return f"the field {field!r} is in the column {column!r}, because its name is taken"


def unfit_value(partition: int, offset: int, problem: str) -> InvalidArgument:
    """Return the error for a value that has no row. ``problem`` ends with what to do."""
    return InvalidArgument(
        f"the value at offset {offset} of partition {partition} cannot be exported: {problem}"
    )


def _object_of(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Python's own decoder would keep only the last member with a name."""
    found: dict[str, Any] = {}
    for name, value in members:
        if name in found:
            raise ValueError(f"an object has the name {shown(name)} twice")
        found[name] = value
    return found


_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_object_of, parse_float=Number, parse_int=Number
)
