"""Reads the types of ``quorumlog consume --type``, which have DuckDB's names. Needs pyarrow.

An export to Parquet needs a type of Arrow for each field of the JSON values, and users can name
it: ``tags=VARCHAR[]`` makes the field ``tags`` a list of strings. The text is split into tokens,
and parsed by this grammar, in which ``{ [] }`` means any number of ``[]``:

type  = ( NAME | DECIMAL(digits, scale) | MAP(type, type) | STRUCT(field type, ...) ) { [] }
field = a word, or any text in double quotes
"""

import re
from collections import deque
from typing import Final

import pyarrow as pa

from quorumlog.errors import InvalidArgument

_MAX_DEPTH: Final = 32
_MAX_DUCKDB_DIGITS: Final = 38
"""The most digits of a decimal in DuckDB, and in Arrow's decimal128."""
_MAX_DIGITS: Final = 76
"""The most digits of Arrow's decimal256."""
_TOKEN: Final = re.compile(r'"(?:[^"]|"")*"|\w+|\S')
"""A name in double quotes, in which a quote is doubled; a word; or any other character except a
space."""


def _plain_types() -> dict[str, pa.DataType]:
    """Return the types that have no parameters, by their names in upper case."""
    types = {
        **dict.fromkeys(("BOOLEAN", "BOOL"), pa.bool_()),
        "TINYINT": pa.int8(),
        "SMALLINT": pa.int16(),
        **dict.fromkeys(("INTEGER", "INT"), pa.int32()),
        "BIGINT": pa.int64(),
        "UTINYINT": pa.uint8(),
        "USMALLINT": pa.uint16(),
        "UINTEGER": pa.uint32(),
        "UBIGINT": pa.uint64(),
        **dict.fromkeys(("FLOAT", "REAL"), pa.float32()),
        "DOUBLE": pa.float64(),
        **dict.fromkeys(("VARCHAR", "TEXT", "STRING"), pa.string()),
        "BLOB": pa.binary(),
        "UUID": pa.uuid(),
        "DATE": pa.date32(),
    }
    # DuckDB has these suffixes for TIMESTAMP. Arrow and pandas have the units for all four types.
    for suffix, unit in {"": "us", "_S": "s", "_MS": "ms", "_NS": "ns"}.items():
        # Parquet has no timestamps in seconds. Naming what is stored gets its range checked.
        stored_unit = "ms" if unit == "s" else unit
        types[f"TIMESTAMP{suffix}"] = pa.timestamp(stored_unit)
        types[f"TIMESTAMPTZ{suffix}"] = pa.timestamp(stored_unit, "UTC")
        types[f"TIME{suffix}"] = pa.time32(unit) if unit in ("s", "ms") else pa.time64(unit)
        types[f"INTERVAL{suffix}"] = pa.duration(unit)
    return types


_PLAIN_TYPES: Final = _plain_types()


def parse_setting(text: str) -> tuple[str, pa.DataType]:
    """Return the field and the type of ``COLUMN=TYPE``. Raises InvalidArgument."""
    # The name of the field can contain "=" too. In a type, it is valid only between quotes.
    match = re.fullmatch(r'(.*)=((?:[^"=]|"[^"]*")*)', text, re.DOTALL)
    if match is None:
        raise InvalidArgument(f"{text!r} is not COLUMN=TYPE, such as price=DOUBLE")
    return match[1], _parse_type(match[2])


def _parse_type(text: str) -> pa.DataType:
    """Return the type of Arrow that ``text`` names, in any case. Raises InvalidArgument."""
    parser = _Parser(text)
    try:
        return parser.whole_type()
    except ValueError as error:
        raise InvalidArgument(
            f"{text!r} is not a type, because {error}. Write one such as VARCHAR, BIGINT, DOUBLE, "
            "DECIMAL(18,2), BOOLEAN, DATE, TIMESTAMP, TIMESTAMPTZ, BLOB, INTEGER[], "
            "MAP(VARCHAR,DOUBLE) or STRUCT(a DATE, b UUID)"
        ) from None


class _Parser:
    """A recursive parser for one type. Each method consumes the tokens of one part of the
    grammar, or raises ValueError with a text that can follow "because"."""

    def __init__(self, text: str) -> None:
        self._tokens: deque[str] = deque(_TOKEN.findall(text))

    def whole_type(self) -> pa.DataType:
        # This bounds the recursion here, and in the programs that read the file.
        if self._tokens.count("[") > _MAX_DEPTH:
            raise ValueError(f"it has more than {_MAX_DEPTH} lists")
        kind = self._type(depth=0)
        if self._tokens:
            raise ValueError(f"{self._tokens[0]!r} follows its end")
        return kind

    def _type(self, depth: int) -> pa.DataType:
        if depth > _MAX_DEPTH:
            raise ValueError(f"it has more than {_MAX_DEPTH} levels")
        name = self._next().upper()
        if name in ("DECIMAL", "NUMERIC"):
            kind = self._decimal()
        elif name == "MAP":
            kind = self._map(depth)
        elif name == "STRUCT":
            kind = self._struct(depth)
        elif name == "TIMESTAMP" and self._skip("WITH"):  # as DuckDB's DESCRIBE prints it
            self._expect("TIME")
            self._expect("ZONE")
            kind = _PLAIN_TYPES["TIMESTAMPTZ"]
        elif name in _PLAIN_TYPES:
            kind = _PLAIN_TYPES[name]
        else:
            raise ValueError(f"the name {name!r} is not supported")
        while self._skip("["):
            self._expect("]")
            kind = pa.list_(kind)
        return kind

    def _decimal(self) -> pa.DataType:
        if not self._skip("("):
            return pa.decimal128(18, 3)  # DuckDB's default
        digits = self._number()
        scale = self._number() if self._skip(",") else 0
        self._expect(")")
        if not 1 <= digits <= _MAX_DIGITS or scale > digits:
            raise ValueError(f"a decimal has 1 to {_MAX_DIGITS} digits, including its scale")
        if digits > _MAX_DUCKDB_DIGITS:
            return pa.decimal256(digits, scale)
        return pa.decimal128(digits, scale)

    def _map(self, depth: int) -> pa.DataType:
        self._expect("(")
        key = self._type(depth + 1)
        self._expect(",")
        item = self._type(depth + 1)
        self._expect(")")
        return pa.map_(key, item)

    def _struct(self, depth: int) -> pa.DataType:
        self._expect("(")
        fields: dict[str, pa.DataType] = {}
        while not fields or self._skip(","):
            name = self._field_name()
            if name in fields:
                raise ValueError(f"it has the field {name!r} twice")
            fields[name] = self._type(depth + 1)
        self._expect(")")
        return pa.struct(fields)

    def _field_name(self) -> str:
        token = self._next()
        if len(token) > 1 and token.startswith('"') and token.isprintable():
            return token[1:-1].replace('""', '"')
        if not re.fullmatch(r"\w+", token):
            raise ValueError(f"{token!r} is not the name of a field")
        return token

    def _number(self) -> int:
        token = self._next()
        if not token.isdecimal():
            raise ValueError(f"{token!r} is not a number")
        return int(token)

    def _next(self) -> str:
        if not self._tokens:
            raise ValueError("it ends too early")
        return self._tokens.popleft()

    def _skip(self, token: str) -> bool:
        """Consume ``token`` if it is the next one, and return whether it was."""
        is_next = bool(self._tokens) and self._tokens[0].upper() == token
        if is_next:
            self._tokens.popleft()
        return is_next

    def _expect(self, token: str) -> None:
        if not self._skip(token):
            raise ValueError(f"{token!r} is missing")
