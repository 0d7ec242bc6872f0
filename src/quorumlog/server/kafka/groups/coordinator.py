"""Runs the consumer groups of Kafka's clients whose tables this node leads.

The node that leads the table of a group is its *coordinator*, for one Raft term at a time. Native
members use quorumlog's own client, and keep their state in the same table.

A group is loaded by its first request, and stays in memory while it has members and the term lasts.
Its changes are appended to the table in the step that makes them, and the answers wait for their
commit. So a coordinator that was deposed can neither begin a generation nor give out partitions.

``rebalance.Group`` has the rules of a classic group, and ``SeatedGroup`` those of a group that the
node assigns. At most one of them has members. :class:`LedGroup` connects both to their table, and
:class:`Coordinator` keeps all of them for the handlers of requests. The keys of the members belong
to a lease of the table, so they disappear when no coordinator renews it.
"""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cached_property
from itertools import count
from typing import Final, TypeVar

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.client.client import AsyncClient
from quorumlog.client.tables import ClusterTable
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import InvariantViolation, NotLeader, QuorumlogError, UnknownTopic
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import (
    GROUP_TABLE,
    SHARED_GROUP,
    SHARED_GROUPS,
    can_have_table,
    topic_of_table,
)
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId, first_group_of
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.groups.stores.store import GroupStore
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import limits, stored
from quorumlog.server.kafka.groups.migration import ClassicMembers
from quorumlog.server.kafka.groups.names import group_in, is_shared
from quorumlog.server.kafka.groups.patterns import Patterns
from quorumlog.server.kafka.groups.rebalance import (
    Answer,
    Group,
    Identity,
    Joined,
    Member,
    Reply,
    Synced,
)
from quorumlog.server.kafka.groups.seated import JOINS, Heartbeat, SeatedGroup, Told
from quorumlog.server.kafka.groups.seats import Seats
from quorumlog.server.kafka.lookups import reading_within
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata.state import MetadataState

_log = get_logger(__name__)

T = TypeVar("T", Joined, Synced)

ClassicGroup = Group | ClassicMembers
"""What serves the requests of classic members."""

LEASE_MS: Final = 60_000
"""Without a coordinator that renews their lease, the members are forgotten after this time."""

_RENEW_S: Final = 10.0
_CHECK_S: Final = 0.2
_WARNING_INTERVAL_S: Final = 10.0
_NOT_IN_IDS: Final = re.compile(r"[^a-zA-Z0-9._-]")


class _OneTerm(ClusterTable):
    """A port to a table that writes only at this node, and only while ``is_current``.

    An ordinary client would repeat a write at the next leader, where it could replace the later
    commits of its sender.
    """

    def __init__(
        self, port: ClusterTable, store: GroupStore, is_current: Callable[[], bool]
    ) -> None:
        super().__init__(port.owner, port.name)
        self.bind(port._topic_id)
        self._store = store
        self._is_current = is_current

    async def write(self, command: pb.Command, doubt: Doubt | None = None) -> pb.Result:
        if not self._is_current():
            raise _moved()
        [outcome] = await self._store.write([command])
        if isinstance(outcome, QuorumlogError):
            raise outcome
        return outcome


class LedGroup:
    """One consumer group in one term of its table. Change ``group`` only within :meth:`changing`.

    Attributes:
        store: its keys at this node's replica of the table.
        topic_id: that of the topic that has the table.
        table: for the commits of positions. Its writes fail when the term is over.
        users: the number of requests that keep the group in memory.
        size_bytes: what the coordinator has last counted for the group.
    """

    def __init__(
        self,
        store: GroupStore,
        port: ClusterTable,
        new_id: Callable[[str], str],
        metadata: MetadataState,
    ) -> None:
        self.topic_id = port._topic_id
        self.store = store
        self._incarnation = store.incarnation
        self._replica = replica = store.replica
        self._first_token = store.server.first_token
        self.users = self.size_bytes = 0
        self._port = ClusterTable(port.owner, topic_of_table(port.name))
        """For the lease, which belongs to the whole table."""
        self._port.bind(self.topic_id)
        self._new_id = new_id
        self._term = replica.term
        self._now_s = asyncio.get_running_loop().time
        self.group = Group(new_id, limits.INITIAL_DELAY_MS / 1000)
        self._seats = Seats(store, metadata, port.owner.clock)
        """It has the lease of the members, by its number in the rows, or 0. The id of the lease in
        commands is greater by ``_first_token``."""
        self.seated = SeatedGroup(self._seats, self._now_s())
        self._classic = ClassicMembers(self.seated, self._seats, self.group, new_id)
        self._granting = asyncio.Lock()
        self._is_closed = False
        one_term = _OneTerm(port, store, lambda: self.is_current)
        self.table = AsyncTable[bytes](one_term, None)
        self._last_commits: dict[Source, asyncio.Event] = {}
        """For each partition with commits in progress: the end of the last one."""
        stored.load(self.group, store.rows, self._now_s())
        # Keys of members that could not be loaded are deleted by the first change.
        self._stored_version = -1 if self._seats.lease and not self.has_members else 0
        """The ``version`` of the group that the table has."""

    @property
    def is_current(self) -> bool:
        """Whether memory still matches the table: the term goes on, the lease has not ended, and
        the group has neither moved nor been deleted."""
        replica = self._replica
        is_leading = replica.term == replica.log.term == self._term
        has_lease = not self._seats.lease or self._seats.lease in replica.state.leases
        is_here = self.store.incarnation == self._incarnation
        return is_leading and has_lease and is_here and not self._is_closed

    @property
    def has_members(self) -> bool:
        return bool(self.group.members or self.seated.members)

    @contextmanager
    def changing(self) -> Iterator[tuple[ClassicGroup, float]]:
        """Give what serves classic members, and the time, to a block without ``await``. Append the
        changes of the group."""
        if not self.is_current:
            raise _moved()
        try:
            yield self._classic if self.seated.members else self.group, self._now_s()
        except BaseException as error:
            if not isinstance(error, Refusal):
                self.close()  # the table may have refused a change of ``seated``
            raise
        finally:
            if not self._is_closed:
                self._classic.unseat_if_alone(self._now_s())
                if self._stored_version != self.group.version:
                    self._append_changes()

    def _append_changes(self) -> None:
        """Append the changes of the group to its table, without waiting for their commit."""
        writes = stored.writes(self.group, self.store.rows, self._seats.lease)
        try:
            self.store.append(writes, is_atomic=True)
        except BaseException:
            # Memory is now ahead of the table. The next request loads the group again.
            self.close()
            raise
        self._stored_version = self.group.version
        self._seats.forget_if_classic()

    async def ask(self, kind: type[T], request: Callable[[ClassicGroup, Reply, float], None]) -> T:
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
        await self._replica.committed()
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
        await self._grant()

        def request(group: ClassicGroup, reply: Reply, now_s: float) -> None:
            # Native members that come later wait, because the assignor gives them nothing.
            if not self.has_members and self._seats.has_natives():
                raise Refusal(
                    Code.INCONSISTENT_GROUP_PROTOCOL,
                    "the group has members that use quorumlog's client: stop them first, or set "
                    "group.protocol=consumer",
                )
            group.join(member, protocol_type, needs_id, reply, now_s)

        return await self.ask(Joined, request)

    async def heartbeat(self, beat: Heartbeat) -> Told:
        """Serve a member of the new protocol. Returns when the answer is durable."""
        if beat.epoch == JOINS:
            await self._grant()
        with self.changing() as (_, now_s):
            if beat.epoch == JOINS and not self.seated.members:
                self.seated.check_join(beat)
                self._classic.seat_all(now_s)
                self._stored_version = self.group.version
            if beat.epoch == JOINS and not beat.id:
                beat = beat._replace(id=self._new_id(beat.client_id))
            told = self.seated.heartbeat(beat, now_s)
        await self.committed()
        return told

    def check_commit(
        self, who: Identity, generation: int, sources: Collection[Source], *, is_transactional: bool
    ) -> Callable[[AsyncTransaction[bytes]], AsyncTransaction[bytes]]:
        """Raise Refusal unless a member may commit now. Returns a function that gives a transaction
        the conditions under which that still holds."""
        member_key = keys.KAFKA_MEMBER + who.id
        with self.changing() as (_, now_s):
            if self.seated.members:
                member = self.seated.member(Identity(who.id))  # Kafka ignores the instance here
                if member.classic is None:
                    self.seated.check_commit(member, generation, sources)
                else:
                    self._classic.check_commit(member, generation, sources, now_s)
                revision = self._seats.revision_of(member)
                return lambda transaction: transaction.if_revision(member_key, revision)
            check = self.group.check_member if is_transactional else self.group.check_commit
            check(who, generation, now_s)
        value = b"%d" % generation
        return lambda each: each.if_value(keys.KAFKA_GENERATION, value).if_present(member_key)

    def expire(self) -> None:
        """Remove the members whose time is over, and assign what is due."""
        with self.changing() as (_, now_s):
            self.group.expire(now_s)
            self._classic.expire(now_s)
            self.seated.expire(now_s)

    async def _grant(self) -> None:
        async with self._granting:
            if not self._seats.lease:
                grant = pb.Grant(ttl_ms=LEASE_MS)
                command = pb.Command(request_id=self._new_id("").encode(), grant=grant)
                self._seats.lease = (await self._port.write(command)).lease - self._first_token

    async def keep_lease(self) -> None:
        """Renew the lease of the members until this is cancelled."""
        while True:
            if self._seats.lease:
                try:
                    await self._port.write(pb.Command(renew=self._first_token + self._seats.lease))
                except InvariantViolation:
                    raise
                except QuorumlogError:
                    pass  # the end of the lease ends `is_current`
            await asyncio.sleep(_RENEW_S)

    def close(self) -> None:
        """Send the waiting members to the next coordinator. The lease remains for that one."""
        self._is_closed = True
        self.group.refuse_waiting(_moved(), self._now_s())


class Coordinator:
    """The consumer groups that this node has in memory, each with a task that ends its sessions."""

    def __init__(
        self, broker: MetadataBroker, tables: NodeTables, new_client: Callable[[], AsyncClient]
    ) -> None:
        """``new_client`` returns a client with the permissions of a node."""
        self._broker = broker
        self._tables = tables
        self._new_client = new_client
        self._groups: dict[str, LedGroup] = {}
        self._creating: Counter[str] = Counter()
        """The tables of groups that requests at this node are creating."""
        self._numbers = count(1)
        self._size_bytes = 0
        self._warnings = RateLimit(_WARNING_INTERVAL_S)
        self._tasks = Tasks()
        self.patterns = Patterns(broker)

    @property
    def count(self) -> int:
        return len(self._groups)

    @property
    def size_bytes(self) -> int:
        """Of the subscriptions and assignments of all groups."""
        return self._size_bytes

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
            raise self._full(f"{limits.MAX_NODE_BYTES} bytes of subscriptions and assignments")

    def _full(self, limit: str) -> Refusal:
        # Kafka's clients get only a code.
        if self._warnings.allows(asyncio.get_running_loop().time()):
            _log.warning("kafka_groups_full", limit=limit)
        return Refusal(Code.COORDINATOR_NOT_AVAILABLE, f"a node can coordinate at most {limit}")

    def loaded(self, table: str) -> LedGroup | None:
        """Return the group of ``table`` if it is in memory and current."""
        known = self._groups.get(table)
        return known if known is not None and known.is_current else None

    def gets_own_table(self, group: str) -> bool:
        """Whether a new group gets a table of its own, and not a part of the shared one."""
        metadata = self._broker.metadata
        if not can_have_table(group):
            return False
        if GROUP_TABLE + group in self._creating:
            return True
        tables = {topic.name for topic in metadata.topics() if topic.name.startswith(GROUP_TABLE)}
        return len(tables.union(self._creating)) < limits.MAX_OWN_TABLES

    @contextmanager
    def creating(self, table: str) -> Iterator[None]:
        """Count a table before it exists, because many new groups may come at once."""
        self._creating[table] += 1
        try:
            yield
        finally:
            self._creating -= Counter([table])

    async def open_shared_table(self) -> TopicId:
        """Return the id of the shared table, and create that if it is missing."""
        metadata = self._broker.metadata
        if metadata.has_topic(SHARED_GROUPS):
            return metadata.topic_id(SHARED_GROUPS)
        return TopicId(await self.client._groups.port(SHARED_GROUPS).open(is_cached=False))

    async def topic_id_if_stored(self, table: str) -> TopicId | None:
        """Return the id of the topic that has the group of ``table``, or None if this node knows of
        no such group. It works at any node."""
        metadata = self._broker.metadata
        topic = topic_of_table(table)
        if not metadata.has_topic(topic):
            return None
        topic_id = metadata.topic_id(topic)
        if is_shared(table) and self.loaded(table) is None:
            async with reading_within():
                if await self.table(table, topic_id).get(keys.SHARED_ID) is None:
                    return None
        return topic_id

    async def confirmed(self, table: str) -> str:
        """Return the table in which any node can look for the group of ``table``.

        A node that knows neither the group's own table nor the shared one may be behind. It must
        not report that a group in the shared table has no positions.
        """
        if is_shared(table) or self._broker.metadata.has_topic(table):
            return table
        async with reading_within():
            shared = await self.client._groups.find(SHARED_GROUPS)
        return table if shared is None else SHARED_GROUP + group_in(table)

    async def confirm_missing(self, table: str) -> None:
        """Ask the other nodes about a group that this one does not know. It may be cut off.

        Raises:
            NotLeader: the group may be in a table that this node does not know.
            Unavailable: too few nodes respond.
        """
        for topic in dict.fromkeys([topic_of_table(table), SHARED_GROUPS]):
            async with reading_within():
                layout = await self.client._groups.find(topic)
            if layout is not None:
                raise NotLeader(f"this node does not know table {topic!r} yet")

    async def find(self, table: str) -> LedGroup | None:
        """Return the group of a table that this node leads, or None if the group does not exist.

        The group is loaded if necessary. Use it before the next ``await``, or within :meth:`using`,
        because one without members is soon dropped again.

        Raises:
            NotLeader, NotFound, Unavailable, Refusal
        """
        try:
            topic_id = self._broker.metadata.topic_id(topic_of_table(table))
            server = await self._tables.served(topic_of_table(table), topic_id)
        except UnknownTopic:
            await self.confirm_missing(table)
            return None
        replica = server.replica
        await replica.lead()
        store = self._tables.group_store(topic_of_table(table), server, group_in(table))
        if not await _exists(store):
            return None
        known = self.loaded(table)
        if known is not None and known.store.replica is replica:
            return known
        if table not in self._groups and len(self._groups) >= limits.MAX_GROUPS:
            raise self._full(f"{limits.MAX_GROUPS} groups")
        # Only this process leads this table in this term, so no id is given out twice.
        origin = f"{first_group_of(topic_id)}-{replica.term}"

        def new_id(client_id: str) -> str:
            return f"{_NOT_IN_IDS.sub('_', client_id)}-{origin}-{next(self._numbers)}"

        port, metadata = self._port(table, topic_id), self._broker.metadata
        led = self._groups[table] = LedGroup(store, port, new_id, metadata)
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
        if self._tables.table(topic_of_table(table), ANY_TOPIC).replica is not led.store.replica:
            return False
        led.expire()
        size_bytes = led.group.size_bytes + led.seated.size_bytes
        self._size_bytes += size_bytes - led.size_bytes
        led.size_bytes = size_bytes
        return bool(led.users or led.seated.members) or not led.group.is_idle


async def _exists(store: GroupStore) -> bool:
    """Whether the table has the group. The replica leads, and does so again afterwards."""
    if not store.incarnation:
        # Another node may lead by now, and have the group.
        async with reading_within():
            await store.replica.log.confirm()
        await store.replica.lead()
    store.check_is_here()
    return bool(store.incarnation)


def _moved() -> Refusal:
    return Refusal(Code.NOT_COORDINATOR, "this node no longer coordinates the group")
