"""Fuzz targets for the repair of single batches."""

from functools import cache
from random import Random
from typing import Final

from fuzz.repair import repair_batches
from fuzz.target import Target, expect
from quorumlog.errors import ProtocolError
from quorumlog.log.format.batch import Batch, Draft, Kind, decode_batches, gap_batch, join_batches
from quorumlog.log.holes.finding import Contents, Hole, examine_stretch, index_around_holes
from quorumlog.log.holes.patcher import Stretch
from quorumlog.log.inspection.survey import Run
from quorumlog.log.segments.mark import Mark
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.segments.sparse_index import Entry
from quorumlog.replication.repair.messages import (
    CopyAnswer,
    CopyQuestion,
    Match,
    decode_copy_message,
)
from sim.disk import SimDisk

_FIRST: Final = Entry(5, DATA_START, 10, 1_000, 2)
_PATH: Final = "segment"


@cache
def _batches() -> list[Batch]:
    """They have several terms, a gap, and a record that looks like a later batch."""
    nested = join_batches([Draft.of(b"inner", 1).stamp(11, 3, 21, 1_003)])
    return [
        Draft.of(b"first", 2).stamp(5, 2, 10, 1_000),
        Draft.of(b"", 0, Kind.NOOP).stamp(6, 3, 12, 1_001),
        Draft.of(b"before" + nested + b"after", 1).stamp(7, 3, 12, 1_002),
        gap_batch(8, 3, 13, 8, 3, 1_003),
        Draft.of(b"x" * 200, 1).stamp(11, 3, 21, 1_003),
        Draft.of(b"last", 4).stamp(12, 5, 22, 1_009),
    ]


# -- messages ------------------------------------------------------------------------------------


def _copy_messages() -> list[bytes]:
    return [
        CopyQuestion(9, 3, 4, 500, 6, 2, 3).encode(),
        CopyQuestion(9, 1, 1, 0, 1, 0, 0).encode(),
        CopyAnswer(9, Match.SAME, 7, 6, 5, 0, join_batches(_batches()[:2])).encode(),
        CopyAnswer(9, Match.QUARANTINED, checked_through=4).encode(),
    ]


def _check_copy_message(data: bytes) -> None:
    message = decode_copy_message(data)
    expect(message.encode() == data, "a decoded message encodes to the same bytes")
    if isinstance(message, CopyQuestion):
        expect(
            0 < message.first_index <= message.through_index <= message.anchor_index,
            "a question asks for batches up to its anchor",
        )


# -- holes ---------------------------------------------------------------------------------------


def _check_holes(data: bytes) -> None:
    """``data`` is in the place of the batches, which the sparse index and the mark describe."""
    last, size_bytes = _batches()[-1].header, len(join_batches(_batches()))
    behind = Entry(
        last.next_index, DATA_START + size_bytes, last.next_offset, last.timestamp_ms, last.term
    )
    file = SimDisk(Random(0)).open(_PATH, create=True)
    file.write_at(DATA_START, [data])
    contents = examine_stretch(file, None, Stretch(_FIRST, behind))
    _check_cover(contents, behind)
    for run in contents.runs:
        stored = decode_batches(file.read_at(run.byte_position, run.end - run.byte_position))
        ends = stored[0].header.index, stored[-1].header.next_index
        expect(ends == (run.begin.index, run.after.index), "a run has the batches that it names")
    if data.startswith(join_batches(_batches())):
        expect(not contents.holes, "intact batches have no hole")
    header = SegmentHeader(_FIRST.index, _FIRST.base_offset, _FIRST.term, _FIRST.timestamp_ms, 0)
    mark = Mark(
        last.index, behind.byte_position, last.next_offset, last.term, last.timestamp_ms, 0, 0
    )
    index = index_around_holes(file, header, mark, 100)
    for run in contents.runs:
        entry = index.at_index(run.begin.index)
        expect(entry.byte_position <= run.byte_position, "the index leads to each run")


def _check_cover(contents: Contents, behind: Entry) -> None:
    reached = _FIRST.byte_position, _FIRST.index, _FIRST.base_offset
    parts: list[Run | Hole] = [*contents.runs, *contents.holes]
    for part in sorted(parts, key=lambda part: (part.byte_position, part.end)):
        begin = part.begin if isinstance(part, Run) else part.before
        expect(
            (part.byte_position, begin.index, begin.offset) == reached,
            "each hole and each run continues the one before",
        )
        after = part.end, part.after.index, part.after.offset
        expect(all(map(int.__le__, reached, after)), "no hole ends before it begins")
        reached = after
    end = behind.byte_position, behind.index, behind.base_offset
    # A last batch with correct checksums is believed, even if it has too few records.
    is_filled = any(run.end == behind.byte_position for run in contents.runs)
    expect(
        reached == end or (is_filled and all(map(int.__le__, reached, end))),
        "holes and runs cover the bytes, indexes and offsets of the stretch",
    )


REPAIR_TARGETS: Final = (
    Target("copy-message", _check_copy_message, (ProtocolError,), _copy_messages),
    Target("holes", _check_holes, (), lambda: [join_batches(_batches())], repair_batches),
)
