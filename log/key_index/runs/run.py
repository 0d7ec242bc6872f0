"""A *run*: a file of *rows* that are sorted by their names.

A name is bytes without a zero byte, and a value is one or more numbers of 8 bytes. A block of rows
is laid out so that a lookup needs no loop in Python:

    4 bytes        where the names end
    names          each between zero bytes, so ``find`` finds one and ``count`` gives its number
    4 bytes each   where each value begins, and where the last one ends
    values

A value that is larger than a block is stored in *pages*, and its row has a reference to them.

The last block is the *summary*, which stays in memory. It has a *fence* for each block of rows, a
name that divides it from the block before, and a Bloom filter of all names. So a lookup reads one
block of a run that has the name, and usually none of the others.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import accumulate, pairwise
from math import isqrt
from operator import add
from struct import Struct
from typing import Final, overload

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.format.indexed import Numbers
from quorumlog.log.format.indexed import numbers_of as numbers_of
from quorumlog.log.format.loops import key_index
from quorumlog.log.key_index.runs.blocks import BlockReader, BlockWriter

NUMBER_BYTES: Final = 8

_BLOCK_BYTES: Final = 3072
_PAGE_NUMBERS: Final = 512
_PIECE_NUMBERS: Final = 64 * 1024
_SHORT_NAME_BYTES: Final = 64
"""The fence of a longer name is only as long as necessary."""

_NAMES_PER_WORD: Final = 5
"""A name sets five bits in one word of the filter. Then about 1 % of other names pass it."""
_MAX_FILTER_NAMES: Final = 8_000_000
"""A larger run has no filter. There are few of those, so each lookup can read them."""
_MASK_COUNT: Final = 1021
_ALL_BITS: Final = (1 << 64) - 1

_REFERENCE: Final = Struct("=QQx")
"""The byte position of a long value, and its count of numbers. No value has this odd size."""
_SUMMARY: Final = Struct("=7Q")
"""The number of rows, and the sizes of the parts that follow."""


@cache
def _masks() -> "array[int]":
    codes = (crc32c(b"%d" % number) for number in range(_MASK_COUNT))
    shifts = 0, 6, 12, 18, 24
    return array("Q", [sum({1 << (code >> shift & 63) for shift in shifts}) for code in codes])


class LongValue:
    """The numbers of a value in pages, which are read when they are needed. For one thread."""

    __slots__ = ("_blocks", "_count", "_page", "_page_number", "_position")

    def __init__(self, blocks: BlockReader, reference: bytes) -> None:
        self._blocks = blocks
        self._position, self._count = _REFERENCE.unpack(reference)
        self._page_number, self._page = -1, b""

    def __len__(self) -> int:
        return int(self._count)

    @overload
    def __getitem__(self, at: int) -> int: ...

    @overload
    def __getitem__(self, at: slice) -> memoryview: ...

    def __getitem__(self, at: int | slice) -> int | memoryview:
        if isinstance(at, int):
            return memoryview(self._read(at // _PAGE_NUMBERS)).cast("Q")[at % _PAGE_NUMBERS]
        begin, end, step = at.indices(self._count)
        pages = range(begin // _PAGE_NUMBERS, (end - 1) // _PAGE_NUMBERS + 1)
        numbers = memoryview(b"".join(map(self._read, pages))).cast("Q")
        skipped = pages.start * _PAGE_NUMBERS
        return numbers[begin - skipped : end - skipped : step]

    def _read(self, number: int) -> bytes:
        if number != self._page_number:
            stride = _PAGE_NUMBERS * NUMBER_BYTES + self._blocks.overhead_bytes
            count = min(_PAGE_NUMBERS, self._count - number * _PAGE_NUMBERS)
            self._page = self._blocks.read(self._position + number * stride, count * NUMBER_BYTES)
            self._page_number = number
        return self._page


Value = bytes | LongValue
Pieces = Iterable[bytes]
"""A value that need not fit into memory."""


def value_of(numbers: Iterable[int]) -> bytes:
    return array("Q", numbers).tobytes()


def pieces_of(numbers: Numbers, begin: int, end: int) -> Iterator[bytes]:
    """The bytes of ``numbers[begin:end]``."""
    for at in range(begin, end, _PIECE_NUMBERS):
        yield numbers[at : min(at + _PIECE_NUMBERS, end)].tobytes()


class Run:
    """A finished run, for any thread. All methods raise DamagedIndex and OSError.

    Attributes:
        flushes: the numbers of the flushes whose rows it has.
        state_before, state: the owner's state before and after those.
    """

    def __init__(self, blocks: BlockReader, flushes: range) -> None:
        self.blocks = blocks
        self.flushes = flushes
        summary = blocks.read(*blocks.last_block)
        self.row_count: int
        self.row_count, *sizes = _SUMMARY.unpack_from(summary)
        bounds = pairwise(accumulate(sizes, initial=_SUMMARY.size))
        parts = (summary[begin:end] for begin, end in bounds)
        self.state_before, self.state, positions, block_sizes, words, fences = parts
        self._positions, self._sizes = array("Q", positions), array("I", block_sizes)
        self._words = array("Q", words)
        self._fences = fences.split(b"\0") if fences else []
        self.block_count = len(self._fences)

    @staticmethod
    def values_in(runs: Sequence["Run"], name: bytes) -> Iterator[Value]:
        """The values that ``runs`` have for ``name``, that of the last run first."""
        code = crc32c(name)
        mask = _masks()[code % _MASK_COUNT]
        for run in reversed(runs):
            words = run._words
            if words[code * len(words) >> 32] & mask == mask and (value := run._get(name)):
                yield value

    def _get(self, name: bytes) -> Value:
        number = bisect_right(self._fences, name) - 1
        if number < 0:
            return b""
        block = self.blocks.read(self._positions[number], self._sizes[number])
        value = key_index.value_in(block, name)
        return LongValue(self.blocks, value) if len(value) == _REFERENCE.size else value

    def rows_of(self, number: int) -> tuple[list[bytes], Sequence[Value]]:
        """The names and the values in one block."""
        block = self.blocks.read(self._positions[number], self._sizes[number])
        names, values = key_index.rows_in(block)
        if _REFERENCE.size not in map(len, values):
            return names, values
        size = _REFERENCE.size
        return names, [LongValue(self.blocks, it) if len(it) == size else it for it in values]

    def rows(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, Value]]:
        """The rows with names in ``[start, stop)``, sorted."""
        for number in self._blocks_of(start, stop):
            names, values = self.rows_of(number)
            wanted = slice(bisect_left(names, start), bisect_left(names, stop))
            yield from zip(names[wanted], values[wanted], strict=True)

    def least_bytes(self, start: bytes, stop: bytes) -> int:
        """A lower bound for the size of :meth:`rows`. It reads nothing."""
        inner = self._blocks_of(start, stop)[1:-1]
        return sum(self._sizes[inner.start : inner.stop])

    def _blocks_of(self, start: bytes, stop: bytes) -> range:
        fences = self._fences
        return range(max(bisect_right(fences, start) - 1, 0), bisect_left(fences, stop))


class RunWriter:
    """A new run with about ``size_bytes``, and at most ``max_rows``. Methods raise OSError."""

    def __init__(self, blocks: BlockWriter, max_rows: int, size_bytes: int) -> None:
        self._blocks = blocks
        # So the memory for fences grows only with the square root of a very large run.
        self.block_bytes = max(_BLOCK_BYTES, isqrt(size_bytes) // 4)
        self._words = array("Q", [_ALL_BITS])
        if max_rows <= _MAX_FILTER_NAMES:
            self._words = array("Q", [0]) * (max_rows // _NAMES_PER_WORD + 1)
        self._positions, self._sizes = array("Q"), array("I")
        self._fences: list[bytes] = []
        self._row_count = 0
        self._last_name = b""
        self._names: list[bytes] = []
        self._values: list[bytes] = []
        """With ``_names``, the rows that do not fill a block yet."""

    def store(self, pieces: Pieces) -> bytes:
        """What to pass to :meth:`add` for a value of any size. Empty if the value is."""
        blocks, page_bytes = self._blocks, _PAGE_NUMBERS * NUMBER_BYTES
        position, size_bytes, rest = blocks.position, 0, b""
        for piece in pieces:
            size_bytes += len(piece)
            rest += piece
            if size_bytes > self.block_bytes:
                whole = len(rest) - len(rest) % page_bytes
                for at in range(0, whole, page_bytes):
                    blocks.add(rest[at : at + page_bytes])
                rest = rest[whole:]
        if size_bytes <= self.block_bytes:
            return rest
        if rest:
            blocks.add(rest)
        return _REFERENCE.pack(position, size_bytes // NUMBER_BYTES)

    def add(self, names: list[bytes], values: list[bytes]) -> None:
        """Add the next rows. A value above ``block_bytes`` goes through :meth:`store` first."""
        key_index.add_to_filter(self._words, _masks(), names)
        self._row_count += len(names)
        names, values = self._names + names, self._values + values
        ends = list(accumulate(map(add, map(len, names), map(len, values)), initial=0))
        begin = 0
        while (end := bisect_left(ends, ends[begin] + self.block_bytes, begin)) < len(ends):
            self._add_block(names[begin:end], values[begin:end])
            begin = end
        self._names, self._values = names[begin:], values[begin:]

    def _add_block(self, names: list[bytes], values: list[bytes]) -> None:
        block = key_index.encode_block(names, values)
        fence = names[0]
        if len(fence) > _SHORT_NAME_BYTES:
            fence = fence[: _common_bytes(self._last_name, fence) + 1]
        self._last_name = names[-1]
        self._fences.append(fence)
        self._positions.append(self._blocks.position)
        self._sizes.append(len(block))
        self._blocks.add(block)

    def finish(self, state_before: bytes, state: bytes) -> None:
        if self._names:
            self._add_block(self._names, self._values)
        columns = (each.tobytes() for each in (self._positions, self._sizes, self._words))
        parts = (state_before, state, *columns, b"\0".join(self._fences))
        self._blocks.finish(b"".join((_SUMMARY.pack(self._row_count, *map(len, parts)), *parts)))


def _common_bytes(lower: bytes, higher: bytes) -> int:
    """The length of the prefix that two different names share."""
    return bisect_left(range(len(higher)), True, key=lambda at: lower[: at + 1] != higher[: at + 1])
