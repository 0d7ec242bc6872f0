"""The fields of JSON values, as the exports with ``--fields`` read and name them."""

import json
from collections.abc import Collection, Sequence
from typing import Any, Final

from quorumlog._base.runtime.json_fields import object_of
from quorumlog.cli.files.rows import Notify, Number, json_string
from quorumlog.errors import InvalidArgument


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


def note_renamed(fields: Collection[str], columns: Sequence[str], notify: Notify) -> None:
    """Name each field whose column has another name. The last ``columns`` are those of fields."""
    fixed_count = len(columns) - len(fields)
    for field, column in zip(fields, columns[fixed_count:], strict=True):
        if field != column:
            notify(f"the field {field!r} is in the column {column!r}, because its name is taken")


def unfit_value(partition: int, offset: int, problem: str) -> InvalidArgument:
    """Return the error for a value that has no row. ``problem`` ends with what to do."""
    return InvalidArgument(
        f"the value at offset {offset} of partition {partition} cannot be exported: {problem}"
    )


_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=object_of, parse_float=Number, parse_int=Number
)
