"""Parses one JSON value in Python, without changing any digit of its numbers.

``to_arrow`` and the export to Parquet turn the JSON objects in records into columns of Arrow. The
modules that find the types and build the arrays share the parser and the errors of this module. A
float would round a number, so :func:`parse` keeps it as text until its column has a type.
"""

import json
from typing import Any, Final

from quorumlog._base.runtime.json_fields import Number, object_of
from quorumlog._base.text import NotText, text_of

Path = tuple[str, ...]
"""The names that lead to a nested field. ``ITEMS`` is the step into an array."""
ITEMS: Final = "[]"


class Misfit(Exception):
    """A value does not fit the columns.

    The problem and the advice are separate, because the command line has other remedies than
    ``to_arrow``.

    Attributes:
        problem: what is wrong.
        advice: what a caller of ``to_arrow`` can do.
        field: the top-level field with the problem, or None if the whole value has it.
    """

    def __init__(self, problem: str, advice: str, field: str | None = None) -> None:
        super().__init__(f"{problem}. {advice}")
        self.problem = problem
        self.advice = advice
        self.field = field


def misfit_of_field(path: Path, problem: str) -> Misfit:
    """The error for a field that needs another type. ``problem`` begins with a verb."""
    advice = (
        f"Pass a type that holds it, as in schema={{{path[0]!r}: 'string'}}; a string column "
        "takes any JSON value"
    )
    return Misfit(f"field {'.'.join(path)!r} {problem}", advice, path[0])


def misfit_of_value(problem: str) -> Misfit:
    """The error for a value that no type can hold."""
    return Misfit(problem, "Without `json` and `schema`, values are read as bytes")


KIND_NAMES: Final[dict[type, str]] = {
    type(None): "null",
    bool: "a boolean",
    int: "an integer",
    Number: "a float",
    str: "a string",
    list: "an array",
    dict: "an object",
}
"""What errors call each type that :func:`parse` returns."""


# A `Number` has a fraction or an exponent, or is NaN or infinity, which Python writes into JSON.
_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=object_of, parse_float=Number, parse_constant=Number
)


def parse(text: str) -> Any:
    """Parse any JSON value. Raises ValueError or RecursionError."""
    return _DECODER.decode(text)


def load(value: bytes) -> dict[str, Any]:
    """Parse the value of a record, which must be a JSON object. Raises Misfit."""
    try:
        document = parse(text_of(value))
    except NotText:
        raise misfit_of_value("it is not valid JSON (it is not text in UTF-8)") from None
    except (ValueError, RecursionError) as error:
        raise misfit_of_value(f"it is not valid JSON ({error})") from None
    if not isinstance(document, dict):
        raise misfit_of_value(f"it is {KIND_NAMES[type(document)]}, not a JSON object")
    return document
