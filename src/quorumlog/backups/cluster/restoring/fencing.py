"""Adapts the fencing tokens of a restored topic to the cluster that gets it.

The tokens of a lock grow only within its cluster. In another cluster, the same lock may give out
lower tokens than the topic has seen, and the topic would refuse every holder for ever.

So ``topic restore`` passes each batch and the snapshot of the state through :class:`TokenLimit`. A
partition remembers the highest token that it has seen, and refuses writes with a lower one.
"""

from dataclasses import replace
from typing import Final

from quorumlog._shared.tables.commands import TOKENS_PER_TABLE
from quorumlog.log.format.batch import Batch, Draft, Kind
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.log.state_snapshot import StateSnapshot
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.client_state import MAX_FENCING_TOKEN, ClientState
from quorumlog.server.partition.client_state_commands import (
    RaiseFence,
    decode_client_state_command,
    is_client_state_command,
)
from quorumlog.server.partition.snapshot import PartitionState
from quorumlog.server.partition.start_command import StartCommand

BELOW_ALL_LOCKS: Final = TOKENS_PER_TABLE
"""A lock is stored in a table. The tokens of a table begin at the number of its Raft group times
this. No table has Raft group 0, so every lock of a cluster has higher tokens."""


class TokenLimit:
    """An upper limit for the tokens in the logs of one restored topic. It has no effect if the
    target is the backed-up cluster, or was restored from it.

    Lowering to a limit keeps the order of the tokens. So a replica that replays its log reaches the
    same token as one that loads the state. Small tokens of another lock service stay as they are.
    """

    def __init__(self, backed_up_cluster_id: str, target: MetadataState) -> None:
        # The locks of a restored cluster continue above those of its origin.
        origin_id = target.restored.cluster_id if target.restored else None
        has_same_locks = backed_up_cluster_id in (target.cluster_id, origin_id)
        self._limit = MAX_FENCING_TOKEN if has_same_locks else BELOW_ALL_LOCKS
        self._has_lowered = False

    @property
    def notes(self) -> list[str]:
        """What the operator must know about the batches and states that have passed."""
        if not self._has_lowered:
            return []
        return [
            "lowered the fencing tokens of the topic, so that the locks of this cluster can write "
            "to it. Stop all programs that hold a lock of the backed-up cluster: a write with such "
            "a token is accepted, and can fence the locks of this cluster"
        ]

    def of_batch(self, batch: Batch) -> Batch:
        """Return ``batch``, or a copy with a lower token. Two kinds of commands have a token: one
        that raises it, and one that moves the start of the log and repeats the state.
        """
        header, body = batch.header, batch.body
        # A truncation is the command that deletes the older records of a key. It has no token.
        if header.kind is not Kind.COMMAND or truncation_of(body):
            return batch
        if is_client_state_command(body):
            change = decode_client_state_command(body)
            if not isinstance(change, RaiseFence):
                return batch
            lowered = RaiseFence(self._of_token(change.token)).encode()
        else:
            start = StartCommand.decode(body)
            lowered = replace(start, client_state=self._of_clients(start.client_state)).encode()
        if lowered == bytes(body):
            return batch
        draft = Draft.of(lowered, kind=Kind.COMMAND)
        return draft.stamp(header.index, header.term, header.base_offset, header.timestamp_ms)

    def of_snapshot(self, snapshot: StateSnapshot) -> StateSnapshot:
        """Return ``snapshot`` with a token within the limit."""
        state = PartitionState.decode(snapshot.state)
        state = state._replace(client_state=self._of_clients(state.client_state))
        return replace(snapshot, state=state.encode())

    def _of_clients(self, state: ClientState) -> ClientState:
        return replace(state, fencing_token=self._of_token(state.fencing_token))

    def _of_token(self, token: int) -> int:
        self._has_lowered |= token > self._limit
        return min(token, self._limit)
