"""Parses JSON values into columns, with exactly one row for each value.

pyarrow parses many values at once, against a known schema (``quick_json``). If that fails, Python
reads them one by one. It then widens the schema (``json_types``), converts the values itself
(``json_arrays``), or finds the value that does not fit.

Either way the values are first divided into pieces, so that the columns of one piece take about
``PIECE_BYTES`` at most (``decoded_size``).

There are two users. A read into Arrow (``frames.py``) is a *stream*: it calls ``learn`` for a
sample and then ``freeze``, so a later value may not fit. The export to Parquet can read its values
several times, and calls ``learn_all``. A *chunk* is one of the arrays in which it supplies them.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import pyarrow as pa

from quorumlog._shared.arrow.decoded_size import DecodedSize
from quorumlog._shared.arrow.json_arrays import ArrayBuilder, Cells
from quorumlog._shared.arrow.json_types import JsonTypes
from quorumlog._shared.arrow.json_values import Misfit, load
from quorumlog._shared.arrow.quick_json import QuickParser, parsed_as
from quorumlog.errors import InvalidArgument

PIECE_BYTES: Final = 16 * 1024 * 1024

FIRST_ROWS: Final = 100
"""Python reads this many values at the start. They usually show all fields, so that pyarrow can
parse the others."""


class MisfitRow(Misfit):
    """The value at the index ``row`` does not fit the columns."""

    def __init__(self, row: int, misfit: Misfit) -> None:
        super().__init__(misfit.problem, misfit.advice, misfit.field)
        self.row = row


class JsonColumns:
    """The columns of the values of one read: first they are learned, and then they are filled.

    ``values`` are always binary arrays. A null gives a row of nulls. A ``first_row`` is the number
    that MisfitRow gives to the first of these values.

    Attributes:
        schema: the fields so far. It is another object after each change.
        quick_parser: parses values against ``schema``, and is replaced with it.
    """

    def __init__(self, schema: Any, *, infers: bool, reads_base64: bool = False) -> None:
        """Without ``infers``, fields that ``schema`` does not name are left out. With
        ``reads_base64``, a binary type decodes strings, as the import of Parquet has encoded them.

        Raises:
            InvalidArgument: ``schema`` is no schema, or JSON has no values of one of its types.
        """
        self._infers = infers
        self._builder = ArrayBuilder(selects=not infers, reads_base64=reads_base64)
        try:
            given = pa.schema([] if schema is None else schema)
            # A tombstone has no fields, so every column must take nulls.
            self._given = pa.schema([each.with_nullable(True) for each in given])
            row = pa.struct(self._given)
            if parsed_as(row) is None:
                self._builder.build(Cells.of([]), row)  # raises for a type that it cannot build
        except (TypeError, ValueError, pa.ArrowException) as error:
            raise InvalidArgument(
                "schema must be a pyarrow.Schema, or a dict of names and Arrow types that JSON can "
                f"be converted to, such as {{'delay': 'float64'}}: {error}"
            ) from error
        self._types = JsonTypes(self._given)
        self._read_wholly: set[int] = set()
        """The chunks of which Python has seen every value. They fit every later schema."""
        self._set_schema(self._given)

    def learn(self, values: pa.Array, first_row: int = 0) -> None:
        """Widen the schema for these values of a sample. Raises MisfitRow."""
        for _ in self._documents(values, first_row, checks_types=True):
            pass
        schema = pa.schema([*self._given, *self._types.fields()])
        if schema != self.schema:
            self._set_schema(schema)

    def freeze(self) -> None:
        """From now on, a value that needs another schema is an error."""
        self._types.is_final = True

    def learn_all(self, chunks: Callable[[], Iterable[pa.Array]]) -> None:
        """Find the schema that holds all values, and freeze it. A field for which a stream would
        ask for a type becomes a decimal or JSON text.

        Python does not see the values that pyarrow can parse with the schema so far. After a
        change of the schema they may no longer fit, so ``chunks`` is called again, and read until
        every chunk has been checked against the last schema.

        Raises:
            MisfitRow: for a row of the chunk that was yielded last.
        """
        self._types.sees_all = True
        if self._infers:
            last_change: int | None = None
            is_settled = False
            while not is_settled:
                is_settled = True
                for number, values in enumerate(chunks()):
                    if number not in self._read_wholly and self._learn_chunk(number, values):
                        last_change, is_settled = number, False
                    elif is_settled and number == last_change:
                        break  # the pass before has checked the later chunks
        self.freeze()

    def text_fields(self) -> dict[str, str]:
        """The dotted path of each field that :meth:`learn_all` has made JSON text, and why."""
        return self._types.text_fields()

    def is_sparse(self, values: pa.Array) -> bool:
        """Whether :meth:`learn` checks these values faster than ``quick_parser`` does. That is so
        if they lack most fields of the schema, for which the parser would build columns."""
        return self._size.is_sparse(values)

    def pieces(self, values: pa.Array) -> Iterator[slice]:
        """Divide the values by the size that they have as columns of the current schema."""
        start = 0
        for count in self._size.row_counts(values, PIECE_BYTES):
            yield slice(start, start + count)
            start += count

    def tables(self, values: pa.Array, *, is_preview: bool = False) -> Iterator[pa.RecordBatch]:
        """The rows of any number of values, in pieces, after :meth:`freeze`. Raises MisfitRow.

        With ``is_preview``, the values will be read again. The inferred types then do not see
        them, because they would remember a misfit, and blame an earlier value for it.
        """
        for piece in self.pieces(values):
            batch = self.quick_parser.parse(values[piece])
            if batch is not None:
                yield batch
            elif is_preview:
                documents = self._documents(values[piece], piece.start, checks_types=False)
                yield from self._convert(list(documents), piece.start)
            else:
                yield from self.parse_slowly(values[piece], piece.start)

    def parse_slowly(self, values: pa.Array, first_row: int = 0) -> Iterator[pa.RecordBatch]:
        """The rows of one piece, converted by Python, after :meth:`freeze`. Raises MisfitRow."""
        checks_types = self._infers and not self._types.sees_all
        documents = list(self._documents(values, first_row, checks_types=checks_types))
        return self._convert(documents, first_row)

    def _set_schema(self, schema: pa.Schema) -> None:
        self.schema = schema
        self.quick_parser = QuickParser(schema, self._given, selects=not self._infers)
        self._size = DecodedSize(schema)

    def _learn_chunk(self, number: int, values: pa.Array) -> bool:
        """Widen the schema for a chunk of :meth:`learn_all`. Returns whether it has changed."""
        schema = self.schema
        self.learn(values[:FIRST_ROWS])
        # For a decimal, Python must count the digits of every value, even of those that fit.
        if self._types.has_decimals() or self.is_sparse(values):
            self.learn(values)
            self._read_wholly.add(number)
            return self.schema is not schema
        for piece in self.pieces(values):
            parser = self.quick_parser
            if parser.parse(values[piece]) is None:
                self.learn(values[piece], piece.start)
            if self.quick_parser is not parser:
                # The remaining pieces may be too large for the new schema. Python needs no columns.
                self.learn(values[piece.stop :], piece.stop)
                break
        return self.schema is not schema

    def _documents(
        self, values: pa.Array, first_row: int, *, checks_types: bool
    ) -> Iterator[dict[str, Any]]:
        for row, value in enumerate(values.to_pylist(), first_row):
            try:
                document = {} if value is None else load(value)
                if checks_types:
                    self._types.add(document)
            except Misfit as misfit:
                raise MisfitRow(row, misfit) from None
            yield document

    def _convert(self, documents: list[dict[str, Any]], first_row: int) -> Iterator[pa.RecordBatch]:
        """After an error, halve the documents until it is clear which one has caused it. If a
        dictionary had too many values for its indices, the halves succeed."""
        try:
            rows = self._builder.build(Cells.of(documents), pa.struct(self.schema))
        except Misfit as misfit:
            if len(documents) == 1:
                raise MisfitRow(first_row, misfit) from None
        else:
            yield pa.RecordBatch.from_struct_array(rows)
            return
        half = len(documents) // 2
        yield from self._convert(documents[:half], first_row)
        yield from self._convert(documents[half:], first_row + half)
