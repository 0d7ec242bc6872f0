"""Counts the jobs of a queue whose records were deleted before they were finished.

The queue cannot wait for them as a consumer group does, so its position passes them. Their number
is stored in the same batch, in the key ``lost``, until an operator accepts the loss. Those that it
has not met yet are counted from the start of the partition (``protocol/group_progress.py``).
"""

from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.tables.changes import Changes
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.server.groups.control import value_of

_log = get_logger(__name__)


def add_lost(changes: Changes, source: Source, count: int) -> None:
    key = f"{keys.LOST}{source}"
    total = count + (keys.number_of(value_of(changes.state, key)) or 0)
    changes.write(key.encode(), b"%d" % total)


def warn_of_deletion(table: str, source: Source, count: int) -> None:
    partition = f"{source.topic}/{source.partition}"
    _log.warning("queue_records_deleted", table=table, partition=partition, records=count)
