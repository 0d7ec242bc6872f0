"""Proposes commands to the metadata's Raft group, on this node or through its leader.

Every change of topics, nodes, settings or permissions is such a command. Any node can call
:meth:`MetadataProposer.propose`, which forwards the command to the leader. There,
:meth:`MetadataProposer.propose_here` does what the state machine cannot do, because it must give
the same result on every node:

1. It lets every node mark its directory before the feature level is raised (:mod:`.level_raise`).
2. It adds the racks of the nodes, which are known only from gossip.
3. It leaves out the nodes that have no file descriptors for more partitions.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import (
    InvalidArgument,
    NotLeader,
    OutcomeUnknown,
    QuorumlogError,
    Unavailable,
    UnsafeChange,
)
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.protocol.releases import Level
from quorumlog.replication.replica import Replica
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.capacity import CHOOSING_NODES, may_take_descriptors, within_capacity
from quorumlog.server.metadata.commands import BARRIER, check_command, parse_command, raise_for
from quorumlog.server.metadata.events import Change
from quorumlog.server.metadata.levels import OLDEST, parse_level, raise_command
from quorumlog.server.metadata.placement import Racks
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import NodeId

_TIMEOUT_S: Final = 10.0
_RETRY_S: Final = 0.1
_AWAITS_MIGRATION: Final = (
    "its leader runs release 0.8, and raises the feature level only when all nodes are up: start "
    "or remove the other nodes, or upgrade the leader"
)


class MetadataProposer:
    """This node's way to change the metadata."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        metadata: MetadataState,
        replica: Callable[[], Replica],
        calls: PeerCalls,
        limits: Callable[[], Mapping[NodeId, int]],
        require_level: Callable[[Level], Awaitable[None]],
        racks: Callable[[], Racks] = dict,
    ) -> None:
        """``replica`` returns the metadata's replica, or raises Unavailable. ``require_level``
        makes the releases before a level refuse the directory of this node. ``limits`` returns the
        file descriptors that nodes have for partitions."""
        self._node_id = node_id
        self._metadata = metadata
        self._replica = replica
        self._calls = calls
        self._require_level_here = require_level
        self._limits = limits
        self._racks = racks
        self._placing = asyncio.Lock()

    async def propose(self, command: metadata_pb2.Command) -> metadata_pb2.Result:
        """Apply ``command`` through the leader, and return the result.

        Raises:
            The error with which the metadata refused the command.
            Unavailable: there was no leader within 10 s. Nothing was changed.
            OutcomeUnknown: the command was sent, but there was no answer.
        """
        encoded = command.SerializeToString(deterministic=True)
        is_repeatable = command == BARRIER or command.HasField("allocate_producer")
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _TIMEOUT_S
        while True:
            try:
                return raise_for(await self._propose_once(encoded, is_repeatable))
            except (NotLeader, Unavailable) as error:
                if loop.time() + _RETRY_S > deadline:
                    raise Unavailable(
                        "the metadata cannot be changed now: check for a failed or full disk. In "
                        "a cluster, check with `quorumlog cluster status` that a majority of its "
                        f"voters is up ({error})"
                    ) from error
            await asyncio.sleep(_RETRY_S)

    async def propose_here(self, encoded: bytes) -> metadata_pb2.Result:
        """Apply a command at the leader, which must be this node. A refusal is in the result.

        Raises:
            InvalidArgument: this release does not know the command, no state could accept it, or
                the nodes have no capacity for it.
            UnsafeChange: the command raises the level, and a node does not confirm that.
            NotLeader, and what :meth:`Replica.propose` raises.
        """
        command = parse_command(encoded)
        check_command(command)
        if not self._replica().serving:
            # Its level may be out of date.
            raise NotLeader("this node does not lead the metadata's Raft group")
        if command.HasField("raise_level"):
            from quorumlog.server.metadata.level_raise import mark_directories

            level = parse_level(command.raise_level.level)
            # The migration waits for no node, because each one that may return can read its level.
            if level > OLDEST:
                await mark_directories(self._metadata, level, self._require_level)
        # A barrier only asks how far the log is committed, so nothing is appended.
        if command == BARRIER:
            async with asyncio.timeout(_TIMEOUT_S):
                await self._replica().read_barrier()
            return metadata_pb2.Result(index=self._metadata.applied_index)
        if command.WhichOneof("command") in CHOOSING_NODES:
            for node, rack in sorted(self._racks().items()):
                command.racks.add(node=node, rack=rack)
            encoded = command.SerializeToString(deterministic=True)
        limits = self._limits() if may_take_descriptors(command) else None
        if not limits:
            return await self._commit(encoded)
        # One at a time, because commands that fit alone may not fit together.
        async with asyncio.timeout(_TIMEOUT_S), self._placing:
            fitted = within_capacity(self._metadata, command, limits)
            return await self._commit(fitted.SerializeToString(deterministic=True))

    async def _require_level(self, node: NodeId, level: Level, is_trial: bool) -> None:
        """Let ``node`` mark its directory with ``level``. With ``is_trial``, only ask whether it
        would do so."""
        if node != self._node_id:
            await self._calls.require_level(node, level, is_trial)
        elif not is_trial:
            await self._require_level_here(level)

    async def request_migration(self) -> None:
        """Ask the leader to raise the cluster to the oldest level at which this release runs.

        Raises:
            UnsafeChange: the leader runs release 0.8, and waits for a node. The other nodes are
                then asked to mark their directories, because they store what this one writes.
            What :meth:`propose` raises.
        """

        async def mark(node: NodeId) -> None:
            with suppress(QuorumlogError):
                await self._require_level(node, OLDEST, False)

        try:
            await self.propose(raise_command(OLDEST))
        except UnsafeChange:
            await gather(*(mark(node.id) for node in self._metadata.nodes()))
            raise

    async def set_first_level(self, level: Level) -> None:
        """Raise a new or an old cluster to ``level``, without asking its nodes. This node must be
        the leader. Raises what :meth:`Replica.propose` raises."""
        await self._commit(raise_command(level).SerializeToString(deterministic=True))

    async def _commit(self, encoded: bytes) -> metadata_pb2.Result:
        # Not wait_for: it loses a cancellation that comes together with the result.
        async with asyncio.timeout(_TIMEOUT_S):
            draft = Draft.of(encoded, kind=Kind.COMMAND)
            # With the reserve, the metadata can change on a full disk too.
            result = await self._replica().propose(draft, uses_reserve=True)
        if not isinstance(result, metadata_pb2.Result):
            raise OutcomeUnknown("the command was applied, but its result is unknown")
        return result

    async def propose_as_leader(self, command: metadata_pb2.Command) -> metadata_pb2.Result:
        """Like :meth:`propose_here`, but raises the error with which the metadata refused it."""
        return raise_for(await self.propose_here(command.SerializeToString(deterministic=True)))

    async def _propose_once(self, encoded: bytes, is_repeatable: bool) -> metadata_pb2.Result:
        replica = self._replica()
        if replica.serving:
            try:
                return await self.propose_here(encoded)
            except TimeoutError:
                raise OutcomeUnknown("the command was not committed in time") from None
        leader = replica.core.leader_id
        if leader is None or leader == self._node_id:
            raise NotLeader("the metadata's Raft group has no leader now")
        forwarding = self._calls.propose(leader, encoded)
        if is_repeatable:
            forwarding = _while_led_by(leader, replica, forwarding)
        awaits_migration = self._metadata.level < OLDEST
        try:
            return metadata_pb2.Result.FromString(await forwarding)
        except InvalidArgument as error:
            # A leader of release 0.8 has no reason of its own for a field above the level.
            if awaits_migration and "needs feature level" in str(error):
                raise Unavailable(_AWAITS_MIGRATION) from error
            raise


async def _while_led_by(leader: NodeId, replica: Replica, call: Awaitable[bytes]) -> bytes:
    """Await ``call``, but raise NotLeader once ``replica`` knows a successor. A silent
    leader would otherwise hold the call until its timeout."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if replica.core.leader_id in (None, leader):
            timer = loop.call_later(_RETRY_S, check)
        else:
            limit.reschedule(0)

    timer = loop.call_later(_RETRY_S, check)
    try:
        async with asyncio.timeout(None) as limit:
            return await call
    except TimeoutError:
        raise NotLeader("the metadata's leader was replaced before it responded") from None
    finally:
        timer.cancel()


async def wait_for_metadata(
    metadata: MetadataState, condition: Callable[[], bool], timeout_s: float | None
) -> bool:
    """Wait until ``condition`` holds; return whether it does. It is checked after each change."""
    if condition():
        return True
    reached = asyncio.get_running_loop().create_future()

    def check(change: Change) -> None:
        if not reached.done() and condition():
            reached.set_result(None)

    stop = metadata.on_change(check)
    try:
        async with asyncio.timeout(timeout_s):
            await reached
    except TimeoutError:
        return condition()
    finally:
        stop()
    return True
