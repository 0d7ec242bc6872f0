"""Infers the Arrow types of JSON values, and explains why a value does not fit them.

The inference of pyarrow is not used: it rounds numbers, turns some strings into times without their
zone, and does not say which value has caused an error.

A field has no ordinary type if it changes its kind, or has numbers that neither int64 nor float64
holds. A stream has seen only a sample, so it asks the user for a type. The export to Parquet
checks all values first, and gets a decimal if one holds them all, and otherwise JSON text.

``json_columns.py`` passes parsed values to :meth:`JsonTypes.add`, and builds its schema from
:meth:`JsonTypes.fields`. It also sets the two flags of that class. In a parsed value, a ``Number``
is the text of a number with a fraction or an exponent, so that no digit is lost. A ``Misfit`` is
the error for a value that does not fit, with advice for the user.
"""

from collections.abc import Iterator
from decimal import Decimal, InvalidOperation
from typing import Any, Final

import pyarrow as pa

from quorumlog._base.runtime.json_fields import Number
from quorumlog._shared.arrow.floats import MAX_EXACT_INTEGER, NOT_FINITE, float64_holds, to_float
from quorumlog._shared.arrow.json_values import (
    ITEMS,
    KIND_NAMES,
    Misfit,
    Path,
    misfit_of_field,
)

MAX_FIELDS: Final = 1000
"""Including nested fields. Each takes memory in every row."""
MAX_DEPTH: Final = 32

_DECIMAL_DIGITS: Final = 38
"""The precision of the widest decimal that DuckDB and Polars read."""
_INT64: Final = range(-(2**63), 2**63)


class _Numbers:
    """What the numbers of one field have been so far, and so which types hold them all."""

    def __init__(self) -> None:
        self._has_fractions = False
        self._fits_int64 = True
        self._fits_float64 = True
        self._has_only_decimals = True
        self._whole_digits = 0
        self._fraction_digits = 0

    def add(self, number: int | Number) -> None:
        if isinstance(number, int):
            self._fits_int64 &= number in _INT64
            self._fits_float64 &= abs(number) <= MAX_EXACT_INTEGER
        else:
            self._has_fractions = True
            self._fits_float64 &= float64_holds(number)

    def count_digits(self, text: str) -> None:
        """Note the digits that a decimal needs for this number."""
        try:
            number = Decimal(text)
        except InvalidOperation:  # an exponent with about 19 digits or more
            self._has_only_decimals = False
            return
        if text in NOT_FINITE:
            self._has_only_decimals = False
            return
        self._whole_digits = max(self._whole_digits, number.adjusted() + 1 if number else 0)
        self._fraction_digits = max(self._fraction_digits, -int(number.as_tuple().exponent))

    def is_ordinary(self) -> bool:
        """Whether int64 or float64 holds them all."""
        return self._fits_float64 if self._has_fractions else self._fits_int64

    def problem(self) -> str:
        """Why they are not ordinary."""
        if self._has_fractions:
            return "has a number that is too precise or too large for double"
        return "has an integer that is too large for int64"

    def arrow_type(self) -> pa.DataType | None:
        """None: no type of numbers holds them all."""
        if self.is_ordinary():
            return pa.float64() if self._has_fractions else pa.int64()
        digits = self._whole_digits + self._fraction_digits
        if self._has_only_decimals and digits <= _DECIMAL_DIGITS:
            return pa.decimal128(_DECIMAL_DIGITS, self._fraction_digits)
        return None


class _Shape:
    """What the values at one path have been so far.

    Attributes:
        kind: their Python type, or None if all were null. Integers beside floats are ``Number``.
        children: the fields of an object, or the items of an array.
        conflict: how the kind has changed, if it has. The field is then JSON text.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.kind: type | None = None
        self.children: dict[str, _Shape] = {}
        self.numbers = _Numbers()
        self.conflict: str | None = None

    def fields(self) -> list[pa.Field]:
        return [pa.field(name, child.arrow_type()) for name, child in self.children.items()]

    def arrow_type(self) -> pa.DataType:
        if self.reason_for_text() is not None:
            return pa.string()
        if self.kind is bool:
            return pa.bool_()
        if self.kind in (int, Number):
            return self.numbers.arrow_type()
        if self.kind is list:
            return pa.list_(self.children[ITEMS].arrow_type())
        # An object without fields is text, because Parquet and DuckDB have no such struct.
        return pa.struct(self.fields()) if self.children else pa.string()

    def reason_for_text(self) -> str | None:
        """Why no other type than JSON text holds the values, if that is so."""
        if self.conflict is None and self.numbers.arrow_type() is None:
            return f"has numbers that no float and no decimal of {_DECIMAL_DIGITS} digits holds"
        return self.conflict

    def descendants(self) -> Iterator["_Shape"]:
        for child in self.children.values():
            yield child
            yield from child.descendants()


def _misfit_of_number(shape: _Shape, number: int | Number) -> Misfit:
    """The error for a number that leaves its field without an ordinary type."""
    misfit = misfit_of_field(shape.path, shape.numbers.problem())
    is_nested = len(shape.path) > 1
    if is_nested or isinstance(number, int) or to_float(number, 64) is None:
        return misfit
    advice = f"{misfit.advice}. If a program has printed floats here, pass 'float64'"
    return Misfit(misfit.problem, advice, misfit.field)


class JsonTypes:
    """The types of the fields that ``given``, the schema from the user, does not name.

    Attributes:
        sees_all: the caller checks every value before it uses the types, although it need not add
            those that already fit. A field without an ordinary type then becomes a decimal or
            text, and is no error.
        is_final: the schema was published, so a value must fit it. A stream sets this after its
            sample, and an export after all values.
    """

    def __init__(self, given: pa.Schema) -> None:
        self.sees_all = False
        self.is_final = False
        self._given = frozenset(given.names)
        self._root = _Shape(())
        self._field_count = 0

    def fields(self) -> list[pa.Field]:
        return self._root.fields()

    def text_fields(self) -> dict[str, str]:
        """The dotted path of each field that has become JSON text, and the reason."""
        reasons = {each.path: each.reason_for_text() for each in self._root.descendants()}
        return {".".join(path): reason for path, reason in reasons.items() if reason is not None}

    def has_decimals(self) -> bool:
        """Whether a field has numbers that need a decimal, or that are too long even for one."""
        shapes = self._root.descendants()
        return any(each.conflict is None and not each.numbers.is_ordinary() for each in shapes)

    def add(self, document: dict[str, Any]) -> None:
        """Widen the types for a result of ``json_values.load``. Raises Misfit."""
        for name, value in document.items():
            if name not in self._given:
                self._add(self._child(self._root, name), value)

    def _child(self, parent: _Shape, name: str) -> _Shape:
        child = parent.children.get(name)
        if child is not None:
            return child
        path = (*parent.path, name)
        if any(each == "\0" or "\ud800" <= each <= "\udfff" for each in name):
            raise Misfit(f"{name!r} cannot name a column", "Pass `schema` without `json`")
        if self.is_final:
            raise misfit_of_field(path, "is not in the first records, which have set the columns")
        if self._field_count == MAX_FIELDS:
            # A type for this one field may only move the error to the next one.
            problem = f"field {'.'.join(path)!r} exceeds the limit of {MAX_FIELDS} fields"
            advice = "Name the fields that you need in `schema`, and omit `json`"
            raise Misfit(problem, advice, None if parent is self._root else path[0])
        if len(path) > MAX_DEPTH:
            raise misfit_of_field(path, f"exceeds the limit of {MAX_DEPTH} levels")
        self._field_count += 1
        child = parent.children[name] = _Shape(path)
        return child

    def _add(self, shape: _Shape, value: Any) -> None:
        if value is None:
            return
        kind = type(value)
        if kind is not shape.kind:
            self._change_kind(shape, kind)
        if shape.conflict is not None:
            return
        if kind is int or kind is Number:
            self._add_number(shape, value)
        elif kind is list:
            items = self._child(shape, ITEMS)
            for item in value:
                self._add(items, item)
        elif kind is dict:
            is_published_as_text = self.is_final and not shape.children
            if not is_published_as_text:
                for name, item in value.items():
                    self._add(self._child(shape, name), item)

    def _add_number(self, shape: _Shape, number: int | Number) -> None:
        shape.numbers.add(number)
        if self.sees_all:
            shape.numbers.count_digits(str(number))
        elif not shape.numbers.is_ordinary():
            raise _misfit_of_number(shape, number)

    def _change_kind(self, shape: _Shape, kind: type) -> None:
        """Handle a value of another kind than the earlier ones."""
        if shape.conflict is not None or (shape.kind is Number and kind is int):
            return
        # A field that was always null has the type string, so strings change nothing.
        keeps_type = shape.kind is None and kind is str
        widens_type = shape.kind is None or (shape.kind is int and kind is Number)
        if keeps_type or (widens_type and not self.is_final):
            shape.kind = kind
            return
        new, old = KIND_NAMES[kind], KIND_NAMES[shape.kind or type(None)]
        if not self.sees_all:
            raise misfit_of_field(shape.path, f"is {new} here, and {old} in other records")
        shape.conflict = f"is {new} in some records, and {old} in others"
        self._field_count -= sum(1 for _ in shape.descendants())
        shape.children = {}
