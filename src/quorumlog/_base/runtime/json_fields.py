"""JSON with exact numbers, as Arrow, imports and exports share it. Needs no pyarrow."""

import json
import reprlib
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any


class Number(str):
    """A number of JSON, with the digits that it was written with. A float would round it."""

    __slots__ = ()


def json_text(value: Any) -> str:
    """Write a decoded value as JSON without spaces. Raises RecursionError.

    ``json.dumps`` would write each :class:`Number` as a string.
    """
    kind = type(value)
    if kind is str:
        return json.encoder.encode_basestring(value)
    if kind is dict:
        pairs = [f"{json_text(name)}:{json_text(each)}" for name, each in value.items()]
        return "{" + ",".join(pairs) + "}"
    if kind is list:
        return "[" + ",".join([json_text(each) for each in value]) + "]"
    if kind is int or kind is Number:
        return str(value)
    return json.dumps(value)


def object_of(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """An ``object_pairs_hook`` that raises ValueError for a repeated name. The module ``json``
    would keep only its last value."""
    document = dict(members)
    if len(document) < len(members):
        [(name, _count)] = Counter(name for name, _ in members).most_common(1)
        raise ValueError(f"an object has the name {reprlib.repr(name)} twice")
    return document


def column_names(fixed: Sequence[str], fields: Collection[str]) -> list[str]:
    """The ``fixed`` names that every row has, and then a name for each field.

    A field with a fixed name gets the prefix ``value_``, as often as is needed to make it unique.
    """
    names = list(fixed)
    for name in fields:
        if name in fixed:
            while name in names or name in fields:
                name = f"value_{name}"
        names.append(name)
    return names
