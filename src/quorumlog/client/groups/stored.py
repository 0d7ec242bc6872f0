"""Reads the whole table of a consumer group or a queue, for the calls of ``groups/admin.py``.

A group keeps its members, positions and assignments as keys of a table
(``protocol/group_keys.py``). A ``Source`` is a partition as these keys name it.

A member has a lease, whose id is its *token*. Partitions are assigned to its *seat*: the name of a
static member after ``@``, or else the token. A queue stores the states of its unfinished records in
*chunks* of consecutive offsets, one key for each. A partition of a queue is *blocked* while the
queue is at a limit.
"""

import zlib
from collections import Counter
from collections.abc import Container, Iterator
from functools import cached_property
from typing import Final, Self

from quorumlog.client.groups.models import GroupMember
from quorumlog.coordination.models import Entry
from quorumlog.coordination.table import AsyncTable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.commit_notes import marks_placeholder, note_key
from quorumlog.protocol.group_keys import Member, Owner, Source
from quorumlog.protocol.group_letters import (
    Tally,
    origin_in,
    parse_tally_key,
    redrive_in,
    tally_in,
)
from quorumlog.protocol.group_progress import PartitionProgress
from quorumlog.protocol.kafka_assignments import CONSUMER, holder_in, owners_in
from quorumlog.protocol.pending_jobs import ATTEMPTS, CHUNK, HOLDER, PLACE, states_in
from quorumlog.protocol.queue_notes import Failure, picked_in
from quorumlog.protocol.stuck_records import Stuck, skip_key, stuck_in

_PAGE_KEYS: Final = 1000
"""A page takes some milliseconds. The JSON API does this work in the event loop of a node."""
_MAX_NUMBER_BYTES: Final = 20
"""No number has more digits. Other values can be large, and need not be parsed as one."""
_NO_OFFSET: Final = 1 << 63
"""Greater than all offsets, as the first value of a minimum."""


class StoredGroup:
    """The keys of a group's table, sorted by their meaning.

    A queue can have millions of unfinished records, so they are only counted. The keys of a large
    table are from different moments. ``generation`` is read before the members.

    Attributes:
        redriven: the offset up to which a queue delivers its dead letters again.
        tallies: the dead letters of a consumer group, by origin topic and dead-letter partition.
        redriven_counts: its redriven records that are not finished.
        stuck: the records that hold up the owner of each partition.
        owners: the id of the member whose seat has each partition. Classic groups have no seats.
        generation: the revision of the key that each member writes when it joins.
        deaths: the number of keys for records that are becoming dead letters.
        has_pending_offsets: an open transaction of Kafka has offsets for the group.
    """

    def __init__(self) -> None:
        self.members: list[GroupMember] = []
        self.positions: dict[Source, int] = {}
        self.redriven: dict[Source, int] = {}
        self.tallies: dict[str, dict[Source, Tally]] = {}
        self.redriven_counts: Counter[Source] = Counter()
        self.has_letter_topic = False
        self.redrive_keys: list[str] = []
        self.stuck: dict[Source, list[Stuck]] = {}
        self.owners: dict[Source, int] = {}
        self.progress: dict[Source, PartitionProgress] = {}
        self.settings: set[str] = set()
        """The topics for which a queue has settings."""
        self.generation = self.deaths = 0
        self.has_pending_offsets = False
        self._kafka_members = b""
        self._has_kafka_consumers = False
        self._tokens: set[int] = set()
        self._kafka_seats: dict[str, int] = {}
        """The id of the Kafka client at each seat, unless it is away."""
        self._chunks: dict[Source, list[int]] = {}
        self._failures: dict[Source, Failure] = {}
        self._queue_notes: dict[Source, list[str]] = {}
        self._finished_keys: list[str] = []
        self._ahead_keys: dict[Source, list[str]] = {}
        self._skips: set[Source | None] = set()
        self._notes: list[Source] = []
        """The partitions with a note of a commit of Kafka's protocol."""
        self._placeholders: dict[Source, int] = {}
        """The revisions of the notes which say that their position is no commit."""
        self._moved: set[Source] = set()
        """Partition 0 of each topic in which a position has moved."""

    @classmethod
    async def read(cls, table: AsyncTable[bytes]) -> Self:
        stored, after = cls(), ""
        while True:
            page = await table.list(after=after, limit=_PAGE_KEYS)
            for entry in page:
                stored._add(entry)
            if len(page) < _PAGE_KEYS:
                return stored
            after = page[-1].key

    def _add(self, entry: Entry[bytes]) -> None:
        """Keys come in their order, so the members are known before their records and seats."""
        head, slash, rest = entry.key.partition("/")
        prefix = head + slash
        source = Source.parse(rest)
        number = keys.number_of(entry.value[:_MAX_NUMBER_BYTES])
        if prefix == keys.PENDING:
            self._add_unfinished(entry)
        elif prefix == keys.POSITION and source is not None and number is not None:
            progress = self._progress_of(source)
            self.positions[source] = progress.position = number
            progress.oldest = min(progress.oldest, number)
            progress.is_committed = self._placeholders.get(source) != entry.revision
            if entry.revision > entry.created_revision:
                self._moved.add(source._replace(partition=0))
        elif prefix == keys.REDRIVE and source is not None and number is not None:
            self.redriven[source] = number
        elif prefix == keys.BLOCKED and source is not None:
            self._progress_of(source).is_blocked = True
        elif prefix == keys.MEMBER:
            self._add_member(entry)
        elif prefix == keys.FINISHED:
            self._finished_keys.append(entry.key)
        elif prefix == keys.SEAT:
            self._add_assignment(entry)
        elif prefix == keys.STUCK:
            self._add_stuck(entry)
        elif prefix == keys.AHEAD and (ahead := keys.parse_numbered(entry.key, keys.AHEAD)):
            self._ahead_keys.setdefault(ahead[0], []).append(entry.key)
        elif prefix == keys.SKIP:
            self._skips.add(source)
        elif prefix in (keys.FAILED, keys.LOST, keys.PICKED) and source is not None:
            self._add_queue_note(prefix, source, entry)
        elif prefix == keys.SETTINGS:
            self.settings.add(rest)
        elif prefix == keys.DEAD:
            self.deaths += 1
        elif entry.key == keys.GENERATION:
            self.generation = entry.revision
        elif prefix in (keys.LETTER_TOPIC, keys.LETTERS, keys.REDRIVEN):
            self._add_letter_key(prefix, entry)
        else:
            self._add_kafka_key(entry)

    def _add_member(self, entry: Entry[bytes]) -> None:
        member = keys.decode(Member, entry.value)
        if member is None or not entry.lease:
            return
        instance = member.seat[1:] if member.seat.startswith("@") else None
        if entry.key.startswith(keys.KAFKA_MEMBER):
            member_id = _kafka_member_id(entry.key)
            if (holder := holder_in(entry.value)) is not None:
                instance = holder.instance
                if not holder.is_away:
                    self._kafka_seats[holder.seat] = member_id
        else:
            member_id = entry.lease
            self._tokens.add(entry.lease)
        self.members.append(GroupMember(member_id, instance, member.client, tuple(member.topics)))

    def _add_queue_note(self, prefix: str, source: Source, entry: Entry[bytes]) -> None:
        progress = self._progress_of(source)
        self._queue_notes.setdefault(source, []).append(entry.key)
        if prefix == keys.LOST:
            progress.lost = keys.number_of(entry.value[:_MAX_NUMBER_BYTES]) or 0
        elif prefix == keys.PICKED:
            progress.picked = picked_in(entry.value)
        elif (failure := keys.decode(Failure, entry.value)) is not None:
            self._failures[source] = failure

    def _add_letter_key(self, prefix: str, entry: Entry[bytes]) -> None:
        if prefix == keys.LETTER_TOPIC:
            self.has_letter_topic = True
        elif prefix == keys.REDRIVEN:
            self.redrive_keys.append(entry.key)
            if origin := origin_in(entry.key):
                redrive = redrive_in(entry.value)
                self.redriven_counts[origin] += len(redrive.offsets)
                self._progress_of(origin).add_redrive(redrive)
        elif parsed := parse_tally_key(entry.key):
            topic, dead = parsed
            self.tallies.setdefault(topic, {})[dead] = tally_in(entry.value)

    def _add_kafka_key(self, entry: Entry[bytes]) -> None:
        if entry.key.startswith(keys.KAFKA_COMMIT):
            noted = Source.parse(entry.key.removeprefix(keys.KAFKA_COMMIT))
            if noted is not None:
                self._notes.append(noted)
                if marks_placeholder(entry.value):
                    self._placeholders[noted] = entry.revision
        elif entry.key.startswith(keys.KAFKA_PENDING):
            self.has_pending_offsets = True
        elif entry.key == keys.KAFKA_MEMBERS and entry.lease:
            self._kafka_members = entry.value
        elif entry.key == keys.KAFKA_TYPE:
            self._has_kafka_consumers = entry.value == CONSUMER.encode()

    def _add_unfinished(self, entry: Entry[bytes]) -> None:
        """Count one chunk of the records that a queue has delivered, and that are not finished."""
        if parsed := keys.parse_numbered(entry.key, keys.PENDING):
            source, chunk = parsed
            self._progress_of(source).add_chunk(chunk, entry.value, self._tokens)
            self._chunks.setdefault(source, []).append(chunk)
            failure = self._failures.get(source)
            if failure is not None and failure.offset // CHUNK == chunk:
                self._add_failed_job(source, failure, entry.value)

    def _add_failed_job(self, source: Source, failure: Failure, chunk: bytes) -> None:
        """A leader before release 0.8 leaves the note of a job that is finished."""
        offset, since_ms, reason = failure
        for state in states_in(chunk):
            if state[PLACE] == offset % CHUNK:
                attempts = max(state[ATTEMPTS] - bool(state[HOLDER]), 0)
                self.stuck[source] = [Stuck(str(source), offset, attempts, since_ms, reason, False)]

    def _add_assignment(self, entry: Entry[bytes]) -> None:
        if parsed := keys.parse_seat_key(entry.key):
            seat, _, source = parsed
            owner = keys.decode(Owner, entry.value)
            # The leader deletes the assignments of a member a moment after it has left.
            if owner and seat in self._kafka_seats:
                self.owners[source] = self._kafka_seats[seat]
            elif owner and owner.token in self._tokens:
                self.owners[source] = owner.token

    def _add_stuck(self, entry: Entry[bytes]) -> None:
        for record in stuck_in(entry.value):
            source = Source.parse(record.source)
            if source is not None and self.owners.get(source) == entry.lease:
                self.stuck.setdefault(source, []).append(record)

    def _progress_of(self, source: Source) -> PartitionProgress:
        if source not in self.progress:
            self.progress[source] = PartitionProgress(oldest=_NO_OFFSET)
        return self.progress[source]

    def was_added(self, source: Source) -> bool:
        """Whether ``source`` has no position, and begins at offset 0 (``missing_positions.py``)."""
        first = source._replace(partition=0)
        return source not in self.positions and first in self._moved and first not in self._noted

    @property
    def has_kafka_commits(self) -> bool:
        return bool(self._notes)

    @cached_property
    def _noted(self) -> set[Source]:
        return {each._replace(partition=0) for each in self._notes}

    def has_native_owner(self, source: Source) -> bool:
        return self.owners.get(source) in self._tokens

    def member_of(self, source: Source) -> int | None:
        """The id of the member that has a partition, which may be a Kafka client."""
        return self.owners.get(source) or self._kafka_owners.get((source.topic, source.partition))

    @cached_property
    def _kafka_owners(self) -> dict[tuple[str, int], int]:
        owners = owners_in(self._kafka_members) if self._has_kafka_consumers else {}
        ids = {name: _kafka_member_id(keys.KAFKA_MEMBER + name) for name in set(owners.values())}
        return {place: ids[name] for place, name in owners.items()}

    def unfinished_keys(self, source: Source) -> Iterator[str]:
        """The keys with which a queue knows its unfinished records in a partition, and the
        requests to skip some."""
        yield from self._queue_notes.get(source, ())
        if source in self._skips:
            yield skip_key(source)
        yield from self._ahead_keys.get(source, ())
        yield from (f"{keys.PENDING}{source}/{chunk}" for chunk in self._chunks.get(source, ()))
        if source in self.progress and self.progress[source].is_blocked:
            yield f"{keys.BLOCKED}{source}"

    def keys_of(self, topics: Container[str]) -> list[str]:
        """The keys to delete so that the group forgets these topics, and also earlier topics with
        their names.

        The positions of partition 0 come first: without them, the next member stores all positions
        again. So a deletion that ends early skips no record.
        """
        sources = [each for each in self.progress if each.topic in topics]
        sources.sort(key=lambda each: each.partition)
        return [
            *(f"{keys.POSITION}{each}" for each in sources if each in self.positions),
            *(key for key in self._finished_keys if keys.topic_in(key) in topics),
            *(note_key(each) for each in self._notes if each.topic in topics),
            *(f"{keys.REDRIVE}{each}" for each in self.redriven if each.topic in topics),
            *(key for key in self.redrive_keys if keys.topic_in(key) in topics),
            *(key for each in sources for key in self.unfinished_keys(each)),
            *(f"{keys.SETTINGS}{each}" for each in sorted(self.settings) if each in topics),
        ]


def _kafka_member_id(key: str) -> int:
    """The members of a Kafka group share one lease, so that cannot tell them apart."""
    return zlib.crc32(key.encode(errors="replace"))
