"""Stores the first position of a partition that has none, in a topic that the group reads already.

A member of a consumer group calls this when it is assigned such a partition. *Native* members, the
clients of quorumlog, store positions in all partitions of a topic before they read it. So a
partition without one was added later, and is read from its first record.

Kafka's clients commit only where they have read records. So after them, such a partition may be
full of old records that they have skipped. There the member's ``start`` applies. But it skips no
record that was appended after their last commit in the topic, which also covers the partitions that
are added from then on (docs/design/kafka.md).

A commit through Kafka's protocol also writes a *note* with its time (``protocol/commit_notes.py``).
A position and a note with the same revision are from one commit.

For example, a Kafka consumer last commits at 12:00, and never in partition 3. A native member with
``start="latest"`` takes over at 12:05. It begins partition 3 at the first record from 12:00 on: it
skips the old records, but not those of the five minutes without a consumer.

The newest note of the topic decides which rule applies::

    newest note                                    the partition begins at
    none, and a position has moved                 offset 0, so that deleted records are noticed
    none, and no position has moved                its first record
    from a tool, after a native member's commit    its first record, unless the tool deleted its
                                                   position: then the next row applies
    any other with a time                          ``start`` or that time, whichever is earlier
    without a time (release 0.3)                   ``start``; or its first record, if a native
                                                   member has committed since

Positions that have never moved may be from a reset of only some partitions, by a release before
0.9. Then the others were not added, and their deleted records are no loss.

Members of Kafka's new protocol can share the group, and go on committing in other partitions. So
that time is at most the one at which they got the topic (``KAFKA_SINCE``).

The position is stored at once, so that a later member of either kind continues there.

A position is a key in the group's table, where a *source* names the partition. ``start`` is the
consumer's option for where to begin. A *tool* is a client of Kafka that commits without being a
member, for example to reset offsets.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

from quorumlog._base.runtime.tasks import gather
from quorumlog.client.groups.joining import (
    PARTITIONS_PER_WRITE,
    GroupServices,
    position_key,
    sources_of,
)
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.routing.leader_calls import PARALLEL_CALLS
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.coordination.leases import AsyncLease
from quorumlog.coordination.models import Entry
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import ComparisonFailed
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.commit_notes import decode_note, marks_placeholder, note_key
from quorumlog.protocol.group_keys import Source
from quorumlog.types import Start

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

Entries = dict[str, Entry[bytes]]


def keys_of(sources: Sequence[Source]) -> list[str]:
    """The keys that :func:`position_in` needs."""
    return [*map(position_key, sources), *map(note_key, sources)]


def position_in(entries: Entries, source: Source) -> int | None:
    """Return the position of ``source``, or None if it has none.

    A position whose note has no offset does not count. It only *holds the place*: the
    group's leader assigns a topic only if it has a position (``joining.py``).
    """
    position = entries.get(position_key(source))
    note = entries.get(note_key(source))
    if position is None:
        return None
    if note is not None and note.revision == position.revision and marks_placeholder(note.value):
        return None
    return keys.number_of(position.value)


def _has_note(position: Entry[bytes], entries: Entries) -> bool:
    """Whether a client of Kafka has written ``position``, and not a native member."""
    stored_note = entries.get(keys.KAFKA_COMMIT + position.key.removeprefix(keys.POSITION))
    return stored_note is not None and stored_note.revision == position.revision


class MissingPositions:
    """The partitions without a position in one topic, for a member that was assigned some."""

    def __init__(
        self,
        services: GroupServices,
        table: AsyncTable[bytes],
        lease: AsyncLease,
        layout: TopicLayout,
        start: Start,
    ) -> None:
        self._services = services
        self._table = table
        self._lease = lease
        self._layout = layout
        self._start = start

    async def begin(self, source: Source) -> int:
        """Return the position at which the member begins to read ``source``."""
        first = source._replace(partition=0)
        while True:
            entries = await self._table.get_many(keys_of([first, source]))
            position = position_in(entries, source)
            if position is not None:
                return position
            if position_key(first) not in entries:
                # Partition 0 has no position, so another member is still storing the starts of the
                # whole topic. A position that is stored here would stop it.
                return await self._offset(source, ["earliest"])
            with suppress(ComparisonFailed):  # another member has stored some of them
                await self._store(source, entries)

    async def _store(self, source: Source, entries: Entries) -> None:
        """Choose the first position of ``source`` by the rules of this module, and store it."""
        topic_prefix = f"{source.topic}/{source.number}/"
        notes = await self._table.list(keys.KAFKA_COMMIT + topic_prefix)
        positions = await self._table.list(keys.POSITION + topic_prefix)
        if not notes:
            has_moved = any(each.revision > each.created_revision for each in positions)
            await self._put([source], [] if has_moved else ["earliest"], entries)
            return
        entries = {entry.key: entry for entry in (*notes, *positions)}
        newest = max(notes, key=lambda entry: entry.revision)
        native_revisions = [each.revision for each in positions if not _has_note(each, entries)]
        note = decode_note(newest.value)
        if note is None or note.time_ms is None:
            # Without a time, an added partition can be told only by a native member's later commit.
            # The position that is stored now will look like such a commit, and the other partitions
            # without a position would then count as added. So all of them get theirs now. `source`
            # is named too, because the layout may be older than that partition.
            sources = sorted({source, *sources_of(source.topic, self._layout)})
            missing = [each for each in sources if position_in(entries, each) is None]
            has_later_native = any(each > newest.revision for each in native_revisions)
            await self._put(missing, ["earliest"] if has_later_native else [self._start], entries)
            return
        since = await self._table.get(keys.KAFKA_SINCE)
        times_ms = keys.times_in(None if since is None else since.value)
        time_ms = min(note.time_ms, times_ms.get(source.topic, note.time_ms))
        starts: list[Start] = [self._start, _EPOCH + timedelta(milliseconds=time_ms)]
        # A tool has changed a group of native members, which had a position in every partition. So
        # this one was added, unless the tool has deleted its position.
        has_earlier_native = any(each < newest.revision for each in native_revisions)
        if has_earlier_native and not note.by_member and note_key(source) not in entries:
            starts = ["earliest"]
        await self._put([source], starts, entries)

    async def _put(self, sources: list[Source], starts: list[Start], entries: Entries) -> None:
        """Store the earliest offset of ``starts`` as the position of each of ``sources``, or 0
        without any.

        Raises ComparisonFailed if a position is no longer as in ``entries``.
        """
        offsets: list[int] = []
        for first in range(0, len(sources), PARALLEL_CALLS):
            some = sources[first : first + PARALLEL_CALLS]
            offsets += await gather(*(self._offset(each, starts) for each in some))
        for first in range(0, len(sources), PARTITIONS_PER_WRITE):
            transaction = self._table.transaction().if_held(self._lease)
            for index in range(first, min(first + PARTITIONS_PER_WRITE, len(sources))):
                key = position_key(sources[index])
                transaction.if_revision(key, entries[key].revision if key in entries else 0)
                transaction.put(key, b"%d" % offsets[index])
            await transaction.commit()

    async def _offset(self, source: Source, starts: list[Start]) -> int:
        """Return the earliest of the offsets that ``starts`` have in ``source``."""
        place = TopicPartition(source.topic, source.partition)
        offsets = []
        for start in starts:
            offsets.append(await self._services.nearest_offset(place, self._layout.id, start))
        return min(offsets, default=0)
