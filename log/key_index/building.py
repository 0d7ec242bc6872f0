"""Builds the key index of a log that no program or node has open, such as a restored one.

Otherwise the first read by key would have to wait for a pass through the whole log, and a reader
that changes no file would repeat that pass at each opening.
"""

from contextlib import closing, suppress
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import Kind
from quorumlog.log.key_index.files import IndexFiles
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.log.key_index.store import DamagedIndex
from quorumlog.log.key_index.versions import versions_of
from quorumlog.log.log import Log
from quorumlog.log.positions.writer import PositionWriter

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


def build_key_index(log: Log, files: IndexFiles) -> None:
    """Create or complete the index of ``log``. Blocks. No batch of the log may be truncated later.

    The log is usable without an index. So a failure only logs a warning and removes its files,
    unless they have an index of release 0.6 or earlier, which the next opening converts.
    """
    try:
        store = files.open()
        with closing(KeyIndex(log, store)) as index:
            index.open()
            index.advance(log.last_index)
            store.flush()
            while store.needs_maintenance(0):
                store.maintain(0)
    except (DamagedIndex, QuorumlogError, OSError) as error:
        _log.warning("key_index_not_built", error=str(error))
        with suppress(OSError):
            if not files.has_sqlite():
                files.remove()
    positions = PositionWriter(log)
    while positions.step():
        pass
