"""``quorumlog.open``: opens an embedded log on the disk of this machine."""

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, TypedDict

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.system import (
    PathArgument,
    SystemClock,
    SystemDisk,
    real_path,
    refuse_address,
)
from quorumlog.embedded.directory import IN_MEMORY, is_backup, typed_errors
from quorumlog.embedded.log import EmbeddedLog
from quorumlog.embedded.options import Options, coder_of, key_ring, retention_of
from quorumlog.errors import StorageError
from quorumlog.log.config import DEFAULT_SEGMENT_BYTES, FSYNC_ALWAYS, LogConfig
from quorumlog.log.format.compression import DEFAULT_LEVEL
from quorumlog.log.segments.disk_errors import is_interruption
from quorumlog.types import V

if TYPE_CHECKING:
    from quorumlog.codec import Codec
    from quorumlog.log.cleaning.compaction_plan import Compaction
    from quorumlog.log.key_index.store import KeyStore
    from quorumlog.log.segments.key_ring import KeyRing
    from quorumlog.protocol.retention import Retention


class Settings(TypedDict, total=False):
    """The settings of :func:`open`, for functions that pass them on."""

    fsync: str
    segment_bytes: int
    compression: str | None
    compression_level: int
    retention: "Retention | None"
    compaction: "Compaction | None"
    housekeeping_interval_s: float
    scrub_bytes_s: int | None
    keys: "KeyRing | PathArgument | None"
    key_index: bool
    retention_ms: int | None
    retention_bytes: int | None
    retention_records: int | None


def open(
    path: PathArgument | None,
    *,
    fsync: str = FSYNC_ALWAYS,
    segment_bytes: int = DEFAULT_SEGMENT_BYTES,
    compression: str | None = None,
    compression_level: int = DEFAULT_LEVEL,
    retention: "Retention | None" = None,
    compaction: "Compaction | None" = None,
    housekeeping_interval_s: float = 30.0,
    scrub_bytes_s: int | None = None,
    keys: "KeyRing | PathArgument | None" = None,
    key_index: bool = False,
    retention_ms: int | None = None,
    retention_bytes: int | None = None,
    retention_records: int | None = None,
    codec: "Codec[V] | None" = None,
) -> EmbeddedLog[V]:
    """Open the log in directory ``path`` for reading and writing. Create it if it does not exist.

    Choose it for one bare log that only this process writes, such as a write-ahead log. For topics,
    consumer groups or several processes, prefer ``connect("file:DIRECTORY")``.

    A backup is opened only for reading, and no file in it changes. Retention and compaction do not
    run there, and writes raise PermissionDenied: use :func:`quorumlog.restore` first.

    Args:
        path: a directory that contains only this log. None: the log is in memory, for tests.
        fsync: ``always``: ``append`` returns after fdatasync. ``interval``: ``append`` returns
            after the write, and fdatasync follows every 0.1 s. A power failure loses at most the
            appends since then, a crash of the process loses none. ``never``: the operating system
            decides when to write to the disk, until ``flush`` or ``close``.
        segment_bytes: size of a segment file (1 KiB to 1 TiB).
        compression: ``zstd`` or None. Needs ``quorumlog[zstd]`` below Python 3.14.
        compression_level: 1 (fastest) to 22 (smallest).
        retention: the records to keep. Older segments are deleted. None: keep all records.
        compaction: removes records that a newer record of the same key supersedes. None: keep them.
        housekeeping_interval_s: how often a thread applies retention and compaction, in seconds
            (0.01 to 86,400). ``housekeep`` applies them at once.
        scrub_bytes_s: a thread reads the synced records at this rate, in bytes per second (4096 or
            more), to find corruption, see ``scrub_findings``. None: only reads find corruption.
        keys: encryption keys, or the path of their file.
        key_index: keep an index of the keys: see :meth:`EmbeddedLog.append_keyed`,
            :meth:`EmbeddedLog.read_key`, :meth:`EmbeddedLog.newest` and
            :meth:`EmbeddedLog.list_keys`. It is stored in the directory, and is created again if it
            is missing or damaged.
        retention_ms, retention_bytes, retention_records: the limits of ``retention``, with the
            names and units of a topic. None or -1: no limit.
        codec: encodes and decodes the values, for example ``quorumlog.JSON``. None: they are bytes.

    Raises:
        LogLocked: the log is already open, in this process or another one. Several processes can
            share a directory of :func:`quorumlog.connect`.
        OwnedByNode: the directory is a replica, or in the data directory, of a node: use
            ``quorumlog.follow``.
        UnusableDirectory: the directory cannot be created, read or written.
        Corrupt: records that may have been acknowledged are damaged. Nothing was changed.
        KeyMissing, WrongKey: ``keys`` does not match the stored data.
        DiskFull: there is no space to create the log, or to recover it after a crash.
        StorageError: another error of the disk.
        ConfigError: a setting is out of its range, or a library is not installed.
    """
    options = Options(
        compression,
        compression_level,
        retention_of(retention, retention_ms, retention_bytes, retention_records),
        compaction,
        housekeeping_interval_s,
        scrub_bytes_s,
    )
    config = LogConfig(fsync=fsync, segment_bytes=segment_bytes, keys=key_ring(keys))
    disk: Disk = SystemDisk()
    only_reads = False
    if path is None:
        from quorumlog._base.runtime.memory_disk import MemoryDisk
        from quorumlog.log.key_index.store import MemoryKeyStore

        disk, directory = MemoryDisk(), IN_MEMORY
        open_key_store: Callable[[], KeyStore] = MemoryKeyStore
    else:
        refuse_address("path", path)
        directory = real_path("path", path)
        if keys is None and os.environ.get("QUORUMLOG_KEYS"):
            from quorumlog._base.program_warnings import warn_of_clear_text

            warn_of_clear_text(
                directory, "open it with `keys=`, use an encrypted `file:` directory"
            )
        open_key_store = partial(_open_key_store, disk, directory)
        only_reads = is_backup(directory)
    if only_reads:
        from quorumlog.embedded.backup_reading import view_of
        from quorumlog.log.key_index.store import MemoryKeyStore

        with typed_errors(directory):
            disk, open_key_store = view_of(directory), MemoryKeyStore
        options = replace(options, retention=None, compaction=None)
    return EmbeddedLog(
        disk,
        directory,
        config,
        SystemClock(),
        options,
        os.getpid,
        open_key_store if key_index else None,
        coder=coder_of(codec),
        is_backup=only_reads,
    )


def _open_key_store(disk: Disk, directory: str) -> "KeyStore":
    # Imported here, because most logs have no key index.
    from quorumlog.log.key_index.files import IndexFiles
    from quorumlog.log.key_index.store import DamagedIndex

    try:
        return IndexFiles(disk, directory).open()
    except (DamagedIndex, OSError) as error:
        if isinstance(error, OSError) and is_interruption(error):
            raise
        raise StorageError(f"the key index cannot be created: {error}") from error
