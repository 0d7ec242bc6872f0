"""Creates a new cluster whose topics have the records of embedded logs and tables.

``quorumlog import`` uses this when a program outgrows ``quorumlog.open``. Each log becomes a topic
with one partition, in the data directory of the cluster's first node.

The files of an embedded log are those of a replica whose batches all have term 1. So they are
copied as they are, with the key index. Only a command that repeats the start of the log is
appended, if the log does not begin at offset 0 or is a compacted table.

A log that was restored from a partition also has the terms, members and producers of another
cluster. Its records are written again without them.

Each table in a directory of ``open_tables`` has a number, and its fencing tokens begin at that
number times ``TOKENS_PER_TABLE``. The number becomes that of the table's Raft group, so its tokens
continue. The tables of further directories get greater numbers.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from os import PathLike
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock, Disk
from quorumlog._base.runtime.system import PathArgument, SystemClock, SystemDisk, real_path
from quorumlog._shared.tables.commands import TOKENS_PER_TABLE
from quorumlog._shared.tables.numbers import numbers_of, renumber
from quorumlog.backups.new_cluster import NewCluster
from quorumlog.backups.rewriting import EMBEDDED_TERM, Rewriter
from quorumlog.backups.uploads import find_uploads
from quorumlog.embedded.directory import typed_errors
from quorumlog.embedded.options import key_files
from quorumlog.errors import ConfigError, InvalidArgument, LogLocked, OwnedByNode, UnusableDirectory
from quorumlog.log.backup.destination import Destination
from quorumlog.log.backup.key_files import KeyFiles, check_keys
from quorumlog.log.backup.kinds import BackupKind, check_restorable
from quorumlog.log.backup.left_out import USE_BUCKET, LeftOut, check_accepted
from quorumlog.log.backup.log_copy import LogCopy
from quorumlog.log.config import FSYNC_NEVER, LogConfig
from quorumlog.log.format.batch import BatchHeader, Draft, Kind
from quorumlog.log.format.transaction_end import is_transaction_end
from quorumlog.log.key_index.building import has_versions
from quorumlog.log.key_index.files import IndexFiles
from quorumlog.log.log import Log
from quorumlog.log.ownership import check_not_owned
from quorumlog.log.segments.mark import MarkPages
from quorumlog.log.segments.paths import LOCK_NAME, first_indexes_of, segment_name
from quorumlog.log.state_snapshot import LogOrigin
from quorumlog.protocol.names import LOCKS_TABLE, check_topic_name
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.server.control.key_indexes import FileKeyStores
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.snapshot import Contents
from quorumlog.server.partition.compaction_state import NOT_COMPACTED, CompactionState
from quorumlog.server.partition.start_command import StartCommand, repeats_transactions
from quorumlog.types import Index, NodeId, Offset, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_SCRATCH: Final = "copy"


@dataclass(frozen=True, slots=True)
class ImportedTopic:
    """One of the ``topics`` that ``import_logs`` returns. Its only partition has the records
    ``[start_offset, end_offset)``."""

    name: str
    start_offset: Offset
    end_offset: Offset
    key_index: bool


@dataclass(frozen=True, slots=True)
class ImportedLogs:
    """The result of ``import_logs``. ``tables`` has the names of the tables. ``left_out`` are the
    records that were in object storage when a log was copied from a node."""

    node_id: NodeId
    cluster_id: str
    topics: tuple[ImportedTopic, ...]
    tables: tuple[str, ...] = ()
    left_out: tuple[LeftOut, ...] = ()


def import_logs(
    logs: Mapping[str, PathArgument],
    data_dir: PathArgument,
    *,
    tables: PathArgument | Sequence[PathArgument] = (),
    keys: "KeyRing | PathArgument | Sequence[KeyRing | PathArgument] | None" = None,
    allow_missing: bool = False,
) -> ImportedLogs:
    """Create the new directory ``data_dir`` for the first node of a new cluster, with the records
    of embedded logs, event stores and tables. Use it once, when a program moves from ``open``,
    ``open_event_store`` or ``open_tables`` to ``connect``.

    The files are copied, so offsets, times, versions, record ids and revisions stay the same, and
    fencing tokens continue to grow. The sources are not changed. Use the directory with
    ``quorumlog.connect("file:...")``, :class:`quorumlog.Node` or ``quorumlog serve``. The topics
    get three replicas as other nodes join.

    Args:
        logs: the directory of the log for each topic. The topic has one partition, and a key index
            if the log has one. Backups of logs can be imported too.
        tables: a directory of :func:`quorumlog.open_tables`, or a list of them. The tables keep
            their names. With this argument, ``logs`` may be empty.
        keys: encryption keys, or the path of their file. Required if a log is encrypted. If the
            logs have different ones, pass a list. The node needs only the last of them.
        allow_missing: import the copy of a replica even if it lacks records in object storage.
            The result names them as ``left_out``.

    Raises:
        LogLocked: a log is open: close it, or import a backup of it.
        OwnedByNode: a directory belongs to a node: use :func:`quorumlog.restore_node`.
        UnusableDirectory: there is no log in a directory, or ``data_dir`` is not empty.
        InvalidArgument: the name of a topic is invalid, or two topics or tables have the same.
        Corrupt, KeyMissing, WrongKey, DiskFull, StorageError
    """
    if isinstance(tables, str | PathLike) or not isinstance(tables, Sequence):
        tables = [tables]
    if not isinstance(logs, Mapping) or not (logs or tables):
        raise ConfigError(f"logs must map the name of each topic to a directory, not be {logs!r}")
    for name in logs:
        check_topic_name(name)
    sources = {name: real_path("logs", source) for name, source in logs.items()}
    target = real_path("data_dir", data_dir)
    directories = [real_path("tables", each) for each in tables]
    disk, ring = SystemDisk(), key_files(keys)
    originals = [*sources.values(), *directories]
    for path in originals:
        # A data directory has an error of its own.
        check_restorable(disk, path, target, BackupKind.LOG, BackupKind.DATA)
    with typed_errors(target), Destination(disk, target, originals, replaces=False) as destination:
        work = _Import(disk, SystemClock(), ring, destination.path)
        imported = work.run(sources, directories)
        check_accepted(imported.left_out, USE_BUCKET, allow_missing=allow_missing)
        destination.finish()
    return imported


class _Import:
    """One import into the empty directory ``data_dir``, with the topics that it has so far."""

    def __init__(self, disk: Disk, clock: Clock, keys: KeyFiles | None, data_dir: str) -> None:
        self._disk = disk
        self._keys = keys
        self._clock = clock
        self._data_dir = data_dir
        # Closing a log syncs all of it.
        self._config = LogConfig(fsync=FSYNC_NEVER, keys=keys)
        self._cluster = NewCluster(disk, clock, self._config, data_dir)
        self._topics: dict[str, Topic] = {}
        self._last_group = 0
        """The highest number of a Raft group that is taken."""
        self._left_out: list[LeftOut] = []

    def run(self, logs: Mapping[str, str], tables: Sequence[str]) -> ImportedLogs:
        """Import the tables, then the logs, and write the metadata. The tables come first, so that
        the numbers of the first directory are still free.
        """
        for directory in tables:
            with _kept_closed(self._disk, directory, "close it there"):
                self._import_tables(directory)
        table_names = tuple(sorted(self._topics))
        imported = tuple(self._import_log(name, logs[name]) for name in sorted(logs))
        metadata = Contents(
            applied_index=0,
            next_group=self._last_group + 1,
            next_producer_id=1,
            nodes=(),
            removed=(),
            voters=(),
            voters_index=0,
            topics=tuple(self._topics[name] for name in sorted(self._topics)),
        )
        # The snapshot takes the place of batch 1.
        begin = LogOrigin(Index(2), Offset(0), EMBEDDED_TERM, self._clock.wall_ms(), Offset(0))
        cluster = self._cluster
        cluster.finish(metadata, begin)
        cluster.build_key_indexes()
        return ImportedLogs(
            cluster.node_id,
            cluster.cluster_id,
            imported,
            tables=table_names,
            left_out=tuple(self._left_out),
        )

    def _import_log(self, name: str, source: str) -> ImportedTopic:
        with suppress(OSError):  # the copy reports it
            names = self._disk.list_directory(source)
            # A directory of tables has such a file for each number that a table has had.
            if "1.used" in names and not first_indexes_of(names):
                raise UnusableDirectory(
                    f"{source} has tables, not a log: import it with --tables, or `tables=`"
                )
        self._last_group += 1
        return self._import(name, source, RaftGroupId(self._last_group), is_table=False)

    def _import_tables(self, directory: str) -> None:
        """Import all tables of one directory of ``open_tables``."""
        disk = self._disk
        with typed_errors(directory):
            names = disk.list_directory(directory)
        numbers, last_number = numbers_of(names)
        if not last_number and names != [LOCK_NAME]:
            raise UnusableDirectory(
                f"{directory} has no tables: pass a directory of `quorumlog.open_tables`"
            )
        # The tables of a further directory move above all numbers of both directories.
        shift = max(self._last_group, last_number) if self._last_group else 0
        self._last_group = shift + last_number
        for name, number in numbers.items():
            check_topic_name(name)
            source = f"{directory}/{number}-{name}"
            group = RaftGroupId(shift + number)
            with typed_errors(source):
                if set(disk.list_directory(source)) <= {LOCK_NAME}:
                    continue  # its process ended while it created the table
            if name == LOCKS_TABLE and name in self._topics:
                # A cluster has one table of locks, so that of the earlier directory is dropped. No
                # process holds its locks, and the tokens of the later table are greater.
                earlier = self._topics.pop(name)
                disk.remove_directory(self._cluster.path_of(earlier.partitions[0].group))
            end = self._import(name, source, group, is_table=True).end_offset
            # The tokens of a restored table may have reached those of later numbers.
            self._last_group = max(self._last_group, group + end // TOKENS_PER_TABLE)
            if shift:
                with closing(self._open(self._cluster.path_of(group))) as log:
                    renumber(log, shift)
                    log.advance_commit_floor(log.last_index)

    def _import(
        self, name: str, source: str, group: RaftGroupId, *, is_table: bool
    ) -> ImportedTopic:
        """Make the log in ``source`` the only partition of the topic ``name``. A *foreign* log,
        which was a replica in another cluster, is written again after it was copied.
        """
        if name in self._topics:
            raise InvalidArgument(
                f"{source} cannot be imported as {name!r}, because a table has this name: each "
                "topic and table needs a name of its own"
            )
        path = self._cluster.path_of(group)
        scratch = f"{self._data_dir}/{_SCRATCH}"
        disk = self._disk
        disk.make_directory(path)
        way_out = "close it there, or import a backup of it, which `quorumlog backup` creates"
        with _kept_closed(disk, source, way_out):
            copied = LogCopy(disk, source, path).run()
            check_keys(disk, source, self._keys)
            if self._keys is not None:
                self._keys.adopt(disk, path)
            index = IndexFiles(disk, source)
            with closing(self._open(path)) as log:
                is_foreign = any(_is_of_a_cluster(log, it) for it in log.headers(log.start_index))
                # Backups of a log do not contain its index.
                has_index = index.exists() or has_versions(log)
                compaction = _compaction_of(log) if is_table else NOT_COMPACTED
            if copied.start_offset:
                uploads = find_uploads(disk, path, self._keys)
                # The new cluster must not refer to the objects of another one.
                is_foreign = is_foreign or uploads.catalog is not None
                self._left_out += uploads.listed(f"{name}/0")
            if not is_foreign and _is_closed(disk, source):
                # Building it takes minutes. That still happens if the copy is damaged.
                index.copy_to(FileKeyStores(disk, self._data_dir).files_of(group))
        if is_foreign:
            disk.rename(path, scratch)
            disk.make_directory(path)
            with closing(self._open(scratch)) as old, closing(self._open(path)) as log:
                Rewriter(log, old).finish()
            disk.remove_directory(scratch)
        with closing(self._open(path)) as log:
            _prepare_for_replication(log, copied.start_offset, compaction)
        self._cluster.save_term(group, EMBEDDED_TERM)
        config = TopicConfig()._as_table() if is_table else TopicConfig(key_index=has_index)
        self._topics[name] = Topic(name, 1, config, (PartitionInfo(0, group, ()),))
        return ImportedTopic(name, copied.start_offset, copied.end_offset, has_index)

    def _open(self, directory: str) -> Log:
        return Log.open(self._disk, directory, self._config, self._clock, is_complete=True)


def _is_of_a_cluster(log: Log, header: BatchHeader) -> bool:
    """Whether an embedded log cannot have written this batch of ``log``."""
    if header.kind is Kind.COMMAND:
        body = log.slice(header.index, 0)[0].body
        if is_transaction_end(body) or repeats_transactions(body):
            return True
    return (
        header.term != EMBEDDED_TERM
        or header.producer_id != 0
        or header.kind in (Kind.NOOP, Kind.CONFIG)
    )


def _compaction_of(log: Log) -> CompactionState:
    """Followers and watches of a table need to know up to which offset rows may be missing."""
    return CompactionState(compacted_to=max(each.cleaned_to for each in log.segments()))


def _prepare_for_replication(log: Log, start_offset: Offset, compaction: CompactionState) -> None:
    """Add what a replica has and an embedded log lacks: a command that tells followers where the
    log starts and how far it is compacted, and the mark that all batches are committed.
    """
    for segment in log.segments():
        if segment.cleaned_to or segment.horizon_ms:
            # Clear the notes on how far compaction has cleaned the segment, because the topic may
            # be compacted by other rules than the log was.
            log.maintenance.set_cleaned(segment, 0, 0, 0)
    if start_offset > 0 or compaction != NOT_COMPACTED:
        command = StartCommand(
            start_offset, Index(log.start_index - 1), forgotten_through=0, compaction=compaction
        )
        draft = Draft.of(command.encode(), kind=Kind.COMMAND)
        log.append(
            [draft.stamp(log.next_index, EMBEDDED_TERM, log.end_offset, log.last_timestamp_ms)]
        )
    log.advance_commit_floor(log.last_index)


@contextmanager
def _kept_closed(disk: Disk, source: str, way_out: str) -> Iterator[None]:
    """Let no other process open the log in ``source``: its new records would be missing in the
    cluster. ``way_out`` is the advice in the error for a log that is open."""
    try:
        check_not_owned(disk, source)
    except OwnedByNode as error:
        raise OwnedByNode(
            f"{source} belongs to a quorumlog node: create a new cluster from a node with "
            "`quorumlog backup` and `quorumlog restore`"
        ) from error
    path = f"{source}/{LOCK_NAME}"
    lock = None
    try:
        if disk.exists(path):
            lock = disk.lock(path)
    except OSError as error:
        # Without the permission to write, it can still be read.
        if disk.is_locked(path):
            raise LogLocked(f"{source} is open in a process: {way_out}") from error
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
        return mark is not None and mark.is_closed and mark.byte_position == file.size_bytes()
    finally:
        file.close()
