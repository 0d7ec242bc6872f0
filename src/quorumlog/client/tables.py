"""The calls of a client to the tables of its cluster.

A table is a topic with one partition, whose leader serves its keys. Tables, locks and consumer
groups (``quorumlog.coordination``) reach it through a ``ClusterTable``. A table is created by its
first write, watch or wait for a lock. Until then, reads return nothing. A *local* read may come
from any replica, and so may be outdated.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.call_groups import CallGroups, SharedLookups
from quorumlog._base.runtime.calling_thread import enter_loop
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.client.renewer import Renewals, Renewer
from quorumlog.client.routing.call_windows import Slot
from quorumlog.client.routing.leader_calls import RENEWALS, LeaderCalls
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.routing.routes import LAYOUT_AGE_S, Routes, TopicLayout
from quorumlog.client.shared_writes import SharedWrites
from quorumlog.client.transport import TABLES_SERVICE, MessageT
from quorumlog.errors import (
    InvalidArgument,
    QuorumlogError,
    QuotaExceeded,
    Unavailable,
    UnknownTopic,
)
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt, unconfirmed_refusal, unserved_write
from quorumlog.protocol.names import topic_of_table
from quorumlog.protocol.table_limits import MAX_OPERATIONS, MAX_VALUE_BYTES, check_command
from quorumlog.protocol.table_results import is_refusal
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.protocol.wire_errors import error_from

if TYPE_CHECKING:
    from quorumlog.coordination.ports import AcquiredLock

T = TypeVar("T")

_Target = tuple[str, TopicId]
"""The name of a table, and its id if that is known. Calls that can be shared add a flag to it, so
that only requests of one kind share a call."""

_AVOID_S: Final = 10.0
"""A replica that has failed gets no local reads for this time."""


@dataclass(eq=False)
class TableCalls:
    """What all tables of one client share. Concurrent reads of a key share a call, and so do
    concurrent writes.

    Attributes:
        create: creates the table with this name, unless it exists.
    """

    nodes: Nodes
    routes: Routes
    leader_calls: LeaderCalls
    tasks: Tasks
    clock: Clock
    rng: random.Random
    create: Callable[[str], Awaitable[object]]
    timeout_s: float
    renewer: Renewer | None = None

    def __post_init__(self) -> None:
        self.gets = CallGroups(self._get_all, MAX_OPERATIONS)
        self.writes = SharedWrites(self._write_all, MAX_OPERATIONS)
        self.creations: SharedLookups[str, object] = SharedLookups()
        self.held_locks: dict[int, AcquiredLock] = {}
        self._local: dict[str, str] = {}
        """By table: the replica that has answered the last local read."""
        self._avoided: dict[str, float] = {}

    async def call(
        self,
        target: _Target,
        method: str,
        request: Any,
        kind: type[MessageT],
        doubt: Doubt | None = None,
        local: bool = False,
        wait_ms: int = 0,
    ) -> MessageT:
        """Call the leader, or any replica if the request is ``local``. ``wait_ms`` is that of the
        request."""
        table, topic_id = target
        request.table = table
        request.direct = True
        if local:
            response = await self._from_any_replica(target, method, request, kind)
            if response is not None:
                return response
        held_s = wait_ms / 1000
        repetition = None
        if held_s:
            # The caller gets a response without news, and waits with its next call.
            repetition = copy(request)
            repetition.wait_ms = 0
        return await self.leader_calls.call(
            topic_of_table(table),
            0,
            TABLES_SERVICE + method,
            request,
            kind,
            self.timeout_s + held_s,
            held_s,
            topic_id,
            repetition,
            doubt,
            _lane_of(request.commands[0]) if method == "Write" else None,
        )

    async def _from_any_replica(
        self, target: _Target, method: str, request: Any, kind: type[MessageT]
    ) -> MessageT | None:
        """Return the response of a follower, or None if none has answered, so that the caller asks
        the leader. Only the leader's errors are final.
        """
        table, request.topic_id = target
        replicas = self.routes.known_followers(table, 0)
        if not replicas:
            return None
        await enter_loop()
        self.nodes.affinity.check_loop(asyncio.get_running_loop())
        with self.nodes.clock:
            is_long_poll = bool(getattr(request, "wait_ms", 0))
            async with Slot(self.nodes.call_windows, (table, method), self.timeout_s, is_long_poll):
                return await self._from_one_of(replicas, method, request, kind)

    async def _from_one_of(
        self, replicas: list[str], method: str, request: Any, kind: type[MessageT]
    ) -> MessageT | None:
        table = request.table
        self.rng.shuffle(replicas)
        # Staying with one replica keeps the reads from going back in time.
        replicas.sort(key=lambda address: address != self._local.get(table))
        for address in replicas:
            if self._avoided.get(address, 0.0) <= self.clock.monotonic_s():
                limit_s = self.nodes.attempt_limit_s(0, inf)
                try:
                    async with self.nodes.at_any(address):
                        response = await self.nodes.call_once(
                            address, TABLES_SERVICE + method, request, kind, limit_s
                        )
                except InvalidArgument:
                    raise
                except QuorumlogError:
                    self._avoided[address] = self.clock.monotonic_s() + _AVOID_S
                else:
                    self._local[table] = address
                    return response
        return None

    async def _get_all(
        self, target: tuple[str, TopicId, bool], keys: Sequence[str]
    ) -> Sequence[tuple[TopicId, pb.Entry | None]]:
        """Read ``keys`` in one call. An empty result makes ``CallGroups`` read each one alone."""
        _, _, local = target
        request = pb.GetRequest(keys=keys, local=local)
        try:
            response = await self.call(target[:2], "Get", request, pb.GetResponse, local=local)
        except InvalidArgument:
            if len(keys) == 1:
                raise
            return ()  # the values may be too large together
        found = {entry.key: entry for entry in response.entries[:]}
        topic_id = TopicId(response.topic_id)
        return [(topic_id, found.get(key)) for key in keys]

    async def _write_all(
        self, target: tuple[str, TopicId, Hashable], commands: Sequence[pb.Command], doubt: Doubt
    ) -> Sequence[tuple[TopicId, pb.Result]]:
        request = pb.WriteRequest(commands=commands)
        try:
            response = await self.call(target[:2], "Write", request, pb.WriteResponse, doubt)
        except QuotaExceeded:
            if len(commands) == 1:
                raise
            return ()  # alone, those that store nothing are accepted
        topic_id = TopicId(response.topic_id)
        return [(topic_id, result) for result in response.results[:]]


def _lane_of(command: pb.Command) -> Hashable:
    """Only commands of one lane share a call and a window. A node holds up no call that only keeps
    or ends leases, and a transaction may wait long for another topic."""
    if command.renew:
        return RENEWALS
    parts = command.transaction.parts
    return parts[0].topic if parts else (bool(command.revoke), bool(command.await_parts))


class ClusterTable:
    """The :class:`~quorumlog.coordination.ports.TablePort` for one table of a cluster.

    The first response decides which table of this name it belongs to. An id from the client's cache
    might be that of a deleted table.
    """

    def __init__(self, calls: TableCalls, name: str) -> None:
        self.name = name
        self.timeout_s = calls.timeout_s
        self.owner = self._calls = calls
        self.held_locks = calls.held_locks
        self._topic_id = ANY_TOPIC

    def bind(self, topic_id: TopicId) -> None:
        """Use only the table with this id, and create none. Call this first."""
        self._topic_id = topic_id

    async def open(self, *, is_cached: bool = True) -> int:
        if self._topic_id:
            return self._topic_id
        topic_id, _ = await self._creating(lambda: self.topic(self.name, is_cached=is_cached))
        return topic_id

    async def get(self, key: str, local: bool) -> pb.Entry | None:
        target = self.name, self._topic_id, local
        try:
            topic_id, entry = await self._calls.gets.send(target, key, len(key))
        except UnknownTopic:
            if self._topic_id:
                raise
            return None
        self._topic_id = self._topic_id or topic_id
        return entry

    async def get_many(self, request: pb.GetRequest) -> pb.GetResponse:
        return await self._read("Get", request, pb.GetResponse)

    async def list(self, request: pb.ListRequest) -> pb.ListResponse:
        return await self._read("List", request, pb.ListResponse)

    async def history(self, request: pb.HistoryRequest) -> pb.HistoryResponse:
        return await self._read("History", request, pb.HistoryResponse)

    async def watch(self, request: pb.WatchRequest) -> pb.WatchResponse:
        return await self._creating(lambda: self.call("Watch", request, pb.WatchResponse))

    async def read_lock(self, request: pb.ReadLockRequest) -> pb.ReadLockResponse:
        kind = pb.ReadLockResponse
        if not request.wait_ms:
            return await self._read("ReadLock", request, kind)
        return await self._creating(lambda: self.call("ReadLock", request, kind))

    async def write(self, command: pb.Command, doubt: Doubt | None = None) -> pb.Result:
        with doubt or Doubt() as doubt:
            if not self._topic_id:
                await self.open()  # if no node answers here, the outcome is known
            try:
                topic_id, result = await self._creating(lambda: self._send(command, doubt))
            except Unavailable as error:
                raise unserved_write("the table may or may not have been changed", error) from error
            self._topic_id = self._topic_id or topic_id
            if not command.request_id:
                doubt.resolve()  # a late renewal or revocation does not contradict this result
            # An earlier attempt may still take effect, unless the leader has fenced it.
            elif doubt.exists and is_refusal(command, result):
                if not doubt.is_fenced:
                    raise unconfirmed_refusal()
                doubt.resolve()
            if result.HasField("error"):
                found = result.error
                refusal = error_from(found.reason, found.message, found.metadata, found.retryable)
                raise self._calls.nodes.worded(refusal)
            return result

    async def _send(self, command: pb.Command, doubt: Doubt) -> tuple[TopicId, pb.Result]:
        if (size_bytes := command.ByteSize()) > MAX_VALUE_BYTES:
            # The leader checks each command, but this one may be too large to reach it.
            check_command(command)
        # A command that waits for other partitions would hold up its group.
        is_alone = command.await_parts or command.transaction.parts
        target = self.name, self._topic_id, _lane_of(command)
        with doubt:  # in doubt, a deleted table is not created again
            return await self._calls.writes.send(
                target, command, doubt, None if is_alone else size_bytes
            )

    async def topic(self, name: str, *, is_cached: bool) -> tuple[int, int]:
        calls = self._calls
        # As in a producer, keys follow the partitions that were added.
        layout = calls.routes.recent_layout(name, LAYOUT_AGE_S) if is_cached else None
        layout = layout or await calls.leader_calls.identify(name, self.timeout_s)
        return layout.id, layout.partitions

    async def partitioner(self, name: str, layout: tuple[int, int]) -> Callable[[bytes, int], int]:
        from quorumlog.client.producing.partitioner import followed_partitioner  # only for keys

        calls, known = self._calls, TopicLayout(TopicId(layout[0]), layout[1])
        return await followed_partitioner(calls.routes, calls.leader_calls, name, known)

    def start(self, work: Coroutine[Any, Any, T], *, is_cleanup: bool = False) -> "asyncio.Task[T]":
        return self._calls.tasks.start(work, f"lease of {self.name}", is_cleanup=is_cleanup)

    def renew_externally(self, lease: int, ttl_s: float) -> Renewals | None:
        renewer = self._calls.renewer
        return None if renewer is None else renewer.add(self.name, self._topic_id, lease, ttl_s)

    def now_s(self) -> float:
        return self._calls.clock.monotonic_s()

    async def call(
        self, method: str, request: Any, kind: type[MessageT], doubt: Doubt | None = None
    ) -> MessageT:
        """Make any call of ``table.proto``, also those that only the tables of a cluster have."""
        local, wait_ms = getattr(request, "local", False), getattr(request, "wait_ms", 0)
        target = self.name, self._topic_id
        response = await self._calls.call(target, method, request, kind, doubt, local, wait_ms)
        self._topic_id = self._topic_id or TopicId(cast(Any, response).topic_id)
        return response

    async def _read(self, method: str, request: Any, kind: type[MessageT]) -> MessageT:
        """Make a call that reads. A table that was never created gives an empty response."""
        try:
            return await self.call(method, request, kind)
        except UnknownTopic:
            if self._topic_id:
                raise
            return kind()

    async def _creating(self, call: Callable[[], Awaitable[T]]) -> T:
        """Make ``call``, and create the table if it is missing. A table that was deleted after its
        first use here is not created again.
        """
        try:
            return await call()
        except UnknownTopic:
            if self._topic_id:
                raise
        await self._calls.creations.run(self.name, partial(self._calls.create, self.name))
        return await call()
