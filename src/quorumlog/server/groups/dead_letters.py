"""Moves the records that a queue has given up to their dead-letter topic.

When a record is rejected or has had its last attempt, the queue writes a key ``dead/`` with its
partition, its offset and the reason. The leader of the queue's table then:

1. reads the records of some such keys again from their topic,
2. adds headers with their origin and the reason, and
3. commits one transaction that deletes the keys, and has the records as parts for the dead-letter
   topics. The table delivers each part exactly once (``tables/courier.py``).
"""

from collections import Counter
from typing import Final

from quorumlog._shared.tables.commands import write_parts
from quorumlog._shared.tables.replica import TableReplica
from quorumlog._shared.tables.rows import Row
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol import job_headers as headers
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.group_keys import Death, Source
from quorumlog.protocol.names import QUEUE_TABLE, dead_letter_topic
from quorumlog.protocol.pending_jobs import Content
from quorumlog.server.groups.control import POLL_S, control, rows_of
from quorumlog.server.groups.lost_jobs import add_lost, warn_of_deletion
from quorumlog.server.groups.ports import Topics
from quorumlog.server.groups.reading import Rereader, with_headers_for_map

MAX_BACKLOG: Final = 10_000
"""If this number of records waits for the dead-letter topic, the queue delivers no more."""

# The limits of one transaction.
_RECORDS: Final = 1000
_BYTES: Final = 256 * 1024
_MAX_TRANSACTIONS: Final = 20
"""No further transaction begins while this number has undelivered parts."""


class DeadLetters:
    """The task that moves the dead letters of one queue, while its replica leads.

    Attributes:
        is_backed_up: ``MAX_BACKLOG`` records wait, so the queue must deliver no more.
    """

    def __init__(self, table: str, replica: TableReplica, topics: Topics) -> None:
        self.is_backed_up = False
        self._table = table
        self._group = table.removeprefix(QUEUE_TABLE)
        self._replica = replica
        self._topics = topics

    async def run(self) -> None:
        await control(self._table, self._replica, self._step)

    async def _step(self) -> float | None:
        replica = self._replica
        rows = list(rows_of(replica.state, keys.DEAD, MAX_BACKLOG))
        self.is_backed_up = len(rows) == MAX_BACKLOG
        if not rows or len(replica.state.parts) >= _MAX_TRANSACTIONS:
            return POLL_S if rows else None
        letters = _Letters(self._group, self._topics)
        for key, row in rows:
            if len(letters.moved) == _RECORDS or not await letters.add(key, row):
                break
        await replica.lead()
        # The keys may have changed while the records were read. Then the next step begins again.
        if all(replica.state.rows.get(key) == row for key, row in letters.moved.items()):
            for part in letters.parts.values():
                self._topics.resolve(part)
            changes = replica.new_changes()
            changes.begin()
            for moved_key in letters.moved:
                changes.write(moved_key, None)
            for source, count in letters.lost.items():
                add_lost(changes, source, count)
                warn_of_deletion(self._table, source, count)
            write_parts(changes, list(letters.parts.values()))
            replica.append(changes)
        # Only now, after the other records have moved. The caller logs it, and tries again.
        for error in letters.errors.values():
            raise error
        return POLL_S


class _Letters:
    """The contents of one transaction.

    Attributes:
        moved: the keys that it deletes, with the rows that they had when they were read.
        parts: the records that it appends, by dead-letter topic.
        lost: the number of records that were deleted before they could be copied.
        errors: of partitions that cannot be read, are deleted but kept, or whose dead-letter topic
            is missing. Their records wait, and hold up no others.
    """

    def __init__(self, group: str, topics: Topics) -> None:
        self.moved: dict[bytes, Row] = {}
        self.parts: dict[str, pb.Part] = {}
        self.lost: Counter[Source] = Counter()
        self.errors: dict[tuple[Source, str], QuorumlogError] = {}
        self._group = group
        self._topics = topics
        self._reader = Rereader(topics)
        self._size_bytes = 0

    async def add(self, key: str, row: Row) -> bool:
        """Returns False if the transaction has no room for the record of this key."""
        parsed = keys.parse_numbered(key, keys.DEAD)
        death = keys.decode(Death, row.value)
        # A malformed key is only deleted, and so is one whose record no longer exists.
        if parsed is not None and death:
            source, offset = parsed
            if (source, death.topic) in self.errors:
                return True
            topic = dead_letter_topic(death.topic, self._group)
            try:
                name = self._topics.present_name(source)
                if name is None:
                    self.moved[key.encode()] = row
                    return True
                part = self.parts.get(topic)
                if part is None:
                    part = pb.Part(topic=topic)
                    self._topics.resolve(part)  # raises if the dead-letter topic is missing
                content = await self._reader.read(source._replace(topic=name), offset)
            except InvariantViolation:
                raise
            except QuorumlogError as error:
                self.errors[source, death.topic] = error
                return True
            if content is None:
                if self._reader.has_met_loss():
                    self.lost[source] += 1
            else:
                self._size_bytes += len(content.encoded) + len(row.value or b"")
                if self.parts and self._size_bytes > _BYTES:
                    return False
                letter = self.parts.setdefault(topic, part).records.add()
                _fill(letter, content, source, offset, death, self._group)
        self.moved[key.encode()] = row
        return True


async def copies_deleted_event(topics: Topics, topic: str, letter: Content) -> bool:
    """Whether the record of which ``letter`` is the dead letter was deleted from ``topic``."""
    record = pb.Record.FromString(with_headers_for_map(letter.encoded))
    partition = keys.number_of(record.headers.get(headers.ORIGIN_PARTITION))
    offset = keys.number_of(record.headers.get(headers.ORIGIN_OFFSET))
    is_of_topic = record.headers.get(headers.ORIGIN_TOPIC) == topic.encode()
    if not is_of_topic or partition is None or offset is None:
        return False  # a program has appended it
    # A tombstone has no data, and its handler may still have to delete some.
    if not record.key or not record.HasField("value"):
        return False
    return await topics.is_deleted_event(topic, partition, record.key, offset)


def _fill(
    record: pb.Record, content: Content, source: Source, offset: int, death: Death, group: str
) -> None:
    """Make ``record`` the dead letter: the original ``content``, with headers about its end."""
    record.MergeFromString(with_headers_for_map(content.encoded))
    origin = None
    if source.topic == death.topic:  # otherwise it was redriven
        time_ms, version = content.timestamp_ms, content.version
        origin = headers.Origin(source.topic, source.partition, offset, time_ms, version)
    record.headers.update(headers.dead_letter_headers(origin, group, death.attempts, death.reason))
