"""Snapshots of the state machine of a log, saved next to the segments.

A snapshot contains the state after one batch, so that the batches before it need not be replayed.
It can always be rebuilt from the log. One that is damaged, or belongs to another log, is ignored.
The file ``<20 digits of index>.state``, little-endian:

======  ====  ====================  ============================================================
offset  size  field                 meaning
======  ====  ====================  ============================================================
0       4     magic                 ``QLP``, 1; 2: installed, see below
4       4     crc                   CRC-32C of everything from byte 8 on
8       8     index                 the last batch that is in the state
16      8     term                  of that batch
24      8     next_offset           offset of the first record that is not in it
32      8     timestamp_ms          of that batch
40      4     configuration_length
44      4     state_length
48      c     configuration         body of the newest CONFIG batch through index; empty without one
48+c    s     state                 the owner's; says its own kind and version
======  ====  ====================  ============================================================

An *installed* state came from another replica, whose log begins after the end of this one
(:mod:`quorumlog.log.opening.install`). Version 2 has the start of that log before the
configuration:

======  ====  ====================  ============================================================
48      8     start_index           index of its first batch, at most index + 1
56      8     base_offset           offset of the first record from there on
64      8     prev_term             term of the batch before
72      8     prev_timestamp_ms     timestamp of the batch before
80      8     start_offset          every record before this offset is deleted there
88      c     configuration
88+c    s     state
======  ====  ====================  ============================================================
"""

import struct
from dataclasses import dataclass
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.durable_files import replace_file
from quorumlog.errors import StorageError
from quorumlog.log.format.batch import MAX_BODY_BYTES
from quorumlog.types import Index, Offset, Term

MAX_STATE_BYTES: Final = 64 * 1024 * 1024
"""A larger state is not saved, and a larger file is not read."""

KEPT_SNAPSHOTS: Final = 2
"""The newest snapshot, and another one in case that is damaged, or the log lost its end in a power
failure."""

STATE_WITH_TRANSACTIONS: Final = b"QLN\x05"
"""The state of a partition begins with this, or a higher version, if it has had a transaction."""

_MADE_HERE = b"QLP\x01"
_INSTALLED = b"QLP\x02"
_START = struct.Struct("<4sI")
_HEAD = struct.Struct("<QQQQII")
_ORIGIN = struct.Struct("<5Q")
_PREFIX_BYTES = _START.size + _HEAD.size

MAX_SNAPSHOT_BYTES: Final = _PREFIX_BYTES + _ORIGIN.size + MAX_BODY_BYTES + MAX_STATE_BYTES
"""The maximum size of a file."""

_SUFFIX = ".state"
_DRAFT_NAME = "state.new"
_DIGITS = 20
_EVERYTHING: Final = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class LogOrigin:
    """The start of a log, and what its first batch continues. The fields are those of the table
    above."""

    start_index: Index
    base_offset: Offset
    prev_term: Term
    prev_timestamp_ms: int
    start_offset: Offset


@dataclass(frozen=True, slots=True)
class StateSnapshot:
    """The state after all committed batches through ``index``. The fields are those of the table
    above.

    ``origin`` is the start of the log from which the state came. None: it came from the log next to
    it.
    """

    index: Index
    term: Term
    next_offset: Offset
    timestamp_ms: int
    configuration: bytes
    state: bytes
    origin: LogOrigin | None = None


class FoundSnapshot(NamedTuple):
    """The newest valid snapshot, and the errors of newer ones."""

    snapshot: StateSnapshot | None
    damage: tuple[StorageError, ...]


def has_transactions(state: bytes) -> bool:
    """Whether ``state`` is that of a partition that has had one of Kafka's transactions."""
    return state.startswith(STATE_WITH_TRANSACTIONS[:-1]) and state >= STATE_WITH_TRANSACTIONS


def save_snapshot(
    disk: Disk, directory: str, snapshot: StateSnapshot, durable_index: int = _EVERYTHING
) -> None:
    """Save ``snapshot``, and remove all but the newest ``KEPT_SNAPSHOTS``. Durable on return.

    A crash in between leaves the earlier snapshots. Snapshots with a higher index are removed too,
    because they are damaged, or belong to batches that were lost in a power failure.

    Blocks. Only one call at a time per directory.

    Args:
        durable_index: the durable index of the log. After a crash the log may end there, so the
            newest snapshots up to this index are kept too. If there are none, the oldest is kept.

    Raises:
        StorageError: the state is larger than ``MAX_STATE_BYTES``, or the configuration than a
            batch.
        OSError: from the disk. The earlier snapshots are still valid.
    """
    encoded = encode_snapshot(snapshot, directory)
    path = f"{directory}/{snapshot_name(snapshot.index)}"
    replace_file(disk, path, encoded, draft=f"{directory}/{_DRAFT_NAME}")
    # Only now, because until the new snapshot is durable a power failure could remove it too.
    indexes = _indexes_in(disk, directory)
    usable = [index for index in indexes if index <= min(snapshot.index, durable_index)]
    # An installed state is the oldest, and may be ahead of the durable part of the log. After a
    # crash, it is the only state from which the replica can continue.
    fallbacks = usable[-KEPT_SNAPSHOTS:] or indexes[:1]
    kept = {snapshot.index, *fallbacks}
    for index in indexes:
        if index not in kept:
            disk.remove(f"{directory}/{snapshot_name(index)}")


def load_newest(disk: Disk, directory: str, at_most_index: int) -> FoundSnapshot:
    """The newest valid snapshot with an index up to ``at_most_index``. Blocks. Changes nothing.

    Never raises for errors of the disk. Without a snapshot, the log is replayed from its start.
    """
    damage: list[StorageError] = []
    try:
        indexes = _indexes_in(disk, directory)
    except OSError as error:
        return FoundSnapshot(None, (_unreadable(directory, error),))
    for index in reversed(indexes):
        if index > at_most_index:
            continue
        path = f"{directory}/{snapshot_name(index)}"
        try:
            return FoundSnapshot(read_snapshot(disk, path, index), tuple(damage))
        except StorageError as error:
            damage.append(error)
        except OSError as error:
            damage.append(_unreadable(path, error))
    return FoundSnapshot(None, tuple(damage))


def encode_snapshot(snapshot: StateSnapshot, directory: str) -> bytes:
    """The contents of the file for ``snapshot``. ``directory`` is used in the error.

    Raises:
        StorageError: the state is larger than ``MAX_STATE_BYTES``, or the configuration than a
            batch.
    """
    configuration, state, start = snapshot.configuration, snapshot.state, snapshot.origin
    if len(state) > MAX_STATE_BYTES or len(configuration) > MAX_BODY_BYTES:
        raise StorageError(
            f"{directory}: a state of {len(state)} bytes with a configuration of "
            f"{len(configuration)} cannot be saved: the limits are {MAX_STATE_BYTES} and "
            f"{MAX_BODY_BYTES}"
        )
    head = _HEAD.pack(
        snapshot.index,
        snapshot.term,
        snapshot.next_offset,
        snapshot.timestamp_ms,
        len(configuration),
        len(state),
    )
    magic, origin = _MADE_HERE, b""
    if start is not None:
        magic = _INSTALLED
        origin = _ORIGIN.pack(
            start.start_index,
            start.base_offset,
            start.prev_term,
            start.prev_timestamp_ms,
            start.start_offset,
        )
    checked = b"".join((head, origin, configuration, state))
    return _START.pack(magic, crc32c(checked)) + checked


def read_snapshot(disk: Disk, path: str, index: int | None = None) -> StateSnapshot:
    """The snapshot in the file at ``path``. With ``index``, it must be the state after that batch.

    Raises:
        StorageError: it is damaged, or has another index.
        OSError
    """
    file = disk.open_readonly(path)
    try:
        size_bytes = file.size_bytes()
        limit = _PREFIX_BYTES + _ORIGIN.size + MAX_BODY_BYTES + MAX_STATE_BYTES
        if not _PREFIX_BYTES <= size_bytes <= limit:
            raise _damaged(path, f"{_PREFIX_BYTES} to {limit} bytes", f"{size_bytes}")
        raw = file.read_at(0, size_bytes)
    finally:
        file.close()
    return _decode(raw, path, index)


def decode_snapshot(raw: bytes, name: str) -> StateSnapshot:
    """The inverse of :func:`encode_snapshot`. Raises StorageError, with ``name``."""
    if len(raw) < _PREFIX_BYTES:
        raise _damaged(name, f"at least {_PREFIX_BYTES} bytes", f"{len(raw)}")
    return _decode(raw, name, None)


def _decode(raw: bytes, path: str, index: int | None) -> StateSnapshot:
    magic, crc = _START.unpack_from(raw)
    if magic not in (_MADE_HERE, _INSTALLED):
        raise _damaged(path, f"{_MADE_HERE!r} or {_INSTALLED!r} at its start", f"{magic!r}")
    checked = memoryview(raw)[_START.size :]
    computed = crc32c(checked)
    if crc != computed:
        raise _damaged(path, f"checksum {crc:#010x}", f"{computed:#010x}")
    head = _HEAD.unpack_from(checked)
    *numbers, configuration_bytes, state_bytes = head
    configuration_at = _HEAD.size + (_ORIGIN.size if magic == _INSTALLED else 0)
    state_at = configuration_at + configuration_bytes
    if index not in (None, numbers[0]) or state_at + state_bytes != len(checked):
        raise _damaged(path, f"the state of {index}, {len(checked)} bytes", f"fields {head}")
    return StateSnapshot(
        Index(numbers[0]),
        Term(numbers[1]),
        Offset(numbers[2]),
        numbers[3],
        bytes(checked[configuration_at:state_at]),
        bytes(checked[state_at:]),
        _decode_start(checked, path, numbers) if magic == _INSTALLED else None,
    )


def _decode_start(checked: memoryview, path: str, numbers: list[int]) -> LogOrigin:
    """The start of the log from which the state came. ``numbers`` are the first fields of its
    file."""
    start = _ORIGIN.unpack_from(checked, _HEAD.size)
    start_index, base_offset, prev_term, prev_timestamp_ms, start_offset = start
    index, term, next_offset, timestamp_ms = numbers
    if not (
        1 <= start_index <= index + 1
        and base_offset <= start_offset <= next_offset
        and prev_term <= term
        and prev_timestamp_ms <= timestamp_ms
    ):
        raise _damaged(path, f"a log that begins before {numbers} ends", f"one from {start}")
    return LogOrigin(
        Index(start_index),
        Offset(base_offset),
        Term(prev_term),
        prev_timestamp_ms,
        Offset(start_offset),
    )


def _damaged(path: str, expected: str, got: str) -> StorageError:
    return StorageError(
        f"{path} is damaged (expected {expected}, got {got}) and is ignored: no data is lost"
    )


def _unreadable(path: str, error: OSError) -> StorageError:
    return StorageError(f"{path} cannot be read ({error.strerror or error}): check the disk")


def _indexes_in(disk: Disk, directory: str) -> list[int]:
    """The indexes of all snapshots in ``directory``, in ascending order."""
    names = disk.list_directory(directory)
    return sorted(index for name in names if (index := snapshot_index_of(name)) is not None)


def snapshot_name(index: int) -> str:
    """The name of the file with the state after batch ``index``."""
    return f"{index:0{_DIGITS}d}{_SUFFIX}"


def snapshot_index_of(name: str) -> int | None:
    """The index in the name of a snapshot, or None if ``name`` is not one."""
    stem = name.removesuffix(_SUFFIX)
    if stem == name or len(stem) != _DIGITS or not (stem.isascii() and stem.isdigit()):
        return None
    return int(stem)
