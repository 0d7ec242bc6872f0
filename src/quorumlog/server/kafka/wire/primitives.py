"""The types that Kafka's messages consist of.

A *flexible* version of a message has lengths as variable-length integers, and tagged fields at the
end of each structure. The other versions have lengths of a fixed size.

The generated classes in ``messages/`` read requests with a :class:`Reader`, and write responses
with a :class:`Writer`. Numbers are big-endian. The string "ab" and null are::

    flexible       03 61 62       00       (the length plus 1)
    not flexible   00 02 61 62    ff ff    (the length, or -1)

Bytes (a *blob*) and arrays are alike, but their fixed length has four bytes.
"""

from collections.abc import Iterable, Sequence
from functools import cache
from struct import Struct, pack, unpack
from struct import error as StructError
from typing import Any, ClassVar, Final, Protocol, Self

from quorumlog._base.runtime.varints import Encodings, read_varint, varint
from quorumlog.errors import ProtocolError
from quorumlog.types import Buffer

MAX_ELEMENTS: Final = 100_000
MAX_STRING_BYTES: Final = 32_767

_INT8: Final = Struct(">b")
_INT16: Final = Struct(">h")
_INT32: Final = Struct(">i")
_INT64: Final = Struct(">q")
_NO_TAGS: Final = b"\0"
_MAX_VARINT_BYTES: Final = 5

LENGTHS: Final = (Encodings(_INT32.pack), Encodings(lambda length: varint(length + 1)))
"""``LENGTHS[flexible][length]`` precedes a blob or an array. The length of null is -1."""
_STRING_LENGTHS: Final = (Encodings(_INT16.pack), LENGTHS[True])


class Reader:
    """A cursor in the bytes of one request. Every method raises ProtocolError if they are
    malformed.

    Args:
        max_elements: limits the elements of all arrays and the tagged fields together. An element
            of one byte becomes an object of about a hundred bytes.
    """

    __slots__ = ("_data", "_elements_left", "_max_elements", "position")

    def __init__(self, data: bytes, position: int = 0, max_elements: int = MAX_ELEMENTS) -> None:
        self._data = data
        self.position = position
        self._max_elements = self._elements_left = max_elements

    @property
    def remaining(self) -> int:
        """The number of bytes that have not been read."""
        return len(self._data) - self.position

    def unpack(self, layout: Struct) -> tuple[Any, ...]:
        """Read adjacent fields of a fixed size."""
        try:
            values = layout.unpack_from(self._data, self.position)
        except StructError:
            raise self._truncated(layout.size) from None
        self.position += layout.size
        return values

    def varint(self) -> int:
        """Read an unsigned integer of at most 32 bits."""
        data, position = self._data, self.position
        try:
            value = data[position]
            if value < 0x80:  # nearly all lengths and counts
                self.position = position + 1
                return value
            value, end = read_varint(data, position)
            if end - position <= _MAX_VARINT_BYTES and not value >> 32:
                self.position = end
                return value
        except IndexError:
            if self.remaining < _MAX_VARINT_BYTES:
                raise self._truncated(self.remaining + 1) from None
        raise self._malformed("an integer of more than 32 bits")

    def string(self, flexible: bool) -> str:
        value = self.nullable_string(flexible)
        if value is None:
            raise self._malformed("null where it needs a string")
        return value

    def nullable_string(self, flexible: bool) -> str | None:
        size = self.varint() - 1 if flexible else self.unpack(_INT16)[0]
        if size == -1:
            return None
        if size > MAX_STRING_BYTES:
            raise self._malformed(f"a string of {size} bytes, more than {MAX_STRING_BYTES}")
        try:
            return self._take(size).decode()
        except UnicodeDecodeError:
            raise self._malformed("a string that is not UTF-8") from None

    def blob(self, flexible: bool) -> bytes:
        value = self.nullable_blob(flexible)
        if value is None:
            raise self._malformed("null where it needs bytes")
        return value

    def nullable_blob(self, flexible: bool) -> bytes | None:
        size = self.varint() - 1 if flexible else self.unpack(_INT32)[0]
        return None if size == -1 else self._take(size)

    def array(self, flexible: bool) -> range:
        """Read the length of an array. The caller reads one element for each item of the result."""
        count = self.varint() - 1 if flexible else self.unpack(_INT32)[0]
        if count == -1:
            raise self._malformed("null where it needs an array")
        return self._elements(count)

    def nullable_array(self, flexible: bool) -> range | None:
        count = self.varint() - 1 if flexible else self.unpack(_INT32)[0]
        return None if count == -1 else self._elements(count)

    def rows(self, layout: Struct, flexible: bool) -> Iterable[tuple[Any, ...]]:
        """Read an array of structures whose fields all have a fixed size, such as the partitions of
        a Fetch. Unless one has a tagged field, that takes no step for each."""
        count = len(self.array(flexible))
        # Without tagged fields, a flexible structure ends with one byte for their count of 0.
        row = _with_one_more_byte(layout) if flexible else layout
        data = self._data[self.position : self.position + count * row.size]
        has_tags = flexible and any(data[layout.size :: row.size])
        if len(data) == count * row.size and not has_tags:
            self.position += len(data)
            return row.iter_unpack(data)
        rows = []
        for _ in range(count):
            rows.append(self.unpack(layout))
            if flexible:
                self.skip_tags()
        return rows

    def int64(self) -> int:
        value: int = self.unpack(_INT64)[0]
        return value

    def int32s(self, flexible: bool) -> list[int]:
        return self._int32s(len(self.array(flexible)))

    def nullable_int32s(self, flexible: bool) -> list[int] | None:
        elements = self.nullable_array(flexible)
        return None if elements is None else self._int32s(len(elements))

    def _int32s(self, count: int) -> list[int]:
        return list(unpack(f">{count}i", self._take(4 * count)))

    def is_present(self) -> bool:
        """Read the byte before a structure that may be null."""
        return bool(self.unpack(_INT8)[0] >= 0)

    def skip_tags(self) -> None:
        """Pass over the tagged fields of a structure: their count, then the tag, size and bytes of
        each."""
        if self._data[self.position : self.position + 1] == _NO_TAGS:
            self.position += 1
        else:
            self.tags()

    def tags(self, *known: int) -> "dict[int, Reader]":
        """Return a reader for each known tagged field that is present, and skip the others.

        These readers accept no elements of arrays, which would escape the limit of the request.
        """
        found = {}
        for _ in self._elements(self.varint()):
            tag = self.varint()
            value = self._take(self.varint())
            if tag in known:
                found[tag] = Reader(value, max_elements=0)
        return found

    def _elements(self, count: int) -> range:
        """Check the count of an array against the bytes and the limit, before anything is
        allocated."""
        # Every element has at least one byte.
        if not 0 <= count <= len(self._data) - self.position:
            raise self._malformed(f"a count of {count} with {self.remaining} bytes left")
        self._elements_left -= count
        if self._elements_left < 0:
            raise ProtocolError(
                f"the Kafka request has more than {self._max_elements} elements: "
                "send several smaller requests"
            )
        return range(count)

    def _take(self, size: int) -> bytes:
        start = self.position
        end = start + size
        if size < 0:
            raise self._malformed(f"a length of {size}")
        if end > len(self._data):
            raise self._truncated(size)
        self.position = end
        return self._data[start:end]

    def _truncated(self, size: int) -> ProtocolError:
        return self._malformed(f"a field of {size} bytes with {self.remaining} bytes left")

    def _malformed(self, what: str) -> ProtocolError:
        return ProtocolError(f"the Kafka request is malformed at byte {self.position}: {what}")


class Writer:
    """Collects the parts of one response. It copies them only in ``getvalue``, so records
    reach the socket without a copy.

    Attributes:
        add: appends bytes unchanged.
    """

    __slots__ = ("_parts", "add")

    def __init__(self) -> None:
        self._parts: list[Buffer] = []
        self.add = self._parts.append

    def getvalue(self) -> bytes:
        return b"".join(self._parts)

    def frame(self) -> list[Buffer]:
        """Return the parts behind their length of four bytes. The writer cannot be used again."""
        self._parts.insert(0, _INT32.pack(sum(map(len, self._parts))))
        return self._parts

    def string(self, value: str | None, flexible: bool) -> None:
        """Write None as null, and clip a string that is too long for the protocol."""
        if value is None:
            self.add(b"\0" if flexible else b"\xff\xff")
            return
        data = value.encode(errors="replace")
        if len(data) > MAX_STRING_BYTES:
            data = data[:MAX_STRING_BYTES].decode(errors="ignore").encode()
        self.add(_STRING_LENGTHS[flexible][len(data)] + data)

    def blob(self, value: bytes | None, flexible: bool) -> None:
        self.add(LENGTHS[flexible][-1 if value is None else len(value)])
        if value:
            self.add(value)

    def parts(self, parts: Sequence[Buffer] | None, flexible: bool) -> None:
        """Write a blob that consists of ``parts``."""
        self.add(LENGTHS[flexible][-1 if parts is None else sum(map(len, parts))])
        if parts:
            self._parts += parts

    def int32s(self, values: Sequence[int] | None, flexible: bool) -> None:
        if values is None:
            self.add(LENGTHS[flexible][-1])
        else:
            self.add(LENGTHS[flexible][len(values)] + pack(f">{len(values)}i", *values))

    def tags(self, fields: "dict[int, Writer]") -> None:
        """Write tagged fields, which must be in the order of their tags."""
        self.add(varint(len(fields)))
        for tag, field in fields.items():
            value = field.getvalue()
            self.add(varint(tag) + varint(len(value)) + value)


@cache
def _with_one_more_byte(layout: Struct) -> Struct:
    return Struct(layout.format + "x")


class Request(Protocol):
    """The body of a request, in all versions from ``MIN_VERSION`` to ``MAX_VERSION``."""

    KEY: ClassVar[int]
    NAME: ClassVar[str]
    MIN_VERSION: ClassVar[int]
    MAX_VERSION: ClassVar[int]
    FIRST_FLEXIBLE: ClassVar[int]

    @classmethod
    def read(cls, reader: Reader, version: int) -> Self:
        """Fields that ``version`` lacks get their defaults."""


class Response(Protocol):
    """The body of a response."""

    def write(self, writer: Writer, version: int) -> None:
        """Skip the fields that ``version`` lacks. None becomes empty where it cannot be null."""
