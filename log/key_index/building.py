"""Builds the key index of a log that no program or node has open, such as a restored one.

Otherwise the first read by key would have to wait for a pass through the whole log, and a reader
that changes no file would repeat that pass at each opening.
"""

from contextlib import closing, suppress
from typing import Final

from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import Kind
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.log.key_index.store import DamagedIndex
from quorumlog.log.key_index.versions import versions_of
from quorumlog.log.log import Log
from quorumlog.log.positions.writer import PositionWriter
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.system import SystemDisk

_log = get_logger(__name__)

_READ_BYTES: Final = 64 * 1024


def has_versions(log: Log) -> bool:
    """Whether the newest batch of records has the versions of their keys, so that the log was
    written with a key index."""
    index = log.next_index
    while batches := log.batches_before(index, _READ_BYTES):
        for batch in reversed(batches):
            if batch.header.kind is Kind.RECORDS:
                return bool(versions_of(batch)[1])
        index = batches[0].header.index
    return False


def build_key_index(log: Log, path: str) -> None:
    """Create or complete the index of ``log`` in the SQLite file ``path``. Blocks. No batch of the
    log may be truncated later.

    The log is usable without that file. So a failure only logs a warning and removes the file.
    """
    # Imported here, because most logs do not need SQLite.
    from quorumlog.log.key_index.sqlite_store import SqliteKeyStore

    disk = SystemDisk()
    try:
        # SQLite would create it without write permission for the group, whatever the umask.
        disk.open(path, create=True).close()
        with closing(KeyIndex(log, SqliteKeyStore(path))) as index:
            index.open()
            index.advance(log.last_index)
    except (DamagedIndex, QuorumlogError, OSError) as error:
        _log.warning("key_index_not_built", error=str(error))
        for suffix in ("", "-wal", "-shm"):
            with suppress(OSError):
                disk.remove(path + suffix)
    positions = PositionWriter(log)
    while positions.step():
        pass
