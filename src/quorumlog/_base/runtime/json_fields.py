"""The rules for fields of JSON objects that Arrow and the CSV export share. Needs no pyarrow."""

import reprlib
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any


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
