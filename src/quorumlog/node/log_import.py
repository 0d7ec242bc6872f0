"""Creates a new cluster whose topics have the records of embedded logs.

The files of an embedded log are those of a replica whose batches all have term 1. So they are
copied as they are, with the key index. Only a command that repeats the start of the log is
appended.

A log that was restored from a partition also has the terms, members and producers of another
cluster. Its records are written again without them.
"""

import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from quorumlog.broker.metadata.model import PartitionInfo, Topic
from quorumlog.broker.metadata.snapshot import Contents
from quorumlog.broker.partition.start_command import StartCommand
from quorumlog.broker.reconcilers.key_indexes import KEY_INDEXES, SqliteKeyStores
from quorumlog.embedded.directory import typed_errors
from quorumlog.embedded.options import key_files
from quorumlog.errors import ConfigError, LogLocked, OwnedByNode
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.key_files import KeyFiles, check_keys
from quorumlog.log.backup.log_copy import LogCopy
from quorumlog.log.batch import MAX_GAP, Batch, BatchHeader, Draft, Kind, gap_batch
from quorumlog.log.config import FSYNC_NEVER, LogConfig
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.key_index.versions import versions_of
from quorumlog.log.log import Log
from quorumlog.log.mark import MarkPages
from quorumlog.log.ownership import check_not_owned
from quorumlog.log.paths import KEY_INDEX_NAME, LOCK_NAME, first_indexes_of, segment_name
from quorumlog.log.state_snapshot import LogOrigin
from quorumlog.node.new_cluster import NewCluster
from quorumlog.ports import Clock, Disk
from quorumlog.protocol.names import check_topic_name
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.runtime.system import PathArgument, SystemClock, SystemDisk, real_path
from quorumlog.types import Buffer, GroupId, Index, NodeId, Offset, Term

if TYPE_CHECKING:
    from quorumlog.log.key_ring import KeyRing

_SCRATCH: Final = "copy"
_READ_BYTES: Final = 64 * 1024
_TERM: Final = Term(1)


@dataclass(frozen=True, slots=True)
class ImportedTopic:
    """A topic with one partition, which has the records ``[start_offset, end_offset)``."""

    name: str
    start_offset: Offset
    end_offset: Offset
    key_index: bool


@dataclass(frozen=True, slots=True)
class ImportedLogs:
    """The result of an import."""

    node_id: NodeId
    cluster_id: str
    topics: tuple[ImportedTopic, ...]


def import_logs(
    logs: Mapping[str, PathArgument],
    data_dir: PathArgument,
    *,
    keys: "KeyRing | PathArgument | Sequence[KeyRing | PathArgument] | None" = None,
) -> ImportedLogs:
    """Create the new directory ``data_dir`` for the first node of a new cluster, with the records
    of embedded logs and event stores.

    The files are copied, so offsets, times, versions and record ids stay the same. The logs are not
    changed. Start the node with :class:`quorumlog.Node` or ``quorumlog serve``. The topics get
    three replicas as other nodes join.

    Args:
        logs: the directory of the log for each topic. The topic has one partition, and a key index
            if the log has one. Backups of logs can be imported too.
        keys: encryption keys, or the path of their file. Required if a log is encrypted. If the
            logs have different ones, pass a list. The node needs only the last of them.

    Raises:
        LogLocked: a log is open: close it, or import a backup of it.
        OwnedByNode: a directory belongs to a node: use :func:`quorumlog.restore_node`.
        UnusableDirectory: there is no log in a directory, or ``data_dir`` is not empty.
        InvalidArgument: the name of a topic is invalid.
        Corrupt, KeyMissing, WrongKey, DiskFull, StorageError
    """
    if not isinstance(logs, Mapping) or not logs:
        raise ConfigError(f"logs must map the name of each topic to a directory, not be {logs!r}")
    for name in logs:
        check_topic_name(name)
    sources = {name: real_path("logs", source) for name, source in logs.items()}
    target = real_path("data_dir", data_dir)
    with typed_errors(target):
        return _Import(SystemDisk(), SystemClock(), key_files(keys)).run(sources, target)


class _Import:
    def __init__(self, disk: Disk, clock: Clock, keys: KeyFiles | None) -> None:
        self._disk = disk
        self._keys = keys
        self._clock = clock
        # Closing a log syncs all of it.
        self._config = LogConfig(fsync=FSYNC_NEVER, keys=keys)

    def run(self, sources: Mapping[str, str], data_dir: str) -> ImportedLogs:
        with Destination(self._disk, data_dir, replaces=False) as destination:
            cluster = NewCluster(self._disk, self._clock, self._config, destination.path)
            stores = SqliteKeyStores(f"{destination.path}/{KEY_INDEXES}")
            imported = []
            topics = []
            for number, name in enumerate(sorted(sources), start=1):
                group = GroupId(number)
                path, index = cluster.path_of(group), stores.path_of(group)
                scratch = f"{destination.path}/{_SCRATCH}"
                imported.append(self._import(name, sources[name], path, index, scratch))
                cluster.save_term(group, _TERM)
                config = TopicConfig(key_index=imported[-1].key_index)
                topics.append(Topic(name, 1, config, (PartitionInfo(0, group, ()),)))
            metadata = Contents(
                applied_index=0,
                next_group=len(topics) + 1,
                next_producer_id=1,
                nodes=(),
                removed=(),
                voters=(),
                voters_index=0,
                topics=tuple(topics),
            )
            # The snapshot takes the place of batch 1.
            begin = LogOrigin(Index(2), Offset(0), _TERM, self._clock.wall_ms(), Offset(0))
            cluster.finish(metadata, begin)
            destination.finish()
        return ImportedLogs(cluster.node_id, cluster.cluster_id, tuple(imported))

    def _import(
        self, name: str, source: str, path: str, index: Path, scratch: str
    ) -> ImportedTopic:
        disk = self._disk
        disk.make_directory(path)
        with _kept_closed(disk, source):
            copied = LogCopy(disk, source, path).run()
            check_keys(disk, source, self._keys)
            if self._keys is not None:
                self._keys.adopt(disk, path)
            has_file = disk.exists(f"{source}/{KEY_INDEX_NAME}")
            with closing(self._open(path)) as log:
                is_foreign = any(map(_is_of_a_cluster, log.headers(log.start_index)))
                # Backups of a log do not contain its index.
                has_index = has_file or _has_versions(log)
            # On a full disk, SQLite leaves a part of a closed index in its write-ahead log.
            is_whole = has_file and not disk.exists(f"{source}/{KEY_INDEX_NAME}-wal")
            if is_whole and not is_foreign and _is_closed(disk, source):
                # The node would need minutes to build it. It does so if the copy is damaged.
                index.parent.mkdir(exist_ok=True)
                shutil.copyfile(f"{source}/{KEY_INDEX_NAME}", index)
        if is_foreign:
            disk.rename(path, scratch)
            disk.make_directory(path)
            with closing(self._open(scratch)) as old, closing(self._open(path)) as log:
                _write_records(old, log)
            disk.remove_directory(scratch)
        with closing(self._open(path)) as log:
            _prepare_for_replication(log, copied.start_offset)
        return ImportedTopic(name, copied.start_offset, copied.end_offset, has_index)

    def _open(self, directory: str) -> Log:
        return Log.open(self._disk, directory, self._config, self._clock, is_complete=True)


def _is_of_a_cluster(header: BatchHeader) -> bool:
    """Whether an embedded log cannot have written this batch."""
    return (
        header.term != _TERM or header.producer_id != 0 or header.kind in (Kind.NOOP, Kind.CONFIG)
    )


def _has_versions(log: Log) -> bool:
    """Whether the newest batch of records has the versions of their keys."""
    index = log.next_index
    while batches := log.batches_before(index, _READ_BYTES):
        for batch in reversed(batches):
            if batch.header.kind is Kind.RECORDS:
                return bool(versions_of(batch)[1])
        index = batches[0].header.index
    return False


def _prepare_for_replication(log: Log, start_offset: Offset) -> None:
    for segment in log.segments():
        if segment.cleaned_to or segment.horizon_ms:
            # The topic may be compacted by other rules than the log was.
            log.maintenance.set_cleaned(segment, 0, 0, 0)
    if start_offset > 0:
        command = StartCommand(start_offset, Index(log.start_index - 1), forgotten_through=0)
        draft = Draft.of(command.encode(), kind=Kind.COMMAND)
        log.append([draft.stamp(log.next_index, _TERM, log.end_offset, log.last_timestamp_ms)])
    log.advance_commit_floor(log.last_index)


def _write_records(source: Log, log: Log) -> None:
    """Write the records and truncations of ``source`` to the empty ``log``, with the same offsets,
    times and bodies."""
    for batches in source.stream(source.start_index):
        for batch in batches:
            header = batch.header
            is_truncation = header.kind is Kind.COMMAND and truncation_of(batch.body) is not None
            if header.kind is Kind.RECORDS or is_truncation:
                _fill(log, header.base_offset, header.timestamp_ms)
                _append(log, header, batch.body)
        log.flush()
    _fill(log, source.end_offset, source.last_timestamp_ms)


def _fill(log: Log, end_offset: int, timestamp_ms: int) -> None:
    """Append gaps up to ``end_offset``."""
    while log.end_offset < end_offset:
        count = min(end_offset - log.end_offset, MAX_GAP)
        log.append([gap_batch(log.next_index, 1, log.end_offset, count, _TERM, timestamp_ms)])


def _append(log: Log, header: BatchHeader, body: Buffer) -> None:
    """Append a batch with the next index. Its producer is unknown in the new cluster, which assigns
    the same ids to others."""
    header = replace(
        header,
        index=log.next_index,
        term=_TERM,
        producer_id=0,
        sequence=0,
        producer_epoch=0,
    )
    log.append([Batch(header, header.encode(), body)])


@contextmanager
def _kept_closed(disk: Disk, source: str) -> Iterator[None]:
    """Let no other process open the log in ``source``: its new records would be missing in the
    cluster."""
    try:
        check_not_owned(disk, source)
    except OwnedByNode as error:
        raise OwnedByNode(
            f"{source} belongs to a quorumlog node: create a new cluster from a node with "
            "`quorumlog backup` and `quorumlog restore`"
        ) from error
    path, lock = f"{source}/{LOCK_NAME}", None
    try:
        if disk.exists(path):
            lock = disk.lock(path)
    except OSError as error:
        # Without the permission to write, it can still be read.
        if disk.is_locked(path):
            raise LogLocked(
                f"{source} is open in a process: close it there, or import a backup of it, which "
                "`quorumlog backup` creates"
            ) from error
    try:
        yield
    finally:
        if lock is not None:
            lock.release()


def _is_closed(disk: Disk, source: str) -> bool:
    """Whether the log was closed after its last batch."""
    last = max(first_indexes_of(disk.list_directory(source)))
    file = disk.open_readonly(f"{source}/{segment_name(last)}")
    try:
        mark = MarkPages().load(file)
        return mark is not None and mark.is_closed and mark.position == file.size_bytes()
    finally:
        file.close()
