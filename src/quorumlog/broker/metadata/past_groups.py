"""Determines which Raft groups a node may have had before it started, from the metadata's log.

A node opens a group only after the command that created it is durable in the node's own log of
the metadata (``reconcilers/local_replicas.py``). Applied batches are never truncated,
and durable ones survive the process. So after a restart the log contains the creation of every
group that the node ever opened. A group with a higher number was never on this node.

The end of the log may contain uncommitted commands. They are included: then a few more groups are
considered old, which is safe. Commands that replace them create groups with their own numbers.
"""

from quorumlog.broker.metadata.commands import parse_command
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.errors import InvalidArgument, StorageError
from quorumlog.log.format.batch import Kind
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.types import METADATA_GROUP, RaftGroupId


def first_new_group(metadata: MetadataState, replica: Replica) -> RaftGroupId | None:
    """The first group number that this node cannot have opened. Does not change ``metadata``.

    Must be called in the turn of the event loop in which group 0 was opened. It reads the batches
    that are not applied yet from the disk.

    Returns:
        None if the log cannot tell, because it lost data or replaces a log that did.
    """
    log = replica.log
    if replica.core.recovering or replica.pending_state is not None or log.recovery.reason:
        return None
    state = MetadataState()
    state.restore(metadata.snapshot())
    try:
        for batch in log.batches(replica.applied_index + 1):
            if batch.header.kind is Kind.COMMAND:
                parse_command(bytes(batch.body))
                state.apply(bytes(batch.body), batch.header.index)
    except (InvalidArgument, StorageError):
        # A command of another release, or corruption. Applying the batch will report the error.
        return None
    return RaftGroupId(state.next_group)


def is_durable_here(host: GroupHost, metadata: MetadataState) -> bool:
    """Whether all commands that ``metadata`` has applied are durable on this node.

    They are committed when a majority has them on disk, which need not include this node."""
    replica = host.replicas.get(METADATA_GROUP)
    return replica is not None and replica.log.durable_index >= metadata.applied_index
