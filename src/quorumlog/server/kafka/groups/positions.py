"""The committed offsets of a consumer group of Kafka's clients, as keys of the group's table.

They are the same keys that native members use. So a group can move from one kind of client to the
other. Each partition (a ``Source``) has two keys:

- Its *position* is the offset of the next record to read.
- Its *note* has what else a Kafka commit has: a leader epoch, a text, and the time. A note applies
  only while it has the revision of the position, which means that one transaction has written both.
  So a native commit or a reset ends it. The time in the newest note of a topic tells native members
  where to begin in the partitions that have no commit.

Native members take a topic without a position in partition 0 for one that the group has never read,
and set all its positions. So partition 0 has a position whenever another one has. If no client has
committed there, that is a placeholder whose note says "no commit".
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from quorumlog._base.ports import Clock
from quorumlog.client.groups.joining import position_key
from quorumlog.coordination.models import Entry
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import ComparisonFailed
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.commit_notes import (
    NO_EPOCH,
    NO_OFFSET,
    CommitNote,
    decode_note,
    encode_note,
    note_key,
)
from quorumlog.protocol.group_keys import Source
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups.limits import MAX_METADATA_BYTES
from quorumlog.server.kafka.lookups import reading_within
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.transactions.pending_offsets import parse_key

_PER_CALL: Final = 64
"""The partitions in one call. Their notes fit into one transaction even if JSON escapes each
character."""


class Commit(NamedTuple):
    """What a Kafka client has committed for one partition.

    A negative ``offset`` is no commit: the consumer begins where ``auto.offset.reset`` says.
    """

    offset: int = NO_OFFSET
    leader_epoch: int = NO_EPOCH
    metadata: str = ""


def commit_of(offset: int, leader_epoch: int, metadata: str | None) -> Commit:
    """Return the commit with these fields of a request. Raises Refusal."""
    metadata = metadata or ""
    if len(metadata.encode()) > MAX_METADATA_BYTES:
        raise Refusal(
            Code.OFFSET_METADATA_TOO_LARGE, f"metadata must have at most {MAX_METADATA_BYTES} bytes"
        )
    return Commit(offset, max(leader_epoch, NO_EPOCH), metadata)


class Positions:
    """The reader and writer of the positions in one group's table."""

    def __init__(
        self,
        table: AsyncTable[bytes],
        cluster_id: str,
        clock: Clock,
        start_of: Callable[[Source], Awaitable[int]],
    ) -> None:
        """``start_of`` returns the first offset of a partition."""
        self._table = table
        self._cluster_id = cluster_id
        self._clock = clock
        self._start_of = start_of

    async def read(self, sources: Sequence[Source]) -> dict[Source, Commit]:
        """Return the commits of those ``sources`` that have a position."""
        commits = {}
        for some in _chunks(sources):
            async with reading_within():
                entries = await self._table.get_many(
                    [*map(position_key, some), *map(note_key, some)]
                )
            for source in some:
                if (position := entries.get(position_key(source))) is not None:
                    commits[source] = self._decode(position, entries.get(note_key(source)))
        return commits

    async def revisions(self, sources: Sequence[Source]) -> dict[Source, int]:
        """Return the revisions of the positions that exist, for the conditions of :meth:`write`."""
        found: dict[Source, int] = {}
        for some in _chunks(sources):
            keyed = {position_key(source): source for source in some}
            entries = await self._table.get_many(keyed)
            found |= {keyed[key]: entry.revision for key, entry in entries.items()}
        return found

    async def sources(self) -> list[Source]:
        """Return the partitions that have a position, also those of deleted topics."""
        async with reading_within():
            entries = await self._table.list(keys.POSITION)
        found = (Source.parse(entry.key.removeprefix(keys.POSITION)) for entry in entries)
        return sorted(filter(None, found))

    async def unstable(self) -> set[Source]:
        """Return the partitions whose positions an unfinished transaction may move."""
        async with reading_within():
            entries = await self._table.list(keys.KAFKA_PENDING)
        return {source for source, _ in filter(None, (parse_key(entry.key) for entry in entries))}

    async def write(
        self,
        commits: Mapping[Source, Commit],
        begin: Callable[[], AsyncTransaction[bytes]],
        revisions: Mapping[Source, int] | None = None,
        *,
        by_member: bool = False,
    ) -> None:
        """Store ``commits``, in transactions of up to ``_PER_CALL`` partitions.

        Args:
            begin: returns a transaction with the conditions of the writer.
            revisions: each position must also have its revision here, or be absent if it has none
                here.
            by_member: a member of the group commits, and not a tool. The notes store this.

        Raises:
            ComparisonFailed: the conditions are not met. Some of many commits may be stored.
        """
        for some in _chunks(sorted(commits)):
            # Partition 0 of each topic needs a position too. It usually has one, so the first
            # attempt assumes that, and a failed comparison tells which are `missing`.
            firsts = {_first(source) for source in some}.difference(some)
            missing: set[Source] = set()
            while True:
                transaction = begin()
                for first in sorted(firsts - missing):
                    transaction.if_present(position_key(first))
                for first in sorted(missing):
                    transaction.if_absent(position_key(first))
                    await self._put(transaction, first, Commit(), by_member)
                for source in some:
                    if revisions is not None:
                        transaction.if_revision(position_key(source), revisions.get(source, 0))
                    await self._put(transaction, source, commits[source], by_member)
                try:
                    await transaction.commit()
                    break
                except ComparisonFailed as error:
                    failed = {comparison.key for comparison in error.failed}
                    if not failed.issubset(map(position_key, firsts)):
                        raise
                    # Each failed assumption is turned around: missing becomes present, and the
                    # reverse.
                    missing ^= {first for first in firsts if position_key(first) in failed}

    async def delete(
        self, sources: Iterable[Source], begin: Callable[[], AsyncTransaction[bytes]]
    ) -> None:
        """Delete the positions of ``sources``. Takes ``begin`` and raises as :meth:`write` does.

        Partition 0 must have a position as long as another partition of its topic has one. For a
        topic with commits in the partitions 0 and 1::

            deleted       partition 0             partition 1
            0             becomes a placeholder   stays
            1             stays                   goes, but leaves a note "no commit"
            0 and 1       goes, with its note     goes, with its note
            0, later 1    the placeholder goes    goes, with its note
        """
        deleted = set(sources)
        existing = await self.sources()
        # Partition 0 keeps a placeholder while other partitions of its topic have positions.
        needed_firsts = {
            _first(source) for source in existing if source.partition and source not in deleted
        }
        # A placeholder goes with the last position of its topic.
        for first in sorted({_first(source) for source in deleted} - needed_firsts - deleted):
            if (await self.read([first])).get(first) == Commit():
                deleted.add(first)
        # Each partition 0 that has to stay gets a placeholder instead of its commit.
        await self.write(dict.fromkeys(deleted & needed_firsts, Commit()), begin)
        removed = deleted.intersection(existing) - needed_firsts
        # In reverse, so that partition 0 is the last one to go.
        for some in _chunks(sorted(removed, reverse=True)):
            transaction = begin()
            for source in some:
                transaction.delete(position_key(source))
                if _first(source) in removed:
                    transaction.delete(note_key(source))
                else:
                    # Otherwise a native member would take the partition for one that was added.
                    transaction.put(note_key(source), self.note_of(Commit(), by_member=False))
            await transaction.commit()

    async def _put(
        self, transaction: AsyncTransaction[bytes], source: Source, commit: Commit, by_member: bool
    ) -> None:
        """Add a position and its note to ``transaction``."""
        transaction.put(position_key(source), b"%d" % await self.position_of(source, commit))
        transaction.put(note_key(source), self.note_of(commit, by_member))

    async def position_of(self, source: Source, commit: Commit) -> int:
        """Native members need an offset in every position, so that of "no commit" is the start of
        the partition."""
        return commit.offset if commit.offset >= 0 else await self._start_of(source)

    def note_of(self, commit: Commit, by_member: bool) -> bytes:
        return encode_note(CommitNote(*commit, self._cluster_id, self._clock.wall_ms(), by_member))

    def _decode(self, position: Entry[bytes], stored_note: Entry[bytes] | None) -> Commit:
        if stored_note is not None and stored_note.revision == position.revision:
            note = decode_note(stored_note.value)
            if note is not None:
                # A restored cluster has its own terms.
                epoch = note.leader_epoch if note.cluster == self._cluster_id else NO_EPOCH
                return Commit(note.offset, epoch, note.metadata)
        offset = keys.number_of(position.value)
        return Commit() if offset is None else Commit(offset)


def _first(source: Source) -> Source:
    """Return partition 0 of the same topic."""
    return source._replace(partition=0)


def _chunks(sources: Sequence[Source]) -> list[Sequence[Source]]:
    return [sources[at : at + _PER_CALL] for at in range(0, len(sources), _PER_CALL)]
