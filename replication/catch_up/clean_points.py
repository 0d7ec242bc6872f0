"""What the leader of a compacted log has to know of other replicas before tombstones are removed.

A replica that has an old record of a key, and then copies a log from which the key's tombstone was
removed, would keep the record forever. Two rules prevent that:

- Tombstones are removed only before the *clean point* of every member: no member has an older
  record of their keys. So no member can pass one on, either.
- A node becomes a member only with an empty log.

Aborted transactions need the same two rules. The partition forgets one only when every member has
*purged* its batches, because a reader would take a remaining one for committed.

The messages belong to no term. Each has its type (one byte) and two numbers (u64, little-endian):

====  ==============  =========================================================================
type  message         numbers
====  ==============  =========================================================================
70    CLEAN_QUESTION  a nonce, and 0 or an offset for which an operator waits. The receiver then
                      hurries, and its answer counts the journal too
71    CLEAN_ANSWER    the nonce of the question, the clean point of the sender
72    EMPTY_REQUEST   an index through which the group is committed without the receiver, 0
73    EMPTY_ANSWER    the index of the request, 0. The sender's log is empty
74    PURGE_QUESTION  a nonce, the offset up to which the receiver has to purge. Its
                      CLEAN_ANSWER has the offset up to which it has
====  ==============  =========================================================================
"""

import asyncio
import random
import struct
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import ProtocolError, QuorumlogError
from quorumlog.log.cleaning.compaction_plan import clean_point_of
from quorumlog.replication.replica import Replica
from quorumlog.types import Buffer, Index, NodeId, Offset, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.replication.journal.journal import Journal

FIRST_CLEAN_TYPE: Final = 70

ANSWER_TIMEOUT_S: Final = 2.0

_FIELDS: Final = struct.Struct("<BQQ")

_log = get_logger(__name__)


class CleanType(IntEnum):
    """The types of the messages of this module."""

    CLEAN_QUESTION = FIRST_CLEAN_TYPE
    CLEAN_ANSWER = 71
    EMPTY_REQUEST = 72
    EMPTY_ANSWER = 73
    PURGE_QUESTION = 74


class CleanMessage(NamedTuple):
    """The fields are those of the table above."""

    type: CleanType
    number: int
    offset: int = 0

    def encode(self) -> bytes:
        return _FIELDS.pack(*self)

    @staticmethod
    def decode(payload: Buffer) -> "CleanMessage":
        """Raises ProtocolError: ``encode`` does not produce this."""
        try:
            kind, number, offset = _FIELDS.unpack(payload)
            return CleanMessage(CleanType(kind), number, offset)
        except (struct.error, ValueError) as error:
            raise ProtocolError(f"unknown message about compaction: {error}") from error


RemoveReplica = Callable[[RaftGroupId, Callable[[Replica], Index | None]], Awaitable[bool]]
"""See :meth:`GroupHost.remove_replica`."""


class CleanPoints:
    """Asks for the groups that a host leads, and answers other leaders. Called in the event loop.

    Attributes:
        on_emptied: called after a replica was removed to get an empty log. Its owner has to open
            the group again.
        on_awaited: called when a leader waits for a replica of this host to purge or compact.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        rng: random.Random,
        send: Callable[[NodeId, RaftGroupId, bytes], None],
        remove: RemoveReplica,
        journal: "Journal",
    ) -> None:
        self.on_emptied: Callable[[], None] = lambda: None
        self.on_awaited: Callable[[], None] = lambda: None
        self._node_id = node_id
        self._rng = rng
        self._send = send
        self._remove = remove
        self._journal = journal
        self._asked: dict[tuple[NodeId, int], asyncio.Future[Offset]] = {}
        self._empty_at: WeakKeyDictionary[Replica, dict[NodeId, int]] = WeakKeyDictionary()
        """For each replica that leads, the newest index that each node has answered."""
        self._tasks: dict[RaftGroupId, asyncio.Task[None]] = {}
        self._is_closed = False

    async def close(self) -> None:
        self._is_closed = True
        if self._tasks:
            await asyncio.wait(tuple(self._tasks.values()))

    # -- the leader ----------------------------------------------------------------------------

    async def of_members(self, replica: Replica) -> Offset | None:
        """The lowest clean point of all members. It is valid until the caller awaits something.

        Returns:
            None if a member does not answer, or the members or the leader change.

        Raises:
            Closed, LogFenced, StorageError
        """
        core = replica.core
        before = (core.term, core.members_index)
        peers = [node for node in core.members.all_nodes if node != self._node_id]
        if not _has_settled_members(replica) or not all(map(replica.answers, peers)):
            return None
        # This one first: a member that loses its log after its answer copies this one.
        own = await _clean_point(replica)
        answers = await self._ask(replica.group, peers, CleanType.CLEAN_QUESTION)
        is_same = replica.serving and before == (core.term, core.members_index)
        return min([own, *answers.values()]) if is_same and len(answers) == len(peers) else None

    async def not_clean(self, replica: Replica, offset: int) -> list[NodeId]:
        """Members whose disks may have records that compaction up to ``offset`` removes. They start
        the remaining work at once. All count if the members or the leader change.

        Raises:
            Closed, LogFenced, StorageError
        """
        core = replica.core
        before = (core.term, core.members_index)
        # This one first: a member that loses its log after its answer copies this one.
        answers = {self._node_id: await self._awaited_clean_point(replica, offset)}
        asked = [node for node in core.members.all_nodes if replica.answers(node)]
        answers |= await self._ask(replica.group, asked, CleanType.CLEAN_QUESTION, offset)
        if not _has_settled_members(replica) or before != (core.term, core.members_index):
            answers = {}
        return sorted(node for node in core.members.all_nodes if answers.get(node, 0) < offset)

    async def not_purged(self, replica: Replica, offset: int) -> list[NodeId] | None:
        """Members that may have aborted batches before ``offset``. If the list is empty, none has.
        That is valid until the caller awaits something.

        Returns:
            None if the members or the leader change.
        """
        core = replica.core
        before = (core.term, core.members_index)
        peers = [node for node in core.members.all_nodes if node != self._node_id]
        if not _has_settled_members(replica):
            return None
        # This one first: a member that loses its log after its answer copies this one.
        if replica.trimmer.purged_to < offset:
            return [self._node_id]
        asked = [peer for peer in peers if replica.answers(peer)]
        answers = await self._ask(replica.group, asked, CleanType.PURGE_QUESTION, offset)
        if not replica.serving or before != (core.term, core.members_index):
            return None
        return [peer for peer in peers if answers.get(peer, 0) < offset]

    async def _ask(
        self, group: RaftGroupId, peers: list[NodeId], question: CleanType, offset: int = 0
    ) -> Mapping[NodeId, Offset]:
        nonce = self._rng.getrandbits(64)
        futures = {peer: asyncio.get_running_loop().create_future() for peer in peers}
        try:
            for peer, future in futures.items():
                self._asked[peer, nonce] = future
                self._send(peer, group, CleanMessage(question, nonce, offset).encode())
            answers: dict[NodeId, Offset] = {}
            with suppress(TimeoutError):
                async with asyncio.timeout(ANSWER_TIMEOUT_S):
                    for peer, future in futures.items():
                        answers[peer] = await future
            return answers
        finally:
            for peer in peers:
                self._asked.pop((peer, nonce), None)

    def is_empty(self, replica: Replica, node: NodeId) -> bool:
        """Whether ``node``, which is no member, is known to have an empty log. Otherwise it is
        requested to delete its log. Call again until the result is True."""
        if not _has_settled_members(replica):
            return False
        if self._empty_at.get(replica, {}).get(node, -1) >= _members_known_at(replica):
            return True
        request = CleanMessage(CleanType.EMPTY_REQUEST, replica.core.commit_index)
        self._send(node, replica.group, request.encode())
        return False

    # -- all replicas --------------------------------------------------------------------------

    def receive(self, sender: NodeId, replica: Replica, payload: Buffer) -> None:
        try:
            kind, number, offset = CleanMessage.decode(payload)
        except ProtocolError as error:
            _log.warning("peer_message_refused", group=replica.group, peer=sender, error=str(error))
            return
        if kind is CleanType.CLEAN_ANSWER:
            asked = self._asked.get((sender, number))
            if asked is not None and not asked.done():
                asked.set_result(Offset(offset))
        elif kind is CleanType.EMPTY_ANSWER:
            self._empty_at.setdefault(replica, {})[sender] = number
        elif self._is_closed or not replica.takes_part or replica.group in self._tasks:
            return  # the leader asks again
        elif kind is CleanType.CLEAN_QUESTION:
            self._begin(replica.group, self._answer(sender, replica, number, offset))
        elif kind is CleanType.PURGE_QUESTION:
            purged_to = replica.trimmer.purged_to
            answer = CleanMessage(CleanType.CLEAN_ANSWER, number, purged_to)
            self._send(sender, replica.group, answer.encode())
            if purged_to < offset:
                self.on_awaited()
        elif replica.log.last_index < replica.log.start_index:
            self._send(sender, replica.group, CleanMessage(CleanType.EMPTY_ANSWER, number).encode())
        else:
            self.empty(replica.group, Index(number))

    def empty(self, group: RaftGroupId, settled_index: Index) -> None:
        """Begin to remove the log of ``group``, which is committed through ``settled_index``
        without this node. Does nothing while other work for the group is under way."""
        if not self._is_closed and group not in self._tasks:
            self._begin(group, self._empty(group, settled_index))

    def _begin(self, group: RaftGroupId, work: Coroutine[Any, Any, None]) -> None:
        self._tasks[group] = task = start_task(work)
        task.add_done_callback(lambda _: self._tasks.pop(group))

    async def _answer(self, leader: NodeId, replica: Replica, nonce: int, awaited: int) -> None:
        try:
            clean_point = await self._awaited_clean_point(replica, awaited)
        except QuorumlogError:
            return  # the replica is closed or damaged, so it counts as not clean
        answer = CleanMessage(CleanType.CLEAN_ANSWER, nonce, clean_point)
        self._send(leader, replica.group, answer.encode())

    async def _awaited_clean_point(self, replica: Replica, awaited: int) -> Offset:
        """The clean point, but below ``awaited`` while the journal or the file of a replaced
        segment may have earlier records."""
        clean_point = await _clean_point(replica)
        if awaited and replica.log.maintenance.has_obsolete_files():
            clean_point = Offset(0)
        if clean_point < awaited:
            self.on_awaited()
        journaled = self._journal.first_offset_of(replica.group)
        if journaled is None or journaled >= awaited:
            return clean_point
        self._journal.drain()
        return min(clean_point, journaled)

    async def _empty(self, group: RaftGroupId, settled_index: Index) -> None:
        def settled_without(replica: Replica) -> Index | None:
            # The request may be old. If this node was added since, the group may count on its log.
            is_member = self._node_id in replica.core.members.all_nodes
            return (
                None if is_member and _members_known_at(replica) > settled_index else settled_index
            )

        try:
            await self._remove(group, settled_without)
        except (QuorumlogError, OSError) as error:
            _log.warning("replica_not_emptied", group=group, error=str(error))
        self.on_emptied()


async def _clean_point(replica: Replica) -> Offset:
    segments, _ = await replica.trimmer.segments_before_damage()
    return clean_point_of(segments)


def _members_known_at(replica: Replica) -> Index:
    """An index at which the present members of ``replica`` were the members of its group."""
    return replica.core.members_index or replica.restored_index


def _has_settled_members(replica: Replica) -> bool:
    core = replica.core
    return replica.serving and not core.members.outgoing and core.members_index <= core.commit_index
