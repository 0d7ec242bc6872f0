"""Finds the positions of a consumer group or queue that name records which were lost.

The only replica of a partition can lose records that were not synced, or its files can be replaced
by older ones. The offsets are then given out again, and the group would skip the new records.

A record cannot be read before it is appended. So the records that were appended after a position
was written are unread, whatever their offsets. The two times may be from different clocks. So only
a position beyond the end moves by itself. If the partition has passed it again, the node warns.

:meth:`PositionCheck.run` runs at every replica of a table with groups, and acts only at its leader.
A queue also calls :meth:`PositionCheck.check` when it has tried to fetch from beyond the end.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.tables.replica import TableReplica
from quorumlog.errors import NotFound, Unavailable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.names import QUEUE_TABLE
from quorumlog.server.groups.control import POLL_S, control
from quorumlog.server.groups.ports import Topics
from quorumlog.server.groups.rewinding import rewinding_writes
from quorumlog.server.groups.stores.store import GroupStore, Write

_log = get_logger(__name__)

_CLOCK_DIFFERENCE_MS: Final = 5000
"""The clocks of the table's leader and the partition's leader may differ by this much."""


class _Inherited(NamedTuple):
    """A position from before this term."""

    revision: int
    store: GroupStore
    source: Source


class PositionCheck:
    """The task with which each new leader of a group's table checks the inherited positions.

    It leaves out the positions that this leader has created: Kafka's clients may commit an offset
    beyond the end.
    """

    def __init__(
        self,
        table: str,
        replica: TableReplica,
        stores: Callable[[], Iterable[GroupStore]],
        topics: Topics,
    ) -> None:
        """``stores`` returns the groups that the table has now."""
        self._stores = stores
        self._table = table
        self._replica = replica
        self._topics = topics
        self._term = 0
        self._unchecked: dict[_Inherited, None] = {}
        self._read_before: dict[Source, tuple[int, int]] = {}
        """For each partition: the revision of a checked position, and an offset up to which the
        records are not newer than it. No later position up to that offset needs a check, which
        saves most calls for the many groups of the shared table."""

    async def run(self) -> None:
        await control(self._table, self._replica, self._step)

    async def _step(self) -> float | None:
        """Check the positions that are left in this term. Return the seconds until the next
        attempt, or None if all are checked."""
        replica = self._replica
        if self._term != replica.term:
            self._term = replica.term
            self._read_before = {}
            self._unchecked = dict.fromkeys(await self._inherited())
        # Thousands of shared groups may read a partition without a leader, and each call waits.
        unavailable: set[Source] = set()
        for inherited in list(self._unchecked):
            await defer_if_long(Work.MAINTENANCE)
            if self._term != replica.term:
                break
            if inherited.source in unavailable:
                continue
            try:
                await self.check(inherited.store, inherited.source)
            except Unavailable:
                unavailable.add(inherited.source)
                continue  # it must not hold up the others
            except NotFound:
                pass
            del self._unchecked[inherited]
        return POLL_S if self._unchecked else None

    async def _inherited(self) -> list[_Inherited]:
        """In the order in which they were written."""
        found: list[_Inherited] = []
        for store in self._stores():
            for key, row in store.rows.under(keys.POSITION):
                source = Source.parse(key.removeprefix(keys.POSITION))
                if source is not None and row.created_revision <= self._replica.inherited_revision:
                    found.append(_Inherited(row.revision, store, source))
            await defer_if_long(Work.MAINTENANCE)
        return sorted(found, key=lambda inherited: inherited.revision)

    async def check(self, store: GroupStore, source: Source, read_to: int = 0) -> None:
        """Move the position back if it is beyond the end. A queue also forgets the records that it
        has read ahead, if ``read_to`` is beyond the end.

        Args:
            read_to: the offset that a queue wants to fetch next; 0 for any other check.

        Raises:
            Unavailable, NotFound, and the errors of the table's log.
        """
        replica = self._replica
        key = f"{keys.POSITION}{source}"
        await replica.lead()
        row = store.rows.get(key)
        position = (row and keys.number_of(row.value)) or 0
        if not position and not read_to:
            return
        if row is not None and not read_to:
            revision, offset = self._read_before.get(source, (0, 0))
            if revision <= row.revision and position <= offset:
                return
        await replica.committed()
        # The time at which the position was written is that of its batch in the table's log.
        # A write during an `await` gives the key a row with another offset.
        written_ms = 0
        if row is not None:
            is_committed = row.offset < replica.log.end
            if is_committed:
                batches, _ = await replica.log.read(row.offset, 1, Work.MAINTENANCE)
                written_ms = batches[0].header.timestamp_ms
            if not is_committed or store.rows.get(key) != row:
                raise Unavailable(f"the position in {source} is changing")
        # The first record that was certainly appended after that. The group cannot have read it.
        # If there is no such record, this is the end of the partition.
        newer = await self._topics.find_offset(source, written_ms + _CLOCK_DIFFERENCE_MS)
        if row is not None and not read_to:
            self._read_before[source] = row.revision, newer
        if position <= newer and not read_to:
            return
        end = await self._topics.find_offset(source, None)  # None asks for the end
        partition = f"{source.topic}/{source.partition}"
        where = {"table": self._table, "group": store.group, "partition": partition}
        furthest = max(position, read_to)
        if furthest > end and not await self._topics.has_offset(source, furthest):
            # Not only back to the end: all records that came after the position was written are
            # new.
            unread = min(position, await self._topics.find_offset(source, written_ms + 1))
            await replica.lead()
            if store.rows.get(key) != row:
                raise Unavailable(f"the position in {source} is changing")
            _rewind(store, source, unread)
            _log.warning("group_rewound", **where, position=position, end=end, new_position=unread)
        elif min(position, end) > newer:
            _log.warning("group_position_suspect", **where, position=position, first_unread=newer)


def _rewind(store: GroupStore, source: Source, offset: int) -> None:
    """Append the changes that move the group back to ``offset`` in ``source``."""
    rewinding = rewinding_writes(store.rows, source, offset)
    writes = [Write(key, value) for key, value in rewinding.items()]
    if store.table.startswith(QUEUE_TABLE):
        # The queue's leader has the old states in memory. This key makes it load them again.
        writes.insert(0, Write(keys.RESET, b""))
    store.append(writes)
