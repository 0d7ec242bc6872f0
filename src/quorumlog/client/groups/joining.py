"""What group consumers and queue consumers do to become members of their group.

A group is a table (``protocol/group_keys.py``). :func:`join` takes three steps:

1. Take a lease. When it ends, the member's keys disappear, and the group's leader reassigns its
   work.
2. Write the member's key, with its topics and its *seat*: the name under which it gets partitions.
3. For each topic that the group does not read yet, store the member's ``start`` as the first
   positions. One member *claims* this work, and the others wait for it.

A *source* is a partition as the table names it. Its number tells a topic from an earlier one with
the same name, and is greater for topics that were created later.

A *layout* has the id and the number of partitions of a topic. The group's leader is the node that
leads its table, and its *assignor* gives the partitions to the members.
"""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from quorumlog._base.quoting import command_line
from quorumlog._base.runtime import checks
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import as_future, gather, start_task
from quorumlog.client.consuming.fetch_calls import FetchCalls
from quorumlog.client.consuming.reader import ReaderServices
from quorumlog.client.consuming.topic_finder import TopicFinder
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.older_members import next_generation
from quorumlog.client.metrics import Recorder
from quorumlog.client.models import TopicInfo
from quorumlog.client.routing.retry import can_retry
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.client.tables import ClusterTable, TableCalls
from quorumlog.coordination import arguments
from quorumlog.coordination.leases import AsyncLease
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.watches import HOLD_S
from quorumlog.errors import (
    AssignmentLost,
    ComparisonFailed,
    InvalidArgument,
    LeaseEnded,
    OffsetOutOfRange,
    QuorumlogError,
    RevisionCompacted,
    Unavailable,
    UnknownTopic,
    UnreviewedLoss,
)
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.commit_notes import CommitNote, encode_note, note_key
from quorumlog.protocol.group_keys import Member, Source
from quorumlog.protocol.group_letters import WAKE
from quorumlog.protocol.names import MAX_GROUP_CHARACTERS, QUEUE_TABLE, check_name
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.protocol.topic_id import TopicId, first_group_of, text_of
from quorumlog.types import Start

if TYPE_CHECKING:
    from quorumlog.client.client_state import ClientStateCalls
    from quorumlog.client.keyed import KeyedCalls

_log = get_logger(__name__)

PARTITIONS_PER_WRITE: Final = 200
"""The partitions in one transaction, which has up to five changes for each of them."""

RETRY_S: Final = 0.2
"""A member waits this long before it repeats a call or joins again."""

_CLOSE_S: Final = 2.0
"""How long a client that closes waits for its members to leave."""
_WAKE_TTL_S: Final = 1.0
_MIN_TTL_MS: Final = 200
_MAX_CLAIMS: Final = 2
"""A member waits for this number of others to store the first positions. If they all fail, it tries
itself, and so learns why."""

_LEASE_SHARE: Final = 1 / 1.1
"""A lease expires up to 10 % late. A member's ``ttl_s`` includes that."""


@dataclass(frozen=True, slots=True)
class GroupServices:
    """What all groups and queues of one client share.

    Attributes:
        create_topic: creates a topic unless it exists.
        members: those that are open, which the client closes.
    """

    tables: TableCalls
    readers: ReaderServices
    fetches: FetchCalls
    create_topic: Callable[[str], Awaitable[object]]
    delete_topic: Callable[[str], Awaitable[object]]
    list_topics: Callable[[], Awaitable[Sequence[TopicInfo]]]
    members: dict[Any, None]
    topic_config: Callable[[str], Awaitable[TopicConfig]]
    keyed_calls: "Callable[[], KeyedCalls]"
    client_state: "Callable[[], ClientStateCalls]"

    async def close(self) -> None:
        """Let all members leave. Those that cannot in time lose their leases later."""
        if closing := [as_future(member.close()) for member in list(self.members)]:
            try:
                await asyncio.wait(closing, timeout=_CLOSE_S)
            finally:
                for task in closing:
                    task.cancel()
                await gather(*closing, return_exceptions=True)

    @property
    def metrics(self) -> Recorder | None:
        return self.readers.nodes.metrics

    def membership_lost(self, group: str, reason: str) -> None:
        _log.warning("group_left", group=group, reason=reason)
        if self.metrics is not None:
            self.metrics.membership_lost(group)

    def port(self, table: str) -> ClusterTable:
        return ClusterTable(self.tables, table)

    async def layout(self, topic: str) -> TopicLayout:
        """As the cluster has it now. Raises UnknownTopic."""
        return await self.readers.leader_calls.identify(topic, self.tables.timeout_s)

    async def find(self, topic: str) -> TopicLayout | None:
        """As :meth:`layout`, but return None if the topic does not exist."""
        try:
            return await self.layout(topic)
        except UnknownTopic:
            return None

    async def offset(self, place: TopicPartition, topic_id: TopicId, start: Start) -> int:
        return await self.fetches.offset(*place, start, text_of(topic_id))

    async def nearest_offset(self, place: TopicPartition, topic_id: TopicId, start: Start) -> int:
        """As :meth:`offset`, but an offset outside of the partition gives its start or its end."""
        try:
            return await self.offset(place, topic_id, start)
        except OffsetOutOfRange as error:
            return min(max(error.offset, error.start), error.end)


def checked_name(what: str, name: object) -> str:
    checked = checks.text(what, name)
    check_name(what, checked, MAX_GROUP_CHARACTERS)
    return checked


def checked_ttl(ttl_s: float) -> float:
    return arguments.ttl_ms(ttl_s, _MIN_TTL_MS) / 1000


def sources_of(topic: str, layout: TopicLayout) -> list[Source]:
    return [Source(topic, first_group_of(layout.id), each) for each in range(layout.partitions)]


def position_key(source: Source) -> str:
    return f"{keys.POSITION}{source}"


async def check_kind(
    services: GroupServices, group: str, own_table: str, other_table: str, other: str
) -> None:
    """Raise InvalidArgument if the name is in use only for the other kind: a group or a queue.

    Both exist if they were created at the same moment. Neither may then lock the other out.
    """
    # Its own table first, because only a majority of the metadata can confirm an absence.
    is_new = await services.find(own_table + group) is None
    if is_new and await services.find(other_table + group) is not None:
        raise InvalidArgument(f"group {group!r} is {other}: use another name")


def can_join_again(error: QuorumlogError) -> bool:
    """Whether ``error`` ends only the present membership."""
    return can_retry(error) or isinstance(error, AssignmentLost | LeaseEnded | RevisionCompacted)


async def join_again(
    services: GroupServices,
    group: str,
    join_once: Callable[[], Awaitable[None]],
    timeout_s: float,
    report: Callable[[Unavailable], None],
) -> None:
    """Try until ``join_once`` returns or fails for good. Call ``report`` every ``timeout_s``."""
    reporting = start_task(_report_outage(services, group, timeout_s, report))
    try:
        while True:
            await asyncio.sleep(RETRY_S)
            try:
                return await join_once()
            except QuorumlogError as error:
                if not can_join_again(error):
                    raise
    finally:
        reporting.cancel()


async def _report_outage(
    services: GroupServices, group: str, timeout_s: float, report: Callable[[Unavailable], None]
) -> None:
    clock = services.readers.nodes.clock
    with clock:
        due_s = clock.time() + timeout_s
        while True:
            await asyncio.sleep(max(due_s - clock.time(), RETRY_S))
            if clock.time() < due_s:
                continue  # this clock pauses while the event loop is blocked
            due_s = clock.time() + timeout_s
            report(
                Unavailable(
                    f"this consumer could not rejoin group {group!r} for {timeout_s:g} s: check "
                    "that the cluster is reachable, or read again to keep waiting"
                )
            )


async def join(
    services: GroupServices,
    table: AsyncTable[bytes],
    layouts: Mapping[str, TopicLayout],
    start: Start,
    ttl_s: float,
    instance: str | None = None,
    rejoin_ms: int = 0,
    finder: TopicFinder | None = None,
) -> tuple[AsyncLease, str, int]:
    """Become a member. Returns its lease, its seat, and the revision at which it has joined.

    Stores ``start`` as the positions in the topics that the group does not read yet. This comes
    after joining, because a topic can be dropped from the group until then.

    Args:
        instance: a name that gives the member the same seat after a restart. None: the seat is the
            id of the lease.
        rejoin_ms: how long the partitions of the seat wait for its next member.
        finder: selects the topics of a subscription by prefix. None for a queue consumer.
    """
    lease = await table.lease(ttl_s * _LEASE_SHARE)
    try:
        seat, revision = await announce(table, lease, layouts, instance, rejoin_ms)
        await store_starts(services, table, lease, layouts, start, finder)
        return lease, seat, revision
    except BaseException:
        lease._abandon()
        raise


async def announce(
    table: AsyncTable[bytes],
    lease: AsyncLease,
    topics: Iterable[str],
    instance: str | None,
    rejoin_ms: int,
) -> tuple[str, int]:
    """Write the key of a member. Returns its seat and the revision."""
    seat = str(lease.id) if instance is None else f"@{instance}"
    client = f"{socket.gethostname()}:{os.getpid()}"
    key, member = f"{keys.MEMBER}{lease.id}", Member(seat, list(topics), client, rejoin_ms)
    if table.name.startswith(QUEUE_TABLE):
        transaction = table.transaction().put(key, keys.encode(member), lease=lease)
        return seat, (await transaction.put(keys.GENERATION, b"").commit()).revision
    value = keys.encode(keys.CheckingMember(*member, checks_ranges=True))
    while True:
        transaction = await next_generation(table)
        with suppress(ComparisonFailed):
            return seat, (await transaction.put(key, value, lease=lease).commit()).revision


async def wake_assignor(table: AsyncTable[bytes], lease: AsyncLease) -> None:
    """Make the group's leader read the topics of the members again.

    It does so only after a key was created or deleted, and a change of topics only replaces one.
    """
    key = f"{keys.CHANGED}{lease.id}"
    await table.put(key, b"", lease=lease)
    await table.delete(key)


async def wake_members(table: AsyncTable[bytes], topic: str) -> None:
    """Make the members that read ``topic`` look for an operator's requests. They watch only their
    seats. Those that join later look by themselves."""
    members = [keys.decode(Member, each.value) for each in await table.list(keys.MEMBER)]
    seats = sorted({each.seat for each in members if each and topic in each.topics})
    for first in range(0, len(seats), PARTITIONS_PER_WRITE):
        transaction = table.transaction()
        for seat in seats[first : first + PARTITIONS_PER_WRITE]:
            transaction.put(f"{keys.SEAT}{seat}/{WAKE}", b"", ttl_s=_WAKE_TTL_S)
        await transaction.commit()


async def store_starts(
    services: GroupServices,
    table: AsyncTable[bytes],
    lease: AsyncLease,
    layouts: Mapping[str, TopicLayout],
    start: Start,
    finder: TopicFinder | None,
) -> None:
    """Store the first positions in the topics that the group does not read yet."""
    later = set() if finder is None else await _later_topics(table, layouts, finder)
    # The position of partition 0 is stored last, so it shows that a topic has all positions.
    first_keys = {
        position_key(_first_source(topic, layout)): (topic, layout)
        for topic, layout in layouts.items()
    }
    stored = await table.get_many(first_keys) if first_keys else {}
    for key, (topic, layout) in first_keys.items():
        if key in stored:
            continue
        first = "earliest" if topic in later else start
        if first != "earliest":
            await _check_no_loss(services, table.name, topic)
        if await _claim_start(table, lease, topic, layout):
            try:
                # This key exists while clients of Kafka's protocol are members of the group.
                if await table.get(keys.KAFKA_MEMBERS) is None:
                    await _store_start(services, table, topic, layout, first)
                else:
                    await _hold_place(services, table, topic, layout, is_later=topic in later)
            except QuorumlogError as error:
                if finder is None or not finder.drops(topic, error):
                    raise
                await table.delete(f"{keys.STARTING}{_first_source(topic, layout)}")


async def _check_no_loss(services: GroupServices, table: str, topic: str) -> None:
    """Raise UnreviewedLoss if the group may have had positions in ``topic`` before a recovery."""
    if (await services.topic_config(table)).loss_guard:
        _, _, group = table.partition(".")
        reset = command_line("quorumlog group reset {} --topic {} --to earliest", group, topic)
        turn_off = command_line("quorumlog topic alter {} --loss-guard off", table)
        raise UnreviewedLoss(
            f"a recovery of {table!r} may have lost the committed offsets in {topic!r}, so this "
            f"consumer's start could skip records: run `{reset}`, or name an offset or a time "
            f"there. Then run `{turn_off}`"
        )


async def _later_topics(
    table: AsyncTable[bytes], layouts: Mapping[str, TopicLayout], finder: TopicFinder
) -> set[str]:
    """Return the topics that were created after the group first subscribed to their prefix.

    They are read from their first record, whatever ``start`` is. The first subscriber stores the
    number of the newest topic that has the prefix.
    """
    later: set[str] = set()
    for prefix in finder.prefixes:
        key = keys.PREFIX + prefix
        numbers = {
            topic: first_group_of(layout.id)
            for topic, layout in layouts.items()
            if topic.startswith(prefix)
        }
        while key not in (stored := await table.get_many([key])):
            with suppress(ComparisonFailed):
                value = b"%d" % max(numbers.values(), default=0)
                await table.transaction().if_absent(key).put(key, value).commit()
        newest = keys.number_of(stored[key].value) or 0
        later.update(topic for topic, number in numbers.items() if number > newest)
    return later


def _first_source(topic: str, layout: TopicLayout) -> Source:
    return Source(topic, first_group_of(layout.id), 0)


async def _claim_start(
    table: AsyncTable[bytes], lease: AsyncLease, topic: str, layout: TopicLayout
) -> bool:
    """Return False when the topic has positions, or True when this member has to store them.

    That takes a read barrier in each partition. So one member does it, while the others wait.
    """
    source = _first_source(topic, layout)
    position = position_key(source)
    claim = f"{keys.STARTING}{source}"
    waited_for: set[int] = set()  # the revisions of the claims of other members
    while position not in (entries := await table.get_many([position, claim])):
        if claim not in entries:
            transaction = table.transaction().if_absent(position).if_absent(claim)
            try:
                await transaction.put(claim, b"", lease=lease).commit()
            except ComparisonFailed:
                continue
            except LeaseEnded:
                pass  # the claim only saves work, and the member will join again
            return True
        revision = entries[claim].revision
        waited_for.add(revision)
        if len(waited_for) > _MAX_CLAIMS or entries[claim].lease == lease.id:
            return True
        try:
            await table.watch(key=claim, start_revision=revision + 1).poll(HOLD_S)
        except RevisionCompacted:
            await asyncio.sleep(RETRY_S)
    return False


async def _hold_place(
    services: GroupServices,
    table: AsyncTable[bytes],
    topic: str,
    layout: TopicLayout,
    *,
    is_later: bool,
) -> None:
    """Store a position that Kafka's running members do not take for a commit.

    The group's leader assigns only topics that have one. The member stores its start when it gets
    the partitions (:mod:`quorumlog.client.groups.missing_positions`).
    """
    source = _first_source(topic, layout)
    offset = await services.offset(TopicPartition(topic, 0), layout.id, "earliest")
    # A topic that is newer than the subscription is read from its first record.
    note = CommitNote(time_ms=0 if is_later else services.tables.clock.wall_ms())
    transaction = table.transaction().if_absent(position_key(source))
    transaction.put(position_key(source), b"%d" % offset).put(note_key(source), encode_note(note))
    with suppress(ComparisonFailed):  # one of them has committed meanwhile
        await transaction.commit()
    await table.delete(f"{keys.STARTING}{source}")


async def _store_start(
    services: GroupServices, table: AsyncTable[bytes], topic: str, layout: TopicLayout, start: Start
) -> None:
    """Store the offset of ``start`` as the position of each partition of ``topic``.

    Once partition 0 has a position, a partition without one counts as added later, and is read from
    its first record. So the position of partition 0 is stored last.
    """
    sources = sources_of(topic, layout)
    found = await services.fetches.list_all(topic, layout, start)
    with suppress(ComparisonFailed):  # a member without the claim has stored its start
        for first in reversed(range(0, len(sources), PARTITIONS_PER_WRITE)):
            transaction = table.transaction().if_absent(position_key(sources[0]))
            for source in sources[first : first + PARTITIONS_PER_WRITE]:
                transaction.put(position_key(source), b"%d" % found[source.partition].offset)
            await transaction.commit()
    await table.delete(f"{keys.STARTING}{sources[0]}")
