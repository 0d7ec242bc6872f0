"""Determines which Raft groups a node may have had before it started, from the metadata's log.

A node opens a group only after the command that created it is durable in the node's own log of
the metadata (``control/local_replicas.py``). Applied batches are never truncated,
and durable ones survive the process. So after a restart the log contains the creation of every
group that the node ever opened. A group with a higher number was never on this node.

The end of the log may contain uncommitted commands. They are included: then a few more groups are
considered old, which is safe. Commands that replace them create groups with their own numbers.
"""

from collections.abc import Callable
from functools import partial

from quorumlog.errors import Closed, IndexOutOfRange, InvalidArgument, StorageError
from quorumlog.log.format.batch import Kind
from quorumlog.log.log import Log
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata.commands import parse_command
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP, RaftGroupId


def search_for_first_new_group(
    metadata: MetadataState, replica: Replica
) -> Callable[[], RaftGroupId | None]:
    """A blocking function that finds the first group number that this node cannot have opened. It
    returns None if the log cannot tell, because it lost data or replaces a log that did.

    Must be called in the turn of the event loop in which group 0 was opened. The search may run
    later: a batch that is truncated by then was never applied.
    """
    log = replica.log
    if replica.core.recovering or replica.pending_state is not None or log.recovery.reason:
        return lambda: None
    unapplied = range(replica.applied_index + 1, log.next_index)
    return partial(_next_group_after, metadata.snapshot(), log, unapplied)


def _next_group_after(snapshot: bytes, log: Log, indexes: range) -> RaftGroupId | None:
    state = MetadataState()
    state.restore(snapshot)
    try:
        for batch in log.batches(indexes.start):
            if batch.header.index >= indexes.stop:
                break
            if batch.header.kind is Kind.COMMAND:
                parse_command(bytes(batch.body))
                state.apply(bytes(batch.body), batch.header.index)
    except (InvalidArgument, StorageError):
        # A command of another release, or corruption. Applying the batch will report the error.
        return None
    except (Closed, IndexOutOfRange):
        return None  # the log has changed during the search
    return RaftGroupId(state.next_group)


def is_durable_here(host: GroupHost, metadata: MetadataState) -> bool:
    """Whether all commands that ``metadata`` has applied are durable on this node.

    They are committed when a majority has them on disk, which need not include this node."""
    replica = host.replicas.get(METADATA_GROUP)
    return replica is not None and replica.log.durable_index >= metadata.applied_index
