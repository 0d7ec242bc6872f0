"""The parameters of routes: how they are parsed, and how OpenAPI describes them.

A route declares each :class:`Parameter` once, with a :class:`Kind` of value. The gateway collects
the values of a request as bytes, wherever they come from, and parses them. So a number in a JSON
body is checked by the same code as one in a query. A handler reads the result::

    LIMIT = with_default("limit", integer(1, 10_000), 100, "Return at most this number.")
    call[LIMIT]  # an int
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import islice
from typing import Any, Final, Generic, NamedTuple, TypeVar
from urllib.parse import unquote_to_bytes

from quorumlog._base.scalars import start_of
from quorumlog.errors import InvalidArgument
from quorumlog.protocol.names import MAX_NAME_CHARACTERS, check_name
from quorumlog.server.http.json_input import documents
from quorumlog.server.http.schemas import BOOLEAN, MAX_EXACT, STRING, WIDE_INTEGER, Schema
from quorumlog.types import Start

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

Given = dict[str, list[bytes]]
"""The values of a request by their names, before they are parsed."""

MAX_INTEGER: Final = (1 << 63) - 1
_INTEGER: Final = re.compile(rb"-?[0-9]{1,19}")
_SECONDS: Final = re.compile(rb"[0-9]{1,12}(\.[0-9]{1,20})?")
_MAX_QUERY_VALUES: Final = 1000
_MAX_BODY_VALUES: Final = 12_000
"""A list of all partitions of a topic fits."""


@dataclass(frozen=True, slots=True)
class Kind(Generic[T]):
    """A type of value, such as an integer in a range.

    Attributes:
        wanted: describes the valid values, for the message of an error.
        schema: describes them for OpenAPI.
        parse: converts a valid value, and raises ValueError for any other.
    """

    wanted: str
    schema: Schema
    parse: Callable[[bytes], T]


@dataclass(frozen=True, slots=True, eq=False)
class Parameter(Generic[T_co]):
    """A part of the path or of the query, a header, or a member of a JSON body."""

    name: str
    description: str
    kind: Kind[Any]
    default: Any = None
    is_required: bool = False
    is_repeated: bool = False

    @property
    def schema(self) -> Schema:
        if self.is_repeated:
            return {"type": "array", "items": self.kind.schema}
        return self.kind.schema | ({} if self.default is None else {"default": self.default})

    def parse(self, values: Sequence[bytes]) -> Any:
        if self.is_repeated:
            return [*map(self._parse, values)]
        if len(values) > 1:
            raise InvalidArgument(f"{self.name} must be given only once")
        if not values and self.is_required:
            raise InvalidArgument(f"{self.name} is missing: it must be {self.kind.wanted}")
        return self._parse(values[0]) if values else self.default

    def _parse(self, value: bytes) -> Any:
        try:
            return self.kind.parse(value)
        except ValueError:
            shown = value[:80].decode(errors="backslashreplace")
            raise InvalidArgument(
                f"{self.name} must be {self.kind.wanted}, not {shown!r}"
            ) from None


def required(name: str, kind: Kind[T], description: str) -> Parameter[T]:
    return Parameter(name, description, kind, is_required=True)


def optional(name: str, kind: Kind[T], description: str) -> Parameter[T | None]:
    return Parameter(name, description, kind)


def with_default(name: str, kind: Kind[T], default: T, description: str) -> Parameter[T]:
    return Parameter(name, description, kind, default)


def repeated(name: str, kind: Kind[T], description: str) -> Parameter[list[T]]:
    return Parameter(name, description, kind, is_repeated=True)


def flag(name: str, description: str) -> Parameter[bool]:
    return with_default(name, FLAG, False, description)


def parse_all(parameters: Sequence[Parameter[Any]], given: Given) -> dict[Parameter[Any], Any]:
    """Raises InvalidArgument, also for unknown names: a mistyped condition must not be ignored."""
    names = [parameter.name for parameter in parameters]
    for name in given:
        if name not in names:
            known = f"the parameters are {', '.join(names)}" if names else "there are none"
            raise InvalidArgument(f"{name[:80]!r} is not a parameter here: {known}")
    return {parameter: parameter.parse(given.get(parameter.name, ())) for parameter in parameters}


# -- where values come from --------------------------------------------------------------------


def given_in_query(query: str) -> Given:
    """A plus is a space, as in forms. Raises InvalidArgument."""
    if query.count("&") >= _MAX_QUERY_VALUES:
        raise InvalidArgument(f"a query must have at most {_MAX_QUERY_VALUES} values")
    given: Given = {}
    for pair in filter(None, query.replace("+", " ").split("&")):
        name, _, value = map(unquote_to_bytes, pair.partition("="))
        given.setdefault(name.decode(errors="replace"), []).append(value)
    return given


def parse_body(parameters: Sequence[Parameter[Any]], body: bytes) -> dict[Parameter[Any], Any]:
    """As :func:`parse_object`. An empty body is an object without members."""
    first_two = list(islice(documents(body, _MAX_BODY_VALUES), 2))
    if len(first_two) > 1:
        raise InvalidArgument("the body must have only one JSON object")
    return parse_object(parameters, first_two[0] if first_two else {})


def parse_object(
    parameters: Sequence[Parameter[Any]], document: object
) -> dict[Parameter[Any], Any]:
    """As :func:`parse_all`. Members of an inner object have names like ``config.fsync``. Null is
    the same as missing."""
    if not isinstance(document, dict):
        raise InvalidArgument('the body must be a JSON object, like {"name": "value"}')
    objects = {
        parameter.name.partition(".")[0] for parameter in parameters if "." in parameter.name
    }
    given: Given = {}
    for name, value in _members(document, objects):
        if value == []:
            # It would be the same as a missing one, which usually means all.
            raise InvalidArgument(f"{name:.80} must not be an empty list: omit it")
        if value is not None:
            values = value if isinstance(value, list) else [value]
            given.setdefault(name, []).extend(_as_in_query(name, item) for item in values)
    return parse_all(parameters, given)


def _members(document: Mapping[str, object], objects: Set[str]) -> Iterator[tuple[str, object]]:
    for name, value in document.items():
        if name in objects and isinstance(value, dict):
            yield from ((f"{name}.{inner}", inner_value) for inner, inner_value in value.items())
        else:
            yield name, value


def _as_in_query(name: str, value: object) -> bytes:
    if not isinstance(value, str | int | float):
        raise InvalidArgument(f"{name:.80} must be a string or a number")
    text = str(value).lower() if isinstance(value, bool) else str(value)
    return text.encode(errors="surrogatepass")


# -- kinds -------------------------------------------------------------------------------------


def integer(lowest: int, highest: int = MAX_INTEGER) -> Kind[int]:
    def parse(value: bytes) -> int:
        if not (_INTEGER.fullmatch(value) and lowest <= int(value) <= highest):
            raise ValueError
        return int(value)

    if highest > MAX_EXACT:
        return Kind(f"{lowest} to 2^63 - 1", WIDE_INTEGER | {"minimum": lowest}, parse)
    schema = {"type": "integer", "minimum": lowest, "maximum": highest}
    return Kind(f"{lowest} to {highest}", schema, parse)


def seconds(lowest: float, highest: int) -> Kind[float]:
    def parse(value: bytes) -> float:
        if not (_SECONDS.fullmatch(value) and lowest <= float(value) <= highest):
            raise ValueError
        return float(value)

    schema = {"type": "number", "minimum": lowest, "maximum": highest}
    return Kind(f"{lowest} to {highest} seconds", schema, parse)


def choice(*words: str) -> Kind[str]:
    return Kind(
        " or ".join(words),
        STRING | {"enum": list(words)},
        lambda value: words[words.index(value.decode())],
    )


def _flag(value: bytes) -> bool:
    """A flag without a value, as in ``?raw``, is true."""
    if value in (b"true", b"1", b""):
        return True
    if value in (b"false", b"0"):
        return False
    raise ValueError


def _name(value: bytes) -> str:
    name = value.decode()
    check_name("", name, MAX_NAME_CHARACTERS)
    return name


def _start(value: bytes) -> Start:
    text = value.decode()
    # The plus of a time zone has become a space, unless the caller has encoded it.
    start = start_of(re.sub(r"(?<=:\d\d)([.,]\d+)? (?=\d)", r"\1+", text[:64]), UTC)
    if len(text) > 64 or (isinstance(start, int) and start > MAX_INTEGER):
        raise ValueError
    return start


def _time(value: bytes) -> datetime | int:
    time = int(value) if _INTEGER.fullmatch(value) else _start(value)
    if isinstance(time, str):
        raise ValueError
    return time


class BeforeEnd(NamedTuple):
    """A place in a partition that is written as ``-N``: this number of records before its end."""

    records: int


def _place(value: bytes) -> Start | BeforeEnd:
    return BeforeEnd(integer(0).parse(value[1:])) if value.startswith(b"-") else _start(value)


BYTES: Final = Kind("any bytes", STRING, bytes)
TEXT: Final = Kind("text in UTF-8", STRING, bytes.decode)
FLAG: Final = Kind("true or false", BOOLEAN, _flag)
NAME: Final = Kind(f"1 to {MAX_NAME_CHARACTERS} of the characters a-z A-Z 0-9 . _ -", STRING, _name)
START: Final = Kind(
    "earliest, latest, an offset, or a time like 2026-01-31T12:00Z",
    {"type": ["string", "integer"]},
    _start,
)
PLACE: Final = Kind(
    "earliest, latest, an offset, -N for N records before the end, or a time like "
    "2026-01-31T12:00Z",
    STRING,
    _place,
)
TIME: Final = Kind("a time like 2026-01-31T12:00Z, or milliseconds since 1970", STRING, _time)
PARTITION_NUMBER: Final = integer(0, (1 << 31) - 1)

# -- parameters of several routes --------------------------------------------------------------

TOPIC: Final = required("topic", NAME, "The name of the topic.")
LIMIT: Final = with_default(
    "limit", integer(1, 10_000), 100, "Return at most this number. A page also ends at 1 MiB."
)
RAW: Final = flag("raw", "Return only the bytes of the value.")
FENCING_TOKEN: Final = optional(
    "fencing_token", integer(1), "Write with this token, and fail if there is a newer one."
)
ENCODING: Final = with_default(
    "encoding",
    choice("text", "base64"),
    "text",
    "text: return bytes as `NAME` if they are UTF-8, otherwise as `NAME_base64`. base64: always "
    "the latter.",
)
MAX_VALUE_BYTES: Final = optional(
    "max_value_bytes", integer(0), "Cut longer values, and add their size as `value_bytes`."
)
FORM: Final = ENCODING, MAX_VALUE_BYTES
"""The parameters of every route that returns values: how their bytes are shown."""
