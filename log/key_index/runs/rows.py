"""The rows of a key index, and how those of several layers are joined.

=======  ========================  ==============================================================
kind     name                      value
=======  ========================  ==============================================================
KEY      a key                     its history (``histories.py``)
ID       a record id               the offset of its newest record
LABEL    a label                   the offsets of its records
REMOVED  a page of 1,024 offsets   a bit for each record that compaction has removed
DELETED  an offset                 the batch that has deleted it, see ``may_have_deleted``
CHECKED  (one row)                 the start and stop of ``unchecked``, and the last batch
=======  ========================  ==============================================================

Rows of removed records stay until a *purge*, a merge that includes the oldest run.

Release 0.7 makes no labels for tags. It does not renew the CHECKED row, and its purge drops it. So
that row tells which batches it has added.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from itertools import chain
from operator import or_
from struct import Struct
from typing import Final, NamedTuple, cast

from quorumlog.log.format.indexed import ID as ID
from quorumlog.log.format.indexed import KEY as KEY
from quorumlog.log.format.indexed import name_of as name_of
from quorumlog.log.key_index.runs import histories
from quorumlog.log.key_index.runs.run import Pieces, Value, numbers_of, pieces_of, value_of
from quorumlog.log.key_index.store import NOTHING_COVERED, Covered

CHECKED: Final = b"t"
DELETED: Final = b"d"
LABEL: Final = b"l"
REMOVED: Final = b"r"

_PAGE_OFFSETS: Final = 1024
_STATE: Final = Struct("=QH5Q?")
_HOLE: Final = Struct("=3Q")


class State(NamedTuple):
    """What a store knows beside its rows. Each layer has the state after its last change.

    Attributes:
        start_offset: the rows before it are to be purged.
        end_offset: after the last record with a key.
        counted_end: see ``Changes``. Before it, histories may lack replaced entries.
        removed_count: the records that compaction has removed so far.
        deleted_from: the DELETED rows of earlier batches are forgotten.
        holes: the start and stop of each, and the last batch of the write that added it.
    """

    covered: Covered = NOTHING_COVERED
    start_offset: int = 0
    end_offset: int = 0
    counted_end: int = 0
    removed_count: int = 0
    deleted_from: int = 0
    tracks_deleted: bool = False
    holes: tuple[tuple[int, ...], ...] = ()

    def encode(self) -> bytes:
        (last_index, identity), *numbers, holes = self
        head = _STATE.pack(last_index, len(identity), *numbers)
        return b"".join((head, identity, *[_HOLE.pack(*hole) for hole in holes]))

    @staticmethod
    def decode(data: bytes) -> "State":
        if not data:
            return State()
        last_index, identity_bytes, *numbers = _STATE.unpack_from(data)
        end = _STATE.size + identity_bytes
        covered = Covered(last_index, data[_STATE.size : end])
        return State._make((covered, *numbers, tuple(_HOLE.iter_unpack(data[end:]))))

    @property
    def garbage(self) -> tuple[int, ...]:
        """This changes whenever rows become useless."""
        return self.start_offset, self.removed_count, self.deleted_from


def text_of(name: bytes) -> bytes:
    return name[1:].replace(b"\1\1", b"\0").replace(b"\1\2", b"\1")


def numbered(kind: bytes, number: int) -> bytes:
    return b"%b%016x" % (kind, number)


def names_with(prefix: bytes) -> tuple[bytes, bytes]:
    """The start and the stop of the names that begin with ``prefix``."""
    rest = prefix.rstrip(b"\xff")
    return prefix, rest[:-1] + bytes([rest[-1] + 1])


class RemovedOffsets:
    """The set of offsets in some REMOVED rows."""

    def __init__(self, rows: Iterable[tuple[bytes, Value]] = ()) -> None:
        self._pages: dict[int, int] = {}
        for name, value in rows:
            page = int(name[1:], 16)
            self._pages[page] = self._pages.get(page, 0) | _bits_of(value)

    @staticmethod
    def name_for(offset: int) -> bytes:
        return numbered(REMOVED, offset // _PAGE_OFFSETS)

    def __contains__(self, offset: int) -> bool:
        return self._pages.get(offset // _PAGE_OFFSETS, 0) >> offset % _PAGE_OFFSETS & 1 == 1

    def __bool__(self) -> bool:
        return bool(self._pages)

    def add(self, offset: int) -> None:
        page, bit = divmod(offset, _PAGE_OFFSETS)
        self._pages[page] = self._pages.get(page, 0) | 1 << bit

    def rows(self) -> dict[bytes, bytes]:
        return {numbered(REMOVED, page): _of_bits(bits) for page, bits in self._pages.items()}


def _bits_of(value: Value) -> int:
    return int.from_bytes(numbers_of(value)[:])


def _of_bits(bits: int) -> bytes:
    return bits.to_bytes(_PAGE_OFFSETS // 8)


def join(name: bytes, oldest_first: Sequence[Value]) -> bytes | Pieces:
    """One value in place of those of consecutive layers."""
    kind = name[:1]
    if kind == KEY:
        return histories.joined(oldest_first)
    if kind == LABEL:
        return chain(*(pieces_of(each, 0, len(each)) for each in map(numbers_of, oldest_first)))
    if kind == REMOVED:
        return _of_bits(reduce(or_, map(_bits_of, oldest_first)))
    return cast("bytes", oldest_first[-1])


def whole(value: bytes | Pieces) -> bytes:
    return value if isinstance(value, bytes) else b"".join(value)


def purge(
    state: State, removed: RemovedOffsets, name: bytes, oldest_first: Sequence[Value]
) -> bytes | Pieces:
    """As :func:`join` for all layers through ``state``, without what has become useless."""
    kind = name[:1]
    if kind == KEY:
        return histories.purged(oldest_first, state.start_offset, removed.__contains__)
    if kind == LABEL:
        return _kept_offsets(oldest_first, state.start_offset, removed)
    value = cast("bytes", oldest_first[-1])
    if kind == CHECKED:
        return value
    number = numbers_of(value)[0]
    if kind == ID:
        return value if number >= state.start_offset and number not in removed else b""
    return value if kind == DELETED and number >= state.deleted_from else b""


def _kept_offsets(
    oldest_first: Sequence[Value], start_offset: int, removed: RemovedOffsets
) -> Iterator[bytes]:
    for numbers in map(numbers_of, oldest_first):
        for piece in pieces_of(numbers, bisect_left(numbers, start_offset), len(numbers)):
            kept = (each for each in memoryview(piece).cast("Q") if each not in removed)
            yield value_of(kept) if removed else piece
