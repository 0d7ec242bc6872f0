"""Refuses changes of topics that would harm what depends on them (docs/guides/topics.md).

``TopicAdmin`` asks the guard before it alters, trims or deletes a topic, unless the operator has
given ``force``. Only the check that a topic can become a table also applies with ``force``. The
guard protects six things:

- Keyed and compacted topics: more partitions would send most keys to another partition. For
  the same reason, a topic whose keys have moved cannot become compacted.
- Queues: compaction would delete unfinished jobs.
- Event stores: retention, trimming or compaction would cut the beginnings off their streams. No
  setting marks a topic as an event store, so the guard reads some of its records.
- Tables: one that is deleted may have locks, members, or transactions that are not delivered yet.
- Redriven dead letters: they stay in their topic until their group or queue has finished them.
- Consumer groups in the shared table: a new queue with the name of one would hide it in the tools.

These checks run before a command is proposed, and not when it is applied: nodes of all releases
must apply a command alike, and most checks need the records of a partition.

The guard runs on the node that has got the request, and reads partitions from their leaders through
the ``LeaderRelay``. An event store uses partition 0 of its topic, with one key for each *stream* of
events.
"""

from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from quorumlog._base.quoting import command_line
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog.errors import (
    InvalidArgument,
    NotFound,
    OffsetOutOfRange,
    OutcomeUnknown,
    ProtocolError,
    QuorumlogError,
    StorageError,
    Unavailable,
    UnsafeChange,
)
from quorumlog.log.format.batch import Kind, iterate_batches
from quorumlog.log.format.records import decode_records
from quorumlog.log.key_index.reading import decode_versioned, is_of_a_store
from quorumlog.protocol.names import GROUP_TABLE, QUEUE_TABLE, SHARED_GROUPS
from quorumlog.protocol.topic_config import COMPACT, RETENTION_LIMITS, UNSET, TopicConfig
from quorumlog.protocol.topic_id import TopicId
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.roles.reads import ReadStatusBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import Topic
from quorumlog.server.partition.values import Earliest, Latest
from quorumlog.types import Record

if TYPE_CHECKING:
    from quorumlog.server.groups.readers import GroupReaders

HOW_TO_FORCE: Final = "To do it nevertheless, use --force, or force=True in Python"
_READ_BYTES: Final = 128 * 1024
_SAMPLE_READS: Final = 8
"""The search for events makes at most this number of reads at each end of the partition."""
_NEWEST_RECORDS: Final = 100
"""The search among the newest records begins this far before the end."""
_SAMPLE_PARTITIONS: Final = 16
"""The searches for dead letters and moved keys read at most this number of partitions."""
_SAMPLE_RECORDS: Final = 256
"""The search for moved keys looks at this number of records in each partition."""
_PARTIAL_STREAMS: Final = (
    "would delete the first events of its streams, which would then load without them: use "
    "`truncate` or `delete` of the store, and cleanup scavenge"
)


class TopicGuard:
    """The checks before a change of a topic. They raise UnsafeChange if the change would do harm,
    and Unavailable if it cannot be checked now."""

    def __init__(
        self,
        broker: ReadStatusBroker,
        relay: LeaderRelay,
        prepare_deletion: Callable[[str, TopicId], Awaitable[None]],
        has_shared_group: Callable[[str], Awaitable[bool]],
        group_readers: "Callable[[], GroupReaders]",
    ) -> None:
        """``prepare_deletion`` asks the leader of a table whether it can be deleted, and raises
        UnsafeChange if not. Otherwise the leader *seals* the table, which
        then accepts no more writes. A seal cannot be undone. ``has_shared_group`` asks the leader
        of the shared table about the id of a consumer group."""
        self._broker = broker
        self._relay = relay
        self._prepare_deletion = prepare_deletion
        self._has_shared_group = has_shared_group
        self._group_readers = group_readers

    async def check_creation(self, name: str) -> None:
        """Raise InvalidArgument if this is the table of a new queue, and a shared group has its
        name. Clients before release 0.4 cannot see such a group."""
        if not name.startswith(QUEUE_TABLE):
            return
        metadata = self._broker.metadata
        if metadata.has_topic(name) or not metadata.has_topic(SHARED_GROUPS):
            return
        group = name.removeprefix(QUEUE_TABLE)
        if metadata.topic(SHARED_GROUPS).config.table and await self._has_shared_group(group):
            raise InvalidArgument(f"group {group!r} is a consumer group: use another name")

    async def identify(self, name: str, topic_id: TopicId) -> TopicId:
        """Bring this node's metadata up to date, and return the id of the topic. The checks hold
        only for that one, so the command must name it.

        Raises:
            UnknownTopic, TopicRecreated
        """
        # When this node has applied a command without effect, it has all earlier ones too.
        no_change = metadata_pb2.Command(alter_topic=metadata_pb2.AlterTopic(name=name))
        try:
            await apply_command(self._broker, no_change)
        except OutcomeUnknown as error:
            raise Unavailable("the metadata may not be up to date: try again") from error
        self._broker.metadata.partition(name, 0, topic_id)
        return self._broker.metadata.topic_id(name)

    async def check_alteration(
        self, name: str, partitions: int, config: metadata_pb2.TopicConfig, topic_id: TopicId
    ) -> None:
        """Check a new number of ``partitions``, and the settings that are set in ``config``."""
        topic = self._broker.metadata.topic(name)
        before, after = topic.config, topic.config._changed_by(config)
        if before.table:
            return  # the metadata refuses what would harm a table
        if partitions > len(topic.partitions):
            check_growth(topic)
        # A *tiered* topic has a local retention, and so uploads its older records to object
        # storage. One that is not tiered any more may still have records there.
        if after.cleanup != before.cleanup and not after._is_tiered:
            await self._check_reaches_objects(topic, after.cleanup)
        is_newly_compacted = after.cleanup == COMPACT != before.cleanup
        if is_newly_compacted or _lowered_limit(before, after):
            await self.check_redrives(name, topic_id, "these settings could delete")
        await self._check_events(topic, after, topic_id)
        if is_newly_compacted:
            await self._check_no_queue(name)
            await self._check_keys_in_place(topic, max(partitions, len(topic.partitions)), topic_id)

    async def _check_events(self, topic: Topic, after: TopicConfig, topic_id: TopicId) -> None:
        before = topic.config
        harm = _harm_to_events(before, after)
        if harm is None or not before._can_hold_events:
            return
        has_events = await self._has_events(topic, topic_id)
        if has_events:
            raise _harms_events(topic, harm)
        if has_events is None and after.cleanup == COMPACT and len(topic.partitions) == 1:
            raise UnsafeChange(
                f"topic {topic.name!r} is empty, and an open event store may use it, whose streams "
                f"compaction would cut: choose the cleanup when you create a topic. {HOW_TO_FORCE}"
            )

    async def _check_no_queue(self, name: str) -> None:
        """Refuse compaction under a queue. One without a backlog can have one at any time."""
        if not any(it.name.startswith(QUEUE_TABLE) for it in self._broker.metadata.topics()):
            return
        try:
            queues = await self._group_readers().queues_on(name)
        except Unavailable as error:
            raise Unavailable(
                f"topic {name!r} may have a queue, and {error}. {HOW_TO_FORCE}"
            ) from error
        if queues:
            raise UnsafeChange(
                f"topic {name!r} has the queue {queues[0]!r}, and with cleanup compact a later "
                "record of the same key would delete an unfinished job: use a retention limit, or "
                f"delete the queue. {HOW_TO_FORCE}"
            )

    async def _check_keys_in_place(self, topic: Topic, count: int, topic_id: TopicId) -> None:
        """Refuse compaction if no partitioner finds the oldest keys among ``count`` partitions.
        The records decide, because the metadata does not say when partitions were added."""
        if count == 1:
            return
        from quorumlog.log.format.partitioners import PARTITIONERS

        fitting = list(PARTITIONERS.values())
        for partition in range(min(len(topic.partitions), _SAMPLE_PARTITIONS)):
            try:
                records = await self._oldest_records(topic.name, partition, topic_id)
            except OffsetOutOfRange:
                continue  # retention has just deleted these records
            except (StorageError, Unavailable) as error:
                raise Unavailable(
                    f"the keys of {topic.name}/{partition} cannot be read to tell whether "
                    f"compaction would find them: {error}. {HOW_TO_FORCE}"
                ) from error
            for record in islice(records, _SAMPLE_RECORDS):
                if record.key:  # librdkafka sends an empty key to any partition
                    fitting = [it for it in fitting if it(record.key, count) == partition]
            if not fitting:
                raise UnsafeChange(
                    f"topic {topic.name!r} has keys outside the partition that a producer chooses "
                    f"among {count}, as after adding partitions: with cleanup compact, new values "
                    "and tombstones would not replace them. Copy the records to a new topic with "
                    f"cleanup compact. {HOW_TO_FORCE}"
                )

    async def _oldest_records(
        self, name: str, partition: int, topic_id: TopicId
    ) -> Iterator[Record]:
        """Those of one read. They are decoded as the caller takes them."""
        start = await self._relay.find_offset(name, partition, Earliest(), topic_id)
        fetched = await self._relay.fetch(name, partition, start, _READ_BYTES, 0.0, topic_id)
        return (
            record
            for batch in iterate_batches(fetched.data)
            if batch.header.kind is Kind.RECORDS
            for record in decode_records(batch.header, batch.body)
            if record.offset >= start
        )

    async def check_had_no_transactions(self, name: str) -> None:
        """Raise InvalidArgument if the topic has had transactions of Kafka. A key index and a table
        are built from all batches of the log, so they would show aborted records."""
        metadata = self._broker.metadata
        if not metadata.has_topic(name):
            return
        groups = {partition.group for partition in metadata.topic(name).partitions}
        reports = (await self._broker.usage()).values()
        if any(groups.intersection(report.with_transactions) for report in reports):
            raise InvalidArgument(
                f"topic {name!r} has had Kafka transactions, so it cannot get a key index or "
                "become a table: copy its records to a new topic with that setting"
            )

    async def _check_reaches_objects(self, topic: Topic, cleanup: str) -> None:
        """Refuse a ``cleanup`` that would remove nothing, because of what was uploaded earlier."""
        if cleanup != COMPACT:
            return
        groups = [partition.group for partition in topic.partitions]
        reports = (await self._broker.usage()).values()
        if not any(report.uploaded.get(group) for report in reports for group in groups):
            return
        raise UnsafeChange(
            f"topic {topic.name!r} has records in object storage, and cleanup compact removes "
            "nothing from a partition until retention or `topic trim` has deleted them: copy the "
            f"records to a new topic with cleanup compact. {HOW_TO_FORCE}"
        )

    async def check_becomes_table(self, name: str, topic_id: TopicId) -> TopicId:
        """Raise InvalidArgument unless the topic has all records of a table, and no others, as
        after release 0.1 has dropped its settings. Reads the whole topic, and returns its id."""
        from quorumlog._shared.tables.rows import decode_rows

        topic_id = await self.identify(name, topic_id)
        metadata = self._broker.metadata
        if metadata.topic(name).config.table:
            return topic_id
        offset = 0
        end = await self._relay.find_offset(name, 0, Latest(), topic_id)
        try:
            while offset < end:
                fetched = await self._relay.fetch(name, 0, offset, _READ_BYTES, 0.0, topic_id)
                for batch in iterate_batches(fetched.data):
                    # Decoding is the check. A deque of length 0 discards the rows.
                    deque(decode_rows(batch, offset), maxlen=0)
                    await defer(Work.READ)
                offset = fetched.next_offset
        except (OffsetOutOfRange, ProtocolError) as error:
            raise InvalidArgument(
                f"topic {name!r} cannot become a table ({error}): create another topic"
            ) from error
        return topic_id

    async def check_trim(self, name: str, partition: int, offset: int, topic_id: TopicId) -> None:
        """Check the deletion of the records before ``offset``."""
        metadata = self._broker.metadata
        topic = metadata.topic(name)
        if partition == 0 and topic.config._can_hold_events:
            topic_id = topic_id or metadata.topic_id(topic.name)
            start = await self._broker.find_offset(topic.name, 0, Earliest(), topic_id)
            if offset > start.offset and await self._has_events(topic, topic_id):
                raise _harms_events(topic, f"trimming it {_PARTIAL_STREAMS}")
        await self.check_redrives(name, topic_id, "trimming it would delete", {partition: offset})

    async def check_redrives(
        self, name: str, topic_id: TopicId, harm: str, ends: Mapping[int, int] | None = None
    ) -> None:
        """Refuse a change that may delete dead letters which are redriven and not finished. They
        are in no list of dead letters any more, so the operator takes them for safe.

        Args:
            ends: only the records before these offsets, by partition, are deleted. None: all.
        """
        metadata = self._broker.metadata
        topic = metadata.topic(name)
        has_groups = any(it.name.startswith((GROUP_TABLE, QUEUE_TABLE)) for it in metadata.topics())
        if topic.config.table or not has_groups:
            return
        topic_id = topic_id or metadata.topic_id(name)
        try:
            redriven = await self._group_readers().redriven(name, topic.partitions[0].group)
        except Unavailable as error:
            # The outage of one group must not prevent changes of all other topics.
            if not await self._has_dead_letters(
                name, topic_id, ends or range(len(topic.partitions))
            ):
                return
            raise Unavailable(
                f"topic {name!r} may have redriven dead letters that are not finished, and "
                f"{error}. {HOW_TO_FORCE}"
            ) from error
        starts: dict[int, int] = {}
        counts: Counter[str] = Counter()
        for group, partition, offsets in redriven:
            if partition >= len(topic.partitions) or (ends is not None and partition not in ends):
                continue
            if partition not in starts:
                starts[partition] = await self._relay.find_offset(
                    name, partition, Earliest(), topic_id
                )
            start = starts[partition]
            end = offsets[-1].stop if ends is None else ends[partition]
            counts[group] += sum(
                len(range(max(it.start, start), min(it.stop, end))) for it in offsets
            )
        if +counts:
            [(group, count)] = counts.most_common(1)
            describe = command_line("quorumlog group describe {}", group)
            raise UnsafeChange(
                f"topic {name!r} has dead letters that group {group!r} has redriven and not "
                f"finished, and {harm} {count} of them: run the group's consumers until "
                f"`{describe}` shows no lag. {HOW_TO_FORCE}"
            )

    async def _has_dead_letters(
        self, name: str, topic_id: TopicId, partitions: Iterable[int]
    ) -> bool:
        """Whether one of the oldest records of these partitions is a dead letter. True also if
        that cannot be told."""
        from quorumlog.protocol.job_headers import ORIGIN_TOPIC  # only nodes with groups need it

        try:
            for partition in islice(partitions, _SAMPLE_PARTITIONS):
                records = await self._oldest_records(name, partition, topic_id)
                if any(ORIGIN_TOPIC in record.headers for record in records):
                    return True
        except (OffsetOutOfRange, StorageError, Unavailable):
            return True
        return False

    async def delete_table(self, topic: Topic, topic_id: TopicId) -> None:
        """Delete a table if nothing depends on it. Also raises OutcomeUnknown."""
        with self._asking_the_leader(topic):
            await self._prepare_deletion(topic.name, topic_id)
        command = metadata_pb2.DeleteTopic(name=topic.name, first_group=topic.partitions[0].group)
        try:
            with suppress(NotFound):  # the replicas of a sealed table delete it too
                await apply_command(self._broker, metadata_pb2.Command(delete_topic=command))
        except QuorumlogError as error:
            raise OutcomeUnknown(
                f"table {topic.name!r} may be deleted when the metadata accepts changes: {error}"
            ) from error

    async def _has_events(self, topic: Topic, topic_id: TopicId) -> bool | None:
        """Whether an event store has written one of the oldest or the newest records. None: the
        topic has no records.

        The records decide, because stores of all releases use ordinary keyed topics. Raises
        UnsafeChange if the answer depends on records that cannot be read, as in a lost object.
        """
        relay, name = self._relay, topic.name
        with self._asking_the_leader(topic):
            start = await relay.find_offset(name, 0, Earliest(), topic_id)
            end = await relay.find_offset(name, 0, Latest(), topic_id)
            for offset in sorted({start, max(start, end - _NEWEST_RECORDS)}):
                try:
                    if await self._has_events_from(name, topic_id, offset, end):
                        return True
                except OffsetOutOfRange:
                    continue  # retention has just deleted these records
                except StorageError as error:
                    raise UnsafeChange(
                        f"topic {name!r} may hold an event store, whose streams would lose their "
                        f"first events. Its records cannot be read to tell: {error}. {HOW_TO_FORCE}"
                    ) from error
        return None if start == end else False

    async def _has_events_from(self, name: str, topic_id: TopicId, offset: int, end: int) -> bool:
        """Whether a few reads from ``offset`` on find a record of an event store."""
        for _ in range(_SAMPLE_READS):
            if offset >= end:
                break
            fetched = await self._relay.fetch(name, 0, offset, _READ_BYTES, 0.0, topic_id)
            for batch in iterate_batches(fetched.data):
                if batch.header.kind is Kind.RECORDS and any(
                    map(is_of_a_store, decode_versioned(batch.header, batch.body))
                ):
                    return True
            offset = fetched.next_offset
        return False

    @contextmanager
    def _asking_the_leader(self, topic: Topic) -> Iterator[None]:
        """Say why the leader of partition 0 is needed, and do not wait if it cannot have one."""
        needed = f"only the leader of {topic.name}/0 can tell whether this change loses data"
        replicas, group = topic.partitions[0].replicas, topic.partitions[0].group
        alive = len(set(replicas).intersection(self._broker.alive_nodes()))
        has_majority = 2 * alive > len(replicas)
        # Only the leader has an `exact` status.
        leads_here = self._broker.partition_status(group).exact
        if not has_majority and not leads_here:
            raise UnsafeChange(
                f"{needed}, and {alive} of its {len(replicas)} replicas are up: start the others. "
                f"{HOW_TO_FORCE}"
            )
        try:
            yield
        except Unavailable as error:
            raise Unavailable(f"{needed}: {error}. {HOW_TO_FORCE}") from error


def check_growth(topic: Topic) -> None:
    """Raise UnsafeChange if ``topic`` relies on each key staying in its partition."""
    if topic.config.key_index:
        harm = "has a key index: reads by key and event streams would not find their records"
    elif topic.config.cleanup == COMPACT:
        harm = "is compacted: new values and tombstones would not replace the older records"
    else:
        return
    raise UnsafeChange(
        f"most keys move to another partition when partitions are added, and topic {topic.name!r} "
        f"{harm}. Copy the records to a topic with more partitions. {HOW_TO_FORCE}"
    )


def _harm_to_events(before: TopicConfig, after: TopicConfig) -> str | None:
    """Describe what the new settings would do to an event store, or return None if they are
    harmless."""
    if after.cleanup == COMPACT:
        return "cleanup compact would keep only the newest event of each stream: use scavenge"
    if not after.key_index:
        return "it cannot load or append without its key index"
    limit = _lowered_limit(before, after)
    return None if limit is None else f"{limit} {_PARTIAL_STREAMS}"


def _lowered_limit(before: TopicConfig, after: TopicConfig) -> str | None:
    """The name and the new value of a retention limit that is set or lowered, if any."""
    for name in RETENTION_LIMITS:
        old, new = getattr(before, name), getattr(after, name)
        if new != UNSET and (old == UNSET or new < old):
            return f"{name} {new}"
    return None


def _harms_events(topic: Topic, harm: str) -> UnsafeChange:
    return UnsafeChange(f"topic {topic.name!r} holds an event store, and {harm}. {HOW_TO_FORCE}")
