"""Reads the table of a group for operators."""

from collections.abc import Container, Iterator
from typing import Final, Self

from quorumlog.client.groups.models import GroupMember
from quorumlog.coordination.models import Entry
from quorumlog.coordination.table import AsyncTable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.commit_notes import note_key
from quorumlog.protocol.group_keys import Member, Owner, Source
from quorumlog.protocol.group_progress import PartitionProgress

_PAGE_KEYS: Final = 1000
"""A page takes some milliseconds. The JSON API does this work in the event loop of a node."""


class StoredGroup:
    """The keys of a group's table, sorted by their meaning.

    A queue can have millions of unfinished records, so they are only counted. The keys of a large
    table are from different moments. ``generation`` is read before the members.
    """

    def __init__(self) -> None:
        self.members: list[GroupMember] = []
        self.positions: dict[Source, int] = {}
        self.redriven: dict[Source, int] = {}
        self.owners: dict[Source, int] = {}
        self.progress: dict[Source, PartitionProgress] = {}
        self.settings: set[str] = set()
        """The topics for which a queue has settings."""
        self.generation = self.deaths = 0
        self._tokens: set[int] = set()
        self._chunks: dict[Source, list[int]] = {}
        self._notes: list[Source] = []
        """The partitions with a note of a commit of Kafka's protocol."""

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
        prefix, source, number = head + slash, Source.parse(rest), keys.number_of(entry.value[:20])
        if prefix == keys.PENDING and (at := keys.parse_numbered(entry.key, keys.PENDING)):
            self._progress_of(at[0]).add_chunk(at[1], entry.value, self._tokens)
            self._chunks.setdefault(at[0], []).append(at[1])
        elif prefix == keys.POSITION and source is not None and number is not None:
            progress = self._progress_of(source)
            self.positions[source] = progress.position = number
            progress.oldest = min(progress.oldest, number)
        elif prefix == keys.REDRIVE and source is not None and number is not None:
            self.redriven[source] = number
        elif prefix == keys.BLOCKED and source is not None:
            self._progress_of(source).is_blocked = True
        elif prefix == keys.MEMBER and entry.lease:
            if (member := keys.decode(Member, entry.value)) is not None:
                instance = member.seat[1:] if member.seat.startswith("@") else None
                self._tokens.add(entry.lease)
                self.members.append(
                    GroupMember(entry.lease, instance, member.client, tuple(member.topics))
                )
        elif prefix == keys.SEAT and (seat := keys.parse_seat_key(entry.key)):
            # The leader deletes the assignments of a member a moment after it has left.
            if (owner := keys.decode(Owner, entry.value)) and owner.token in self._tokens:
                self.owners[seat[2]] = owner.token
        elif prefix == keys.SETTINGS:
            self.settings.add(rest)
        elif prefix == keys.DEAD:
            self.deaths += 1
        elif entry.key.startswith(keys.KAFKA_COMMIT):
            noted = Source.parse(entry.key.removeprefix(keys.KAFKA_COMMIT))
            if noted is not None:
                self._notes.append(noted)
        elif entry.key == keys.GENERATION:
            self.generation = entry.revision

    def _progress_of(self, source: Source) -> PartitionProgress:
        if source not in self.progress:
            self.progress[source] = PartitionProgress(oldest=1 << 63)
        return self.progress[source]

    def unfinished_keys(self, source: Source) -> Iterator[str]:
        """The keys with which a queue knows its unfinished records in a partition."""
        yield from (f"{keys.PENDING}{source}/{chunk}" for chunk in self._chunks.get(source, ()))
        if source in self.progress and self.progress[source].is_blocked:
            yield f"{keys.BLOCKED}{source}"

    def keys_of(self, topics: Container[str]) -> list[str]:
        """The keys of these topics, also of earlier ones with their names.

        The positions of partition 0 come first: without them, the next member stores all positions
        again. So a deletion that ends early skips no record.
        """
        sources = [each for each in self.progress if each.topic in topics]
        sources.sort(key=lambda each: each.partition)
        return [
            *(f"{keys.POSITION}{each}" for each in sources if each in self.positions),
            *(note_key(each) for each in self._notes if each.topic in topics),
            *(f"{keys.REDRIVE}{each}" for each in self.redriven if each.topic in topics),
            *(key for each in sources for key in self.unfinished_keys(each)),
            *(f"{keys.SETTINGS}{each}" for each in sorted(self.settings) if each in topics),
        ]
