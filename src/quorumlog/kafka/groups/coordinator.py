"""Runs the consumer groups of Kafka's clients whose tables this node leads.

Each consumer group is stored in a *table*, a replicated key-value store with one Raft group. The
node that leads the table is the group's *coordinator*, for one Raft *term* at a time. *Native*
members use quorumlog's own client, and keep their state in the same table.

A group is loaded by its first request, and stays in memory while it has members and the term lasts.
Its changes are appended to the table in the step that makes them, and the answers wait for their
commit. So a coordinator that was deposed can neither begin a generation nor give out partitions.

``rebalance.Group`` has the rules of a group. :class:`LedGroup` connects one to its table, and
:class:`Coordinator` keeps all of them for the handlers of requests. A *generation* is the result of
one rebalance. The keys of the members belong to a *lease* of the table, so they disappear when no
coordinator renews it.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cached_property
from itertools import count
from typing import Final, TypeVar

from quorumlog.broker.broker import Broker
from quorumlog.client.client import AsyncClient
from quorumlog.client.tables import ClusterTable
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import NotLeader, QuorumlogError, UnknownTopic
from quorumlog.kafka.errors import Refusal
from quorumlog.kafka.groups import limits, stored
from quorumlog.kafka.groups.rebalance import Answer, Group, Joined, Member, Reply, Synced
from quorumlog.kafka.lookups import reading_within
from quorumlog.kafka.wire.codes import Code
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId, first_group_of
from quorumlog.runtime.tasks import Tasks
from quorumlog.tables.server import TableServer

T = TypeVar("T", Joined, Synced)

LEASE_MS: Final = 60_000
"""Without a coordinator that renews their lease, the members are forgotten after this time."""

_RENEW_S: Final = 10.0
_CHECK_S: Final = 0.2
_NOT_IN_IDS: Final = re.compile(r"[^a-zA-Z0-9._-]")


class _OneTerm(ClusterTable):
    """A port to a table that writes only at this node, and only while ``is_current``.

    An ordinary client would repeat a write at the next leader, where it could replace the later
    commits of its sender.
    """

    def __init__(
        self, port: ClusterTable, server: TableServer, is_current: Callable[[], bool]
    ) -> None:
        super().__init__(port.owner, port.name)
        self.bind(port._topic_id)
        self._server = server
        self._is_current = is_current

    async def write(self, command: pb.Command, doubt: Doubt | None = None) -> pb.Result:
        if not self._is_current():
            raise _moved()
        [outcome] = await self._server.write([command])
        if isinstance(outcome, QuorumlogError):
            raise outcome
        return outcome


class LedGroup:
    """One consumer group in one term of its table. Change ``group`` only within :meth:`changing`.

    Attributes:
        replica: this node's replica of the table.
        table: for the commits of positions. Its writes fail when the term is over.
        users: the number of requests that keep the group in memory.
        size_bytes: what the coordinator has last counted for the group.
    """

    def __init__(
        self, server: TableServer, port: ClusterTable, new_id: Callable[[str], str]
    ) -> None:
        self.replica = replica = server.replica
        self._first_token = server.first_token
        self.users = self.size_bytes = 0
        self._port = port
        self._new_id = new_id
        self._term = replica.term
        self._now_s = asyncio.get_running_loop().time
        self.group = Group(new_id)
        self._lease = stored.lease_of(replica.state)
        """The lease of the members, by its number in the rows, or 0. Its id in commands is greater
        by ``_first_token``."""
        self._granting = asyncio.Lock()
        self._is_closed = False
        self.table = AsyncTable[bytes](_OneTerm(port, server, lambda: self.is_current), None)
        self._last_commits: dict[Source, asyncio.Event] = {}
        """For each partition with commits in progress: the end of the last one."""
        stored.load(self.group, replica.state, self._now_s())
        # Keys of members that could not be loaded are deleted by the first change.
        self._stored_version = -1 if self._lease and not self.group.members else 0
        """The ``version`` of the group that the table has."""

    @property
    def is_current(self) -> bool:
        """Whether memory still matches the table: the term goes on, and the lease has not ended."""
        replica = self.replica
        is_leading = replica.term == replica.log.term == self._term
        has_lease = not self._lease or self._lease in replica.state.leases
        return is_leading and has_lease and not self._is_closed

    @contextmanager
    def changing(self) -> Iterator[tuple[Group, float]]:
        """Give the group and the time to a block without ``await``, and append its changes."""
        if not self.is_current:
            raise _moved()
        try:
            yield self.group, self._now_s()
        finally:
            if self._stored_version != self.group.version:
                self._store()

    def _store(self) -> None:
        """Append the changes of the group to its table, without waiting for their commit."""
        replica = self.replica
        writes = stored.writes(self.group, replica.state, self._lease)
        changes = replica.new_changes()
        changes.begin()
        for key, value, lease in writes:
            changes.write(key.encode(), value, lease=0 if value is None else lease)
        try:
            replica.append(changes)
        except BaseException:
            # Memory is now ahead of the table. The next request loads the group again.
            self.close()
            raise
        self._stored_version = self.group.version

    async def ask(self, kind: type[T], request: Callable[[Group, Reply, float], None]) -> T:
        """Make a request that may wait for other members. Returns when its answer is durable.

        ``request`` gets the group, a function for the reply, and the time. The group may reply much
        later, during the request of another member. A reply that is not of the type ``kind`` raises
        Refusal.
        """
        answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def reply(answer: Answer) -> None:
            if not answered.done():
                answered.set_result(answer)

        with self.changing() as (group, now_s):
            request(group, reply, now_s)
        answer = await answered
        if not isinstance(answer, kind):
            raise answer if isinstance(answer, Refusal) else _moved()
        await self.committed()
        return answer

    async def committed(self) -> None:
        """Wait until all changes so far are committed. Raises NOT_COORDINATOR if the term
        is over."""
        await self.replica.committed()
        if not self.is_current:
            raise _moved()

    @asynccontextmanager
    async def in_order(self, sources: Collection[Source]) -> AsyncIterator[None]:
        """Wait for the commits to these partitions that have got here earlier. A client that gets
        no response in time sends its next commit on another connection."""
        last = self._last_commits
        ended = asyncio.Event()
        earlier = dict.fromkeys(last[source] for source in sources if source in last)
        last.update(dict.fromkeys(sources, ended))
        try:
            for commit in earlier:
                await commit.wait()
            yield
        finally:
            ended.set()
            for source in sources:
                if last.get(source) is ended:
                    del last[source]

    async def join(self, member: Member, protocol_type: str, needs_id: bool) -> Joined:
        """Add a member, and wait for the end of the round. The first member gets the group its
        lease. With ``needs_id``, a new member is only given its id, and has to join again."""
        async with self._granting:
            if not self._lease:
                grant = pb.Grant(ttl_ms=LEASE_MS)
                command = pb.Command(request_id=self._new_id("").encode(), grant=grant)
                self._lease = (await self._port.write(command)).lease - self._first_token

        def request(group: Group, reply: Reply, now_s: float) -> None:
            # Native members that come later wait, because the assignor gives them nothing.
            if not group.members and stored.native_members(self.replica.state):
                raise Refusal(
                    Code.INCONSISTENT_GROUP_PROTOCOL,
                    "the group has members that use quorumlog's client: stop them first",
                )
            group.join(member, protocol_type, needs_id, reply, now_s)

        return await self.ask(Joined, request)

    async def keep_lease(self) -> None:
        """Renew the lease of the members until this is cancelled."""
        while True:
            if self._lease:
                with suppress(QuorumlogError):  # the end of the lease ends `is_current`
                    await self._port.write(pb.Command(renew=self._first_token + self._lease))
            await asyncio.sleep(_RENEW_S)

    def close(self) -> None:
        """Send the waiting members to the next coordinator. The lease remains for that one."""
        self._is_closed = True
        self.group.refuse_waiting(_moved(), self._now_s())


class Coordinator:
    """The consumer groups that this node has in memory, each with a task that ends its sessions."""

    def __init__(self, broker: Broker, new_client: Callable[[], AsyncClient]) -> None:
        """``new_client`` returns a client with the permissions of a node."""
        self._broker = broker
        self._new_client = new_client
        self._groups: dict[str, LedGroup] = {}
        self._numbers = count(1)
        self._size_bytes = 0
        self._tasks = Tasks()

    @cached_property
    def client(self) -> AsyncClient:
        """The node's own client. It may do everything, so a handler checks its caller's permissions
        first."""
        return self._new_client()

    async def close(self) -> None:
        await self._tasks.close()
        # Only if the cached property has created one.
        if "client" in vars(self):
            await self.client.close()

    def table(self, name: str, topic_id: TopicId) -> AsyncTable[bytes]:
        """Return a group's table, wherever it is led. With a ``topic_id``, a write does not create
        the table again after its deletion."""
        return AsyncTable(self._port(name, topic_id), None)

    def _port(self, name: str, topic_id: TopicId) -> ClusterTable:
        port = self.client._groups.port(name)
        port.bind(topic_id)
        return port

    def check_room(self, size_bytes: int) -> None:
        """Raise Refusal unless there is memory for further subscriptions or assignments of this
        size."""
        if self._size_bytes + size_bytes > limits.MAX_NODE_BYTES:
            raise _full(f"{limits.MAX_NODE_BYTES} bytes of subscriptions and assignments")

    def loaded(self, table: str) -> LedGroup | None:
        """Return the group of ``table`` if it is in memory and current."""
        known = self._groups.get(table)
        return known if known is not None and known.is_current else None

    async def confirm_missing(self, table: str) -> None:
        """Ask the other nodes about a table that this one does not know. It may be cut off.

        Raises:
            NotLeader: the table exists.
            Unavailable: too few nodes respond.
        """
        async with reading_within():
            layout = await self.client._groups.find(table)
        if layout is not None:
            raise NotLeader(f"this node does not know table {table!r} yet")

    async def find(self, table: str) -> LedGroup | None:
        """Return the group of a table that this node leads, or None if the table does not exist.

        The group is loaded if necessary. Use it before the next ``await``, or within :meth:`using`,
        because one without members is soon dropped again.

        Raises:
            NotLeader, Unavailable, Refusal
        """
        try:
            topic_id = self._broker.metadata.topic_id(table)
            server = self._broker.tables.table(table, topic_id)
        except UnknownTopic:
            await self.confirm_missing(table)
            return None
        replica = server.replica
        await replica.lead()
        known = self.loaded(table)
        if known is not None and known.replica is replica:
            return known
        if table not in self._groups and len(self._groups) >= limits.MAX_GROUPS:
            raise _full(f"{limits.MAX_GROUPS} groups")
        # Only this process leads this table in this term, so no id is given out twice.
        origin = f"{first_group_of(topic_id)}-{replica.term}"

        def new_id(client_id: str) -> str:
            return f"{_NOT_IN_IDS.sub('_', client_id)}-{origin}-{next(self._numbers)}"

        led = self._groups[table] = LedGroup(server, self._port(table, topic_id), new_id)
        self._tasks.start(self._run(table, led), "kafka-group")
        return led

    @contextmanager
    def using(self, led: LedGroup) -> Iterator[None]:
        """Keep a group in memory, also while it has no members."""
        led.users += 1
        try:
            yield
        finally:
            led.users -= 1

    async def _run(self, table: str, led: LedGroup) -> None:
        """The task of a loaded group. It drops the group from memory when that is unused, or when
        a step raises because this node no longer leads the table."""
        renewing = self._tasks.start(led.keep_lease(), "kafka-group-lease")
        try:
            with suppress(QuorumlogError):
                while self._step(table, led):  # noqa: ASYNC110 - sessions end by time
                    await asyncio.sleep(_CHECK_S)
        finally:
            renewing.cancel()
            led.close()
            self._size_bytes -= led.size_bytes
            if self._groups.get(table) is led:
                del self._groups[table]

    def _step(self, table: str, led: LedGroup) -> bool:
        """Remove the members whose time is over. Returns whether the group has to stay
        in memory."""
        if self._broker.tables.table(table, ANY_TOPIC).replica is not led.replica:
            return False
        with led.changing() as (group, now_s):
            group.expire(now_s)
        size_bytes = group.size_bytes
        self._size_bytes += size_bytes - led.size_bytes
        led.size_bytes = size_bytes
        return bool(led.users) or not group.is_idle


def _moved() -> Refusal:
    return Refusal(Code.NOT_COORDINATOR, "this node no longer coordinates the group")


def _full(what: str) -> Refusal:
    return Refusal(Code.COORDINATOR_NOT_AVAILABLE, f"a node can coordinate at most {what}")
