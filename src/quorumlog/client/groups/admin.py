"""Describes, changes and deletes a consumer group or a queue: the calls of ``client.group``.

A group is a table (``protocol/group_keys.py``), so these calls read and write its keys. Each member
writes the key ``generation`` when it joins. A change compares that key, so it cannot race with a
new member.

``queue_admin.py`` has the dead letters of queues, and ``letters/`` those of consumer groups.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from itertools import dropwhile
from typing import Final, Literal

from quorumlog._base.quoting import command_line
from quorumlog._base.runtime import checks
from quorumlog._base.runtime.background_loop import BackgroundLoop, Handle
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog._base.runtime.tasks import gather
from quorumlog.client.arguments import checked_offset, checks_arguments, count_of
from quorumlog.client.consuming.consumed import ConsumedBatch
from quorumlog.client.groups.joining import (
    PARTITIONS_PER_WRITE,
    GroupServices,
    position_key,
    sources_of,
)
from quorumlog.client.groups.letters.keeping import (
    keep_group_progress,
    keep_queue_progress,
    take_back_redrives,
)
from quorumlog.client.groups.letters.reading import (
    LetterRange,
    SeenRecords,
    find_ranges,
    letters_in,
)
from quorumlog.client.groups.letters.redriving import Redriver
from quorumlog.client.groups.models import (
    DeadLetter,
    GroupInfo,
    GroupPartition,
    Reset,
    StuckRecord,
    TopicPartition,
)
from quorumlog.client.groups.queue_admin import QueueAdmin
from quorumlog.client.groups.shared import delete_shared, find_shared, list_shared
from quorumlog.client.groups.skipping import request_skip
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.client.routing.leader_calls import PARALLEL_CALLS
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import (
    ComparisonFailed,
    ConfigError,
    InvalidArgument,
    OffsetOutOfRange,
    PermissionDenied,
    StorageError,
    Unavailable,
    UnknownGroup,
    UnsafeChange,
)
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.group_letters import Tally
from quorumlog.protocol.group_progress import PartitionProgress
from quorumlog.protocol.names import (
    GROUP_TABLE,
    QUEUE_TABLE,
    SHARED_GROUP,
    SHARED_GROUPS,
    can_have_table,
    dead_letter_topic,
)
from quorumlog.protocol.stuck_records import Stuck
from quorumlog.protocol.table_limits import ALL_TRANSACTIONS
from quorumlog.protocol.topic_id import text_of
from quorumlog.types import Start

Kind = Literal["consumer", "queue"]

TABLES: Final[dict[Kind, str]] = {"consumer": GROUP_TABLE, "queue": QUEUE_TABLE}
_BUCKET_S: Final = 1.0
"""The exact age of a record in object storage is worth a wait of this time."""
_CHANGES_PER_WRITE: Final = 3 * PARTITIONS_PER_WRITE
_DROP_ATTEMPTS: Final = 10
"""Each member that joins makes an attempt fail, whichever topics it reads."""


@dataclass(slots=True)
class _BucketPatience:
    """Whether a description has stopped waiting for object storage.

    It waits for a silent bucket once, and not once for each of its partitions.
    """

    is_over: bool = False


def _place_of_letter(
    count: int | None, partition: int | None, offset: int | None
) -> tuple[int, int] | None:
    if partition is None and offset is None:
        return None
    if partition is None or offset is None or count is not None:
        raise InvalidArgument(
            "to choose one dead letter, give both the partition and the offset of its record, and "
            "no count"
        )
    return count_of(partition, "partition"), checked_offset(offset)


async def list_groups(services: GroupServices) -> dict[str, Kind]:
    tables = [each.name for each in await services.list_topics() if each.config.table]
    return await all_groups(services, tables)


async def all_groups(services: GroupServices, tables: Sequence[str]) -> dict[str, Kind]:
    """As :func:`groups_among`, and with the groups in the shared table if that is among them."""
    shared = await list_shared(services) if SHARED_GROUPS in tables else []
    found: dict[str, Kind] = dict.fromkeys(shared, "consumer")
    return dict(sorted((found | groups_among(tables)).items()))


def groups_among(tables: Sequence[str]) -> dict[str, Kind]:
    """Return the kinds of the groups that have one of these tables, sorted by their names. A name
    with both tables gets the first kind, which is the one that :class:`AsyncGroup` describes."""
    found = {
        name.removeprefix(prefix): kind
        for kind, prefix in reversed(TABLES.items())
        for name in tables
        if name.startswith(prefix)
    }
    return dict(sorted(found.items()))


@checks_arguments
class AsyncGroup:
    """Describes, resets or deletes a consumer group or a queue. ``AsyncClient.group`` returns it.

    To read as a member, use ``client.consumer(group=...)``. The calls raise ``UnknownGroup`` if the
    group does not exist.
    """

    def __init__(self, services: GroupServices, name: str) -> None:
        """Use ``client.group``."""
        self.name = name
        self._services = services

    async def _table(self) -> tuple[Kind, AsyncTable[bytes]]:
        if can_have_table(self.name):
            for kind, prefix in TABLES.items():
                if await self._services.find(prefix + self.name) is not None:
                    return kind, AsyncTable(self._services.port(prefix + self.name), None)
        shared = await find_shared(self._services, self.name)
        if shared is None:
            raise self._services.tables.nodes.advised(UnknownGroup(self.name))
        return "consumer", shared

    async def describe(self) -> GroupInfo:
        """Return the members, and the position and the lag in each partition."""
        kind, table = await self._table()
        stored = await StoredGroup.read(table)
        partitions: list[GroupPartition] = []
        dead_letters = {}
        bucket = _BucketPatience()
        for topic in stored.settings:
            await self._queue(table, topic).name_stuck_letter(stored)
        for topic in sorted({source.topic for source in stored.positions}):
            layout = await self._services.find(topic)
            sources = [] if layout is None else sources_of(topic, layout)
            if layout is None or sources[0] not in stored.positions:
                continue  # the topic was deleted
            if (end := stored.redriven.get(sources[0])) is not None:
                del sources[1:]  # dead letters are only in partition 0
            for first in range(0, len(sources), PARALLEL_CALLS):
                some = sources[first : first + PARALLEL_CALLS]
                partitions += await gather(
                    *(self._describe(stored, layout, source, end, bucket) for source in some)
                )
            if kind == "queue" and end is None:
                dead_letters[topic] = await self._queue(table, topic).count_letters()
            elif stored.has_letter_topic:
                dead_letters[topic] = await self._count_tallies(stored.tallies.get(topic, {}))
        return GroupInfo(self.name, kind, tuple(stored.members), tuple(partitions), dead_letters)

    async def _describe(
        self,
        stored: StoredGroup,
        layout: TopicLayout,
        source: Source,
        end: int | None,
        bucket: _BucketPatience,
    ) -> GroupPartition:
        """Describe one partition. ``end`` is set for dead letters, where the redrive ends."""
        place = TopicPartition(source.topic, source.partition)
        services = self._services
        position = stored.positions.get(source, 0)
        progress = stored.progress.get(source) or PartitionProgress(position, position)
        offsets, unread = await services.fetches.unread(*place, progress.position, layout.id)
        start = offsets.start
        was_added = stored.was_added(source)
        position = stored.positions.get(source, 0 if was_added else start)
        progress = replace(progress, end=end, is_committed=progress.is_committed or was_added)
        lag = progress.lag(start, unread.records)
        lag_s = 0.0
        if lag:
            with suppress(OffsetOutOfRange):
                oldest = max(progress.oldest, start) if progress.pending else unread.first_offset
                appended_ms = await self._append_time_ms(source, layout, oldest, bucket)
                if appended_ms is not None:
                    lag_s = max(services.tables.clock.wall_ms() - appended_ms, 0) / 1000
        if progress.redriven is not None:
            lag_s = max(lag_s, await self._age_of_letter_s(*progress.redriven, bucket))
        member = stored.member_of(source)
        waiting = progress.pending - progress.delivered
        is_blocked = progress.is_blocked and lag > progress.pending
        return GroupPartition(
            *place,
            position,
            offsets.end if end is None else end,
            lag,
            lag_s,
            member,
            progress.delivered,
            waiting,
            is_blocked=is_blocked,
            deleted=progress.deleted(unread.deleted, start),
            stuck=tuple(map(self._stuck_record, stored.stuck.get(source, ()))),
        )

    def _stuck_record(self, stuck: Stuck) -> StuckRecord:
        waited_s = max(self._services.tables.clock.wall_ms() - stuck.since_ms, 0) / 1000
        return StuckRecord(stuck.offset, stuck.attempts, waited_s, stuck.reason, stuck.is_redriven)

    async def _age_of_letter_s(self, dead: Source, offset: int, bucket: _BucketPatience) -> float:
        # A description needs no access to the dead-letter topic.
        with suppress(PermissionDenied, Unavailable, OffsetOutOfRange):
            layout = await self._services.find(dead.topic)
            if layout is not None and dead in sources_of(dead.topic, layout):
                appended_ms = await self._append_time_ms(dead, layout, offset, bucket)
                if appended_ms is not None:
                    return max(self._services.tables.clock.wall_ms() - appended_ms, 0) / 1000
        return 0.0

    async def _append_time_ms(
        self, source: Source, layout: TopicLayout, offset: int, bucket: _BucketPatience
    ) -> int | None:
        """The time of the first record from ``offset`` on, or None if there is none. If the record
        is in a bucket that fails, a later time, which the leader knows by itself."""
        list_offsets = self._services.fetches.list_offsets
        place = await list_offsets(source.topic, source.partition, offset, layout.id)
        if not place.HasField("appended_by_ms"):
            batches = await self._fetch(source, layout, offset, 1)
            return batches[0].timestamp_ms if batches else None
        if not bucket.is_over:
            try:
                async with asyncio.timeout(_BUCKET_S):
                    batches = await self._fetch(source, layout, offset, 1)
                return batches[0].timestamp_ms if batches else None
            except TimeoutError:
                bucket.is_over = True
            except (StorageError, ConfigError, Unavailable):
                pass  # the status of the cluster reports these
        return place.appended_by_ms

    async def _fetch(
        self, source: Source, layout: TopicLayout, offset: int, max_bytes: int
    ) -> list[ConsumedBatch]:
        fetch = self._services.fetches.fetch
        return await fetch(source.topic, source.partition, offset, max_bytes, 0, text_of(layout.id))

    async def reset(
        self,
        topic: str,
        to: Start,
        *,
        partitions: Sequence[int] | None = None,
        dry_run: bool = False,
    ) -> list[Reset]:
        """Move the positions in a topic. A queue also forgets its unfinished records there.

        Args:
            to: ``earliest``, ``latest``, an offset or a time. A partition that does not have the
                offset continues at its start or its end, whichever is nearer.
            partitions: None: all.
            dry_run: only return what would change.

        Raises:
            UnsafeChange: the group has members.
            UnknownTopic, PartitionOutOfRange.
        """
        kind, table = await self._table()
        layout = await self._services.layout(topic)
        for partition in partitions or ():
            if not 0 <= partition < layout.partitions:
                layout = await self._services.readers.routes.layout_with(topic, partition)
        sources = sources_of(topic, layout)
        wanted = sources if partitions is None else [sources[at] for at in sorted(set(partitions))]
        stored = await StoredGroup.read(table)
        resets = []
        changes: dict[str, bytes | None] = {}
        for source in wanted:
            place = TopicPartition(topic, source.partition)
            after = await self._services.nearest_offset(place, layout.id, to)
            resets.append(Reset(source.partition, stored.positions.get(source), after))
            changes[position_key(source)] = b"%d" % after
        if resets and sources[0] not in stored.positions:
            # Otherwise the first member would store its own start, or take the other partitions for
            # added ones. Kafka clients apply their own `auto.offset.reset` to those.
            for source in sources[:1] if stored.has_kafka_commits else reversed(sources):
                if position_key(source) not in changes and source not in stored.positions:
                    place = TopicPartition(topic, source.partition)
                    first = await self._services.offset(place, layout.id, "earliest")
                    changes[position_key(source)] = b"%d" % first
        # After the positions: if this call fails in between, no record is skipped by accident.
        changes |= {key: None for source in wanted for key in stored.unfinished_keys(source)}
        if not dry_run:
            self._check_empty(stored)
            if not await self._write(table, stored.generation, list(changes.items()), kind):
                raise UnsafeChange(
                    f"a member has joined group {self.name!r} during the reset: stop it, and reset "
                    "the group again"
                )
        return resets

    async def drop_topic(self, topic: str) -> None:
        """Make the group forget a topic that it no longer reads: its positions and its lag there.
        A queue also forgets its unfinished records. The topic and its dead letters remain, and
        redriven records that are not finished become dead letters again.

        A member that reads the topic later begins at its ``start``.

        Raises:
            UnsafeChange: a member reads the topic. Members of other topics can continue.
            InvalidArgument: the group does not have the topic.
        """
        kind, table = await self._table()
        topics = {topic, dead_letter_topic(topic, self.name)} if kind == "queue" else {topic}
        for attempt in range(_DROP_ATTEMPTS):
            stored = await StoredGroup.read(table)
            self._check_unread(stored, topic)
            self._check_no_transaction(stored)
            deletions = [(key, None) for key in stored.keys_of(topics)]
            # In a later attempt, the earlier ones may have deleted all keys.
            if not deletions and attempt == 0:
                command = command_line("quorumlog group describe {}", self.name)
                raise InvalidArgument(
                    f"group {self.name!r} does not have topic {topic!r}: see its topics with "
                    f"`{command}`"
                )
            if kind == "queue":
                await keep_queue_progress(self._services, stored, self.name, [topic])
            elif stored.redrive_keys:
                await take_back_redrives(table, self.name, topic)
            if await self._write(table, stored.generation, deletions, kind):
                return
        raise UnsafeChange(
            f"members keep joining group {self.name!r}: drop topic {topic!r} again when they have"
            " started"
        )

    def _check_unread(self, stored: StoredGroup, topic: str) -> None:
        for member in stored.members:
            if topic in member.topics:
                raise UnsafeChange(
                    f"members of group {self.name!r} read topic {topic!r}, for example "
                    f"{member.client}: stop them first"
                )
        for each in stored.settings:
            if topic == dead_letter_topic(each, self.name) and topic not in stored.settings:
                raise InvalidArgument(
                    f"queue {self.name!r} reads topic {topic!r} for the dead letters of {each!r}: "
                    f"drop {each!r} instead"
                )

    async def _write(
        self,
        table: AsyncTable[bytes],
        generation: int,
        changes: Sequence[tuple[str, bytes | None]],
        kind: Kind,
    ) -> bool:
        """Put the values of ``changes``, and delete the keys that have None.

        Returns False if a member has joined since ``generation``. Then some changes may be made.
        """
        for first in range(0, len(changes), _CHANGES_PER_WRITE):
            transaction = table.transaction().if_revision(keys.GENERATION, generation)
            for key, value in changes[first : first + _CHANGES_PER_WRITE]:
                if value is None:
                    transaction.delete(key)
                else:
                    transaction.put(key, value)
            if kind == "queue":
                transaction.put(keys.RESET, b"")
            try:
                await transaction.commit()
            except ComparisonFailed:
                return False
        return True

    def _check_empty(self, stored: StoredGroup) -> None:
        if stored.members:
            raise UnsafeChange(
                f"group {self.name!r} has members, for example {stored.members[0].client}: stop "
                "them first"
            )
        self._check_no_transaction(stored)

    def _check_no_transaction(self, stored: StoredGroup) -> None:
        if stored.has_pending_offsets:
            raise UnsafeChange(
                f"group {self.name!r} has offsets of an open transaction: try again when that has "
                "ended"
            )

    async def delete(self) -> None:
        """Delete the group with its positions. Dead-letter topics remain. A later group with this
        name has the dead letters that were neither finished after a redrive nor discarded.

        Raises:
            UnsafeChange: the group has members, or outputs that have not reached their topics.
        """
        kind, table = await self._table()
        stored = await StoredGroup.read(table)
        self._check_empty(stored)
        if table.name.startswith(SHARED_GROUP):
            await delete_shared(self._services, table.name)
            return
        result = await table._port.write(pb.Command(await_parts=ALL_TRANSACTIONS))
        if stored.deaths or result.has_pending_parts:
            raise UnsafeChange(
                f"group {self.name!r} has outputs or dead letters that have not reached their "
                "topics: check that those exist and have leaders, purge the deleted topics that "
                "the group has read, and try again"
            )
        if kind == "queue":
            await keep_queue_progress(self._services, stored, self.name, stored.settings)
        elif stored.tallies:
            await keep_group_progress(self._services, table, self.name)
        await self._services.delete_topic(table.name)

    # -- dead letters --------------------------------------------------------------------------

    def _queue(self, table: AsyncTable[bytes], topic: str) -> QueueAdmin:
        return QueueAdmin(self._services, table, self.name, topic)

    async def _count_tallies(self, tallies: Mapping[Source, Tally]) -> int:
        count = 0
        for dead, tally in tallies.items():
            if not tally.letters:
                continue
            start = 0
            # A description needs no access to the dead-letter topic.
            with suppress(PermissionDenied, Unavailable):
                layout = await self._services.find(dead.topic)
                if layout is None or dead not in sources_of(dead.topic, layout):
                    continue
                place = TopicPartition(dead.topic, dead.partition)
                start = await self._services.offset(place, layout.id, "earliest")
            count += tally.remaining(start)
        return count

    async def _table_with_letters(self, topic: str) -> tuple[Kind, AsyncTable[bytes]]:
        kind, table = await self._table()
        if kind == "queue":
            if await table.get(f"{keys.SETTINGS}{topic}") is None:
                raise InvalidArgument(f"queue {self.name!r} does not read topic {topic!r}")
        elif not await table.list(keys.LETTER_TOPIC, limit=1):
            raise InvalidArgument(
                f"group {self.name!r} is not a queue, and no member has named a dead-letter topic: "
                "run `work` with `dead_letter_topic`, in release 0.7 or later"
            )
        elif not await table.list(f"{keys.POSITION}{topic}/", limit=1):
            raise InvalidArgument(f"group {self.name!r} does not read topic {topic!r}")
        return kind, table

    @complete_read
    async def dead_letters(self, topic: str, start: int = 0) -> AsyncGenerator[DeadLetter, None]:
        """Return the records of ``topic`` that the group has given up and that were not redriven,
        oldest first. Several dead-letter topics or partitions follow each other.

        Args:
            start: omit those before this offset, in each partition of a dead-letter topic.
        """
        async with aclosing(self._letters(topic, start)) as letters:
            async for _, letter in letters:
                yield letter

    async def _letters(
        self, topic: str, start: int, first: str | None = None
    ) -> AsyncGenerator[tuple[Source | None, DeadLetter], None]:
        """The dead letters, for a consumer group with their partitions. With ``first``, they begin
        in that partition, and ``start`` applies only to it."""
        services = self._services
        kind, table = await self._table_with_letters(topic)
        if kind == "queue":
            async with aclosing(self._queue(table, topic).letters(start)) as letters:
                async for letter in letters:
                    yield None, letter
            return
        seen = SeenRecords()
        for found in await self._letter_ranges(table, topic, start, first):
            async with aclosing(letters_in(services, found, self.name, topic)) as letters:
                async for letter in letters:
                    if letter.record not in seen:
                        seen.add(letter.record)
                        yield found.dead, letter

    async def _letter_ranges(
        self, table: AsyncTable[bytes], topic: str, start: int, first: str | None
    ) -> list[LetterRange]:
        ranges = await find_ranges(self._services, table, topic)
        wanted = []
        for found in dropwhile(lambda each: first not in (None, str(each.dead)), ranges):
            lowest = start if first in (None, str(found.dead)) else 0
            if offsets := range(max(found.offsets.start, lowest), found.offsets.stop):
                wanted.append(found._replace(offsets=offsets))
        return wanted

    async def _letter_topic(self, topic: str, start: int, first: str | None) -> str | None:
        """The topic in which :meth:`_letters` begins, or None if it has nothing to read."""
        kind, table = await self._table()
        if kind == "queue":
            return dead_letter_topic(topic, self.name)
        ranges = await self._letter_ranges(table, topic, start, first)
        return ranges[0].dead.topic if ranges else None

    async def redrive(
        self,
        topic: str,
        count: int | None = None,
        *,
        partition: int | None = None,
        offset: int | None = None,
    ) -> int:
        """Deliver the dead letters of ``topic`` again, only to this group. Returns their number.

        In a consumer group, only ``work`` gets them. Deleted events count, but are not delivered.

        Redriven records count as lag until they are finished. A member with ``follow=False``
        finishes those of its partitions before ``work`` returns.

        Args:
            count: only this number of the first ones that :meth:`dead_letters` returns. None: all.
            partition, offset: only the dead letter of the record that is there in ``topic``.
        """
        return await self._take_letters(topic, count, partition, offset, discards=False)

    async def discard_dead_letters(
        self,
        topic: str,
        count: int | None = None,
        *,
        partition: int | None = None,
        offset: int | None = None,
    ) -> int:
        """Make dead letters of ``topic`` no longer count, so that no redrive delivers them. Returns
        their number. They stay in their topic. The arguments are those of :meth:`redrive`."""
        return await self._take_letters(topic, count, partition, offset, discards=True)

    async def skip(self, topic: str, partition: int, offset: int) -> bool:
        """Give up one unfinished record, as if its handler had raised ``Reject``. Members can run.

        It becomes a dead letter. In a consumer group without a ``dead_letter_topic``, it only
        counts as finished.

        Returns False if the record is not finished within 5 s. In a consumer group, it is then
        skipped when its running handler has failed, or when a member runs ``work``.

        Raises:
            InvalidArgument: the record does not exist, or is finished.
        """
        partition, offset = count_of(partition, "partition"), checked_offset(offset)
        kind, table = await self._table()
        layout = await self._services.layout(topic)
        if partition >= layout.partitions:
            layout = await self._services.readers.routes.layout_with(topic, partition)
        source = sources_of(topic, layout)[partition]
        if kind == "queue":
            await self._table_with_letters(topic)
            await self._queue(table, topic).skip(layout.id, partition, offset)
            return True
        return await request_skip(self._services, table, self.name, source, layout.id, offset)

    async def accept_loss(self, topic: str) -> int:
        """Make a queue forget its jobs in ``topic`` that were deleted before they were finished,
        and return their number. That ends the problem ``GroupOutOfRange``. Consumers can run.

        Raises:
            InvalidArgument: this is a consumer group, which needs a :meth:`reset` instead.
        """
        info = await self.describe()
        partitions = [each for each in info.partitions if each.topic == topic]
        if info.kind != "queue":
            raise InvalidArgument(f"group {self.name!r} is not a queue: reset it instead")
        if not partitions:
            raise InvalidArgument(f"queue {self.name!r} does not read topic {topic!r}")
        _, table = await self._table()
        layout = await self._services.layout(topic)
        for each in partitions:
            if each.deleted:
                await self._queue(table, topic).accept_loss(layout.id, each.partition)
        return sum(each.deleted for each in partitions)

    async def _take_letters(
        self,
        topic: str,
        count: int | None,
        partition: int | None,
        offset: int | None,
        *,
        discards: bool,
    ) -> int:
        if count is not None:
            count = checks.number("count", count)
        place = _place_of_letter(count, partition, offset)
        kind, table = await self._table_with_letters(topic)
        if kind == "consumer":
            redriver = Redriver(self._services, table, self.name, topic, discards=discards)
            return await (redriver.run(count) if place is None else redriver.take_one(*place))
        queue = self._queue(table, topic)
        if place is None:
            return await queue.take(count, discards=discards)
        return await queue.take_one(*place, discards=discards)


class Group(Handle):
    """Describes, resets or deletes a consumer group or a queue. ``Client.group`` returns it.

    To read as a member, use ``client.consumer(group=...)``. The calls raise ``UnknownGroup`` if the
    group does not exist.
    """

    def __init__(self, group: AsyncGroup, background: BackgroundLoop) -> None:
        """Use ``client.group``."""
        self.name = group.name
        self._group = group
        self._background = background

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def describe(self) -> GroupInfo:
        """Return the members, and the position and the lag in each partition."""
        return self._background.run(self._group.describe())

    def reset(
        self,
        topic: str,
        to: Start,
        *,
        partitions: Sequence[int] | None = None,
        dry_run: bool = False,
    ) -> list[Reset]:
        """Move the positions in a topic. A queue also forgets its unfinished records there.

        Args:
            to: ``earliest``, ``latest``, an offset or a time. A partition that does not have the
                offset continues at its start or its end, whichever is nearer.
            partitions: None: all.
            dry_run: only return what would change.

        Raises:
            UnsafeChange: the group has members.
            UnknownTopic, PartitionOutOfRange.
        """
        return self._background.run(
            self._group.reset(topic, to, partitions=partitions, dry_run=dry_run)
        )

    def drop_topic(self, topic: str) -> None:
        """Make the group forget a topic that it no longer reads: its positions and its lag there.
        A queue also forgets its unfinished records. The topic and its dead letters remain, and
        redriven records that are not finished become dead letters again.

        A member that reads the topic later begins at its ``start``.

        Raises:
            UnsafeChange: a member reads the topic. Members of other topics can continue.
            InvalidArgument: the group does not have the topic.
        """
        self._background.run(self._group.drop_topic(topic))

    def delete(self) -> None:
        """Delete the group with its positions. Dead-letter topics remain. A later group with this
        name has the dead letters that were neither finished after a redrive nor discarded.

        Raises:
            UnsafeChange: the group has members, or outputs that have not reached their topics.
        """
        self._background.run(self._group.delete())

    def dead_letters(self, topic: str, start: int = 0) -> Iterator[DeadLetter]:
        """Return the records of ``topic`` that the group has given up and that were not redriven,
        oldest first. Several dead-letter topics or partitions follow each other.

        Args:
            start: omit those before this offset, in each partition of a dead-letter topic.
        """
        return self._background.iterate(self._group.dead_letters(topic, start))

    def redrive(
        self,
        topic: str,
        count: int | None = None,
        *,
        partition: int | None = None,
        offset: int | None = None,
    ) -> int:
        """Deliver the dead letters of ``topic`` again, only to this group. Returns their number.

        In a consumer group, only ``work`` gets them. Deleted events count, but are not delivered.

        Redriven records count as lag until they are finished. A member with ``follow=False``
        finishes those of its partitions before ``work`` returns.

        Args:
            count: only this number of the first ones that :meth:`dead_letters` returns. None: all.
            partition, offset: only the dead letter of the record that is there in ``topic``.
        """
        return self._background.run(
            self._group.redrive(topic, count, partition=partition, offset=offset)
        )

    def discard_dead_letters(
        self,
        topic: str,
        count: int | None = None,
        *,
        partition: int | None = None,
        offset: int | None = None,
    ) -> int:
        """Make dead letters of ``topic`` no longer count, so that no redrive delivers them. Returns
        their number. They stay in their topic. The arguments are those of :meth:`redrive`.
        """
        return self._background.run(
            self._group.discard_dead_letters(topic, count, partition=partition, offset=offset)
        )

    def skip(self, topic: str, partition: int, offset: int) -> bool:
        """Give up one unfinished record, as if its handler had raised ``Reject``. Members can run.

        It becomes a dead letter. In a consumer group without a ``dead_letter_topic``, it only
        counts as finished.

        Returns False if the record is not finished within 5 s. In a consumer group, it is then
        skipped when its running handler has failed, or when a member runs ``work``.

        Raises:
            InvalidArgument: the record does not exist, or is finished.
        """
        return self._background.run(self._group.skip(topic, partition, offset))

    def accept_loss(self, topic: str) -> int:
        """Make a queue forget its jobs in ``topic`` that were deleted before they were finished,
        and return their number. That ends the problem ``GroupOutOfRange``. Consumers can run.

        Raises:
            InvalidArgument: this is a consumer group, which needs a :meth:`reset` instead.
        """
        return self._background.run(self._group.accept_loss(topic))
