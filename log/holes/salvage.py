"""Reads the intact batches beside holes, which an ordinary read cannot always reach: it walks from
header to header. Everything blocks."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk, File
from quorumlog.errors import ProtocolError
from quorumlog.log.format.batch import HEADER_SIZE, Batch, decode_batches
from quorumlog.log.holes.finding import Hole, contents_before_mark, examine_stretch
from quorumlog.log.holes.patcher import Changing
from quorumlog.log.inspection.survey import Run
from quorumlog.log.log import Log
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.mark import MarkPages
from quorumlog.log.segments.paths import first_indexes_of, segment_name
from quorumlog.log.segments.scan import walk_headers
from quorumlog.log.segments.segment_header import read_header
from quorumlog.types import Buffer

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_WALK_BYTES: Final = 64 * 1024


@dataclass(frozen=True, slots=True)
class Salvaged:
    """The contents of a stretch of the segment ``path``, from some index up to ``next_index``.

    Attributes:
        runs: lists of consecutive, decrypted batches.
    """

    path: str
    runs: list[list[Batch]]
    holes: list[Hole]
    next_index: int

    @property
    def first_run(self) -> list[Batch]:
        return self.runs[0] if self.runs else []

    @property
    def batches(self) -> Iterator[Batch]:
        return chain.from_iterable(self.runs)


def salvage(log: Log, index: int) -> Salvaged:
    """What the stretch with the written batch ``index`` has from there on. Raises as
    ``Patcher.reading``."""
    patcher = log.patcher()
    written = patcher.describe(patcher.segment_with(index))
    stretch = next((each for each in written.stretches if each.behind.index > index), None)
    if stretch is None:
        raise Changing
    with patcher.reading(written) as (file, cipher):
        contents = examine_stretch(file, cipher, stretch)
        runs = [_batches_of(file, cipher, run, index) for run in contents.runs]
        holes = [hole for hole in contents.holes if hole.after.index > index]
        runs += [_corrected(file, cipher, hole) for hole in holes if hole.has_intact_body]
    return Salvaged(
        written.path,
        sorted(filter(None, runs), key=lambda run: run[0].header.index),
        [hole for hole in holes if not hole.has_intact_body],
        stretch.behind.index,
    )


def stored_batches(
    disk: Disk, directory: str, keys: "KeyRing | None", index: int, max_bytes: int
) -> tuple[list[Batch], int]:
    """Consecutive batches from ``index`` on of a log that is not open, and may lack any files, and
    how far they are compacted. It examines a whole segment. Raises StorageError, OSError."""
    firsts = [each for each in first_indexes_of(disk.list_directory(directory)) if each <= index]
    if not firsts:
        return [], 0
    path = f"{directory}/{segment_name(firsts[-1])}"
    header = read_header(disk, path)
    with closing(disk.open_readonly(path)) as file:
        mark = MarkPages().load(file)
        if mark is None or mark.index < index:
            return [], 0
        cipher = SegmentCipher.open(keys, header, path)
        for run in contents_before_mark(file, header, mark).runs:
            if run.begin.index <= index < run.after.index:
                begin = end = 0
                last_index = run.after.index - 1
                for at, found in walk_headers(
                    file, path, run.byte_position, run.begin.index, last_index, _WALK_BYTES
                ):
                    if found.index <= index:
                        begin = at
                    elif at + found.size_bytes - begin > max_bytes:
                        break
                    end = at + found.size_bytes
                return _read(file, cipher, begin, end - begin), mark.cleaned_to
    return [], 0


def _batches_of(file: File, cipher: SegmentCipher | None, run: Run, index: int) -> list[Batch]:
    batches = _read(file, cipher, run.byte_position, run.end - run.byte_position)
    return [batch for batch in batches if batch.header.next_index > index]


def _corrected(file: File, cipher: SegmentCipher | None, hole: Hole) -> list[Batch]:
    assert hole.header is not None
    body = file.read_at(hole.byte_position + HEADER_SIZE, hole.header.body_length)
    return _decode(hole.header.encode() + body, cipher, hole.byte_position)


def _read(file: File, cipher: SegmentCipher | None, at: int, size_bytes: int) -> list[Batch]:
    return _decode(file.read_at(at, size_bytes), cipher, at)


def _decode(data: Buffer, cipher: SegmentCipher | None, at: int) -> list[Batch]:
    try:
        batches = decode_batches(data)
    except ProtocolError as error:
        raise Changing from error  # they were intact a moment ago
    return batches if cipher is None else [cipher.decrypt(batch, "", at) for batch in batches]
