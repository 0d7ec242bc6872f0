"""Replaces the log of a replica by an empty one that continues a state from another replica.

If the leader has deleted batches that a follower lacks, it sends its present state instead
(:class:`quorumlog.log.state_snapshot.StateSnapshot` with an ``origin``). Then the follower's log is
emptied, and begins where the leader's does.

1. The state is written to ``install.new`` and synced.
2. The file is renamed to ``<20 digits of index>.install``. When this name is durable, the install
   is committed.
3. The next open finishes it before it reads any segment. It removes segments, indexes and older
   states, creates an empty segment that begins at ``origin``, and renames the file to ``<20 digits
   of index>.state``.

After a crash, the log is either unchanged, or emptied again by the next open. Nothing can have been
appended in between.
"""

from collections.abc import Sequence
from typing import Final

from quorumlog._base.ports import Clock, Disk
from quorumlog.errors import Corrupt, StorageError
from quorumlog.log.config import LogConfig
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.paths import (
    COMPACTED_SUFFIX,
    INDEX_SUFFIX,
    LIST_NAME,
    POSITIONS_SUFFIX,
    REMADE_SUFFIX,
    SEGMENT_SUFFIX,
    TIMES_SUFFIX,
    parent_of,
    segment_name,
)
from quorumlog.log.segments.segment import first_mark, reserve_segment, write_first_pages
from quorumlog.log.segments.segment_header import SegmentHeader
from quorumlog.log.state_snapshot import (
    LogOrigin,
    StateSnapshot,
    read_snapshot,
    snapshot_index_of,
    snapshot_name,
)
from quorumlog.types import Index, Offset, Term

DRAFT_NAME: Final = "install.new"
INSTALL_SUFFIX: Final = ".install"

WHOLE_LOG: Final = LogOrigin(Index(1), Offset(0), Term(0), 0, Offset(0))
"""The start of a log from which nothing was deleted."""

_STATE_SUFFIX: Final = ".state"
_OF_THE_LOG: Final = (
    SEGMENT_SUFFIX,
    INDEX_SUFFIX,
    TIMES_SUFFIX,
    POSITIONS_SUFFIX,
    COMPACTED_SUFFIX,
    REMADE_SUFFIX,
)


def commit_install(disk: Disk, directory: str) -> StateSnapshot:
    """Commit the install of the draft in ``directory``. The next open finishes it.

    The log must not be open. Blocks, and is durable on return.

    Raises:
        StorageError: the draft is damaged, or does not say where its log starts. It was removed.
        OSError: from the disk. The next open shows whether the install was committed.
    """
    draft = f"{directory}/{DRAFT_NAME}"
    try:
        state = read_snapshot(disk, draft)
        if state.origin is None:
            raise StorageError(f"{draft}: the state does not say where its log begins")
    except StorageError:
        disk.remove(draft)
        raise
    file = disk.open(draft)
    try:
        file.sync()
    finally:
        file.close()
    disk.rename(draft, f"{directory}/{install_name(state.index)}")
    disk.sync_directory(directory)
    return state


def finish_install(
    disk: Disk, directory: str, names: Sequence[str], clock: Clock, config: LogConfig
) -> bool:
    """Finish a committed install, and return whether there was one. Durable on return.

    ``names`` are the file names in ``directory``.

    Raises:
        Corrupt: the state is damaged. Parts of the log may already be removed.
    """
    suffixed = [name for name in names if name.endswith(INSTALL_SUFFIX)]
    committed = [name for name in suffixed if install_index_of(name) is not None]
    if not committed:
        return False
    # The process may have ended between the rename and the sync. Remove nothing while the name can
    # still disappear in a crash.
    disk.sync_directory(directory)
    name = max(committed)
    state, start = _read(disk, f"{directory}/{name}", install_index_of(name))
    for other in names:
        if is_emptied(other) or (other in committed and other != name):
            disk.remove(f"{directory}/{other}")
    disk.sync_directory(directory)
    create_first_segment(disk, directory, clock, config, start)
    disk.rename(f"{directory}/{name}", f"{directory}/{snapshot_name(state.index)}")
    disk.sync_directory(directory)
    return True


def create_first_segment(
    disk: Disk, directory: str, clock: Clock, config: LogConfig, start: LogOrigin
) -> None:
    """Create the only segment of a log without batches, durably."""
    path = f"{directory}/{segment_name(start.start_index)}"
    file = reserve_segment(disk, path)
    try:
        header = SegmentHeader(
            start.start_index,
            start.base_offset,
            start.prev_term,
            start.prev_timestamp_ms,
            clock.wall_ms(),
        )
        _, header = SegmentCipher.create(config.keys, header)
        # All earlier batches were committed. The start offset may be after the end of the empty
        # log. The owner sets it when it has the batches up to there.
        mark = first_mark(header, Index(start.start_index - 1), start.base_offset)
        write_first_pages(file, header, mark, file.sync)
    finally:
        file.close()
    disk.sync_directory(parent_of(path))


def is_emptied(name: str) -> bool:
    """Whether the file ``name`` is removed when the log is emptied."""
    is_state = snapshot_index_of(name) is not None
    return is_state or name == LIST_NAME or name.endswith(_OF_THE_LOG)


def install_name(index: int) -> str:
    return snapshot_name(index).removesuffix(_STATE_SUFFIX) + INSTALL_SUFFIX


def install_index_of(name: str) -> int | None:
    """The index in the name of a committed install, or None if ``name`` is not one."""
    if not name.endswith(INSTALL_SUFFIX):
        return None
    return snapshot_index_of(name.removesuffix(INSTALL_SUFFIX) + _STATE_SUFFIX)


def find_damage(disk: Disk, directory: str, names: Sequence[str]) -> tuple[str, str] | None:
    """The path of a committed install that is damaged, and the damage, or None. Changes nothing."""
    for name in names:
        index = install_index_of(name)
        if index is None:
            continue
        try:
            _read(disk, f"{directory}/{name}", index)
        except (Corrupt, OSError) as error:
            return f"{directory}/{name}", str(error)
    return None


def _read(disk: Disk, path: str, index: int | None) -> tuple[StateSnapshot, LogOrigin]:
    try:
        state = read_snapshot(disk, path, index)
    except StorageError as error:
        raise Corrupt(path, 0, "the state that replaces the log", str(error)) from error
    if state.origin is None:
        raise Corrupt(path, 0, "where its log begins", "a state that was made here")
    return state, state.origin
