"""Sends the leader's state to followers that need batches which its log no longer has."""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import StorageError
from quorumlog.log.state_snapshot import StateSnapshot, encode_snapshot
from quorumlog.replication.catch_up.messages import (
    MAX_CHUNK_BYTES,
    ChunkAnswer,
    StateChunk,
    StateId,
)
from quorumlog.types import NodeId, RaftGroupId, Term

RETRY_S: Final = 1.0
"""A chunk without an answer is sent again after this time. So is a whole state if the follower is
still behind after it."""

_log = get_logger(__name__)


class _Copy(NamedTuple):
    """A state as it is sent. Transfers that start at about the same time share it."""

    state: StateId
    encoded: bytes


@dataclass(slots=True)
class _Transfer:
    """A state on its way to one follower. ``byte_position`` is the start of the chunk in flight. At
    the end of the state, the follower has all of it."""

    copy: _Copy
    byte_position: int
    sent_at_s: float

    @property
    def is_all_there(self) -> bool:
        return self.byte_position == len(self.copy.encoded)


class StateSender:
    """One transfer per follower, with one chunk in flight. Called in the event loop.

    Transfers at the same time share one copy of the state. A new copy is made for the first of
    them, and for a follower that was still behind after the last copy, because the log may start
    later by now. The answers of the follower say what it has, so an interrupted transfer continues
    from there.
    """

    def __init__(
        self,
        group: RaftGroupId,
        take: Callable[[], StateSnapshot | None],
        send: Callable[[NodeId, StateChunk], float],
    ) -> None:
        """``take`` returns the present state with the start of the log, or None if there is none.

        ``send`` sends a chunk when the rate allows it, and returns the delay in seconds.
        """
        self._group = group
        self._take = take
        self._send = send
        self._transfers: dict[NodeId, _Transfer] = {}
        self._newest: _Copy | None = None

    @property
    def is_active(self) -> bool:
        """Whether :meth:`poll` has something to do although no follower is behind."""
        return bool(self._transfers) or self._newest is not None

    def poll(self, behind: Collection[NodeId], term: Term, now_s: float) -> None:
        """Continue the transfers. ``behind`` are the followers that need a state. Called after
        every response."""
        for peer in [peer for peer in self._transfers if peer not in behind]:
            del self._transfers[peer]
        if not self._transfers:
            self._newest = None
        for peer in behind:
            transfer = self._transfers.get(peer)
            if transfer is None:
                self._begin(peer, term, now_s)
            elif now_s - transfer.sent_at_s >= RETRY_S:
                if transfer.is_all_there:
                    # The follower has the whole copy, and is still behind: it could not use that
                    # copy.
                    del self._transfers[peer]
                    if transfer.copy is self._newest:
                        self._newest = None
                else:
                    self._send_next(peer, transfer, term, now_s)

    def handle_answer(self, peer: NodeId, answer: ChunkAnswer, term: Term, now_s: float) -> None:
        transfer = self._transfers.get(peer)
        if transfer is None or answer.state != transfer.copy.state:
            return
        if answer.byte_position == transfer.byte_position:
            return
        transfer.byte_position = answer.byte_position
        if transfer.is_all_there:
            transfer.sent_at_s = now_s
        else:
            self._send_next(peer, transfer, term, now_s)

    def _begin(self, peer: NodeId, term: Term, now_s: float) -> None:
        copy = self._newest = self._newest or self._create_copy(peer)
        if copy is None:
            return
        _log.info(
            "state_transfer_began",
            group=self._group,
            peer=peer,
            index=copy.state.index,
            size_bytes=len(copy.encoded),
        )
        self._transfers[peer] = transfer = _Transfer(copy, 0, now_s)
        self._send_next(peer, transfer, term, now_s)

    def _create_copy(self, peer: NodeId) -> _Copy | None:
        snapshot = self._take()
        if snapshot is None:
            return None
        try:
            encoded = encode_snapshot(snapshot, f"group {self._group}")
        except StorageError as error:
            _log.error("state_not_sent", group=self._group, peer=peer, error=str(error))
            return None
        return _Copy(StateId(snapshot.index, len(encoded), crc32c(encoded)), encoded)

    def _send_next(self, peer: NodeId, transfer: _Transfer, term: Term, now_s: float) -> None:
        copy, byte_position = transfer.copy, transfer.byte_position
        data = memoryview(copy.encoded)[byte_position : byte_position + MAX_CHUNK_BYTES]
        delay_s = self._send(peer, StateChunk(term, copy.state, byte_position, data))
        transfer.sent_at_s = now_s + delay_s
