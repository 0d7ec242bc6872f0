"""The topics and partitions that accept no records now. Their rows wait in the database.

One missing topic, or one partition without a leader, must not stop the rest of the outbox. So the
relay leaves out such rows when it lists the oldest ones. Two tasks find out when they can continue:

- A waiting topic is checked with a transaction that appends to it, but can never commit.
- A partition waits while it lacks a *part*: the records that a committed transaction has for it.
  The leader of the outbox's table reports which parts it has not delivered yet.

What can continue is first only noted as *ready*, and takes effect at :meth:`Waiting.release`.

An outbox also has a table in the cluster, which is ``table`` here. The relay appends records in
transactions of that table, whose leader delivers them to their partitions after the commit.
"""

import asyncio
from collections.abc import Callable, Collection, Set
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import Tasks, gather
from quorumlog.coordination import arguments
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import (
    ComparisonFailed,
    InvalidArgument,
    InvariantViolation,
    NotFound,
    PermissionDenied,
    QuorumlogError,
)
from quorumlog.outbox.by_id import chunks
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.releases import EVENT_TIME_IN_CALL, EVENT_TIME_IN_TRANSACTION
from quorumlog.protocol.table_limits import ALL_TRANSACTIONS

_log = get_logger(__name__)

REJECTIONS: Final = (InvalidArgument, NotFound, PermissionDenied)
"""The errors of a commit that one of its rows may have caused."""

CHECK_S: Final = 5.0
"""The pause between two checks of the waiting topics."""

_MAX_TOPICS: Final = 10_000
_CONCURRENT_CHECKS: Final = 50
_DELIVERY_PAUSE_S: Final = 0.1

Partition = tuple[str, int]
Layout = tuple[int, Callable[[bytes, int], int]]
"""The number of partitions of a topic, and its partitioner."""


class Waiting:
    """The waiting topics and partitions of one relay.

    It checks in the background what can continue, so that no other row waits for the checks.

    Attributes:
        topics: those that are missing or forbidden, or whose rows have event times below the
            feature level for them, with the error.
        partitions: those that lack records which the cluster has committed. Further records would
            delay their batches, and fill the table of the outbox in the cluster.
    """

    def __init__(self, name: str, table: AsyncTable) -> None:
        self.topics: dict[str, str] = {}
        self.partitions: set[Partition] = set()
        self._name = name
        self._table = table
        self._ready_topics: set[str] = set()
        self._ready_partitions: set[Partition] = set()
        self._delayed_revision = 0
        """The revision of the newest transaction whose parts were delayed."""
        self._tasks = Tasks()
        self._watcher: asyncio.Task[None] | None = None
        self._tasks.start(self._check_topics(), f"topics of {name}")

    async def close(self) -> None:
        await self._tasks.close()

    def release(self) -> None:
        """Forget what can continue. Call this only before rows are listed from the lowest id,
        because later rows would overtake those that were left out."""
        for topic in self._ready_topics:
            self.topics.pop(topic, None)
        self.partitions -= self._ready_partitions
        self._ready_topics.clear()
        self._ready_partitions.clear()

    # -- topics --------------------------------------------------------------------------------

    async def rejected(self, topics: Collection[str]) -> dict[str, QuorumlogError]:
        """Return those of ``topics`` to which the relay can append no record, with the error.

        Raises:
            QuorumlogError: an error that does not depend on a topic.
        """
        outcomes = await gather(*map(self._check, topics))
        errors = {topic: error for topic, error in zip(topics, outcomes, strict=True) if error}
        for error in errors.values():
            if not isinstance(error, REJECTIONS) or error._is_lost_login:
                raise error
        # If even a transaction without a topic fails, the topics are not to blame.
        of_table = await self._check(None)
        if of_table is not None:
            raise of_table
        return errors

    def add_topic(self, topic: str, error: QuorumlogError) -> bool:
        """Let ``topic`` wait. Returns False if waiting does not help, or too many topics wait.

        After False, the caller has to handle the error itself.
        """
        if len(self.topics) >= _MAX_TOPICS:
            return False
        if isinstance(error, NotFound):
            event = "outbox_topic_missing"
        elif isinstance(error, PermissionDenied):
            event = "outbox_topic_forbidden"
        elif needs_level(str(error)):
            event = "outbox_level_too_low"
        else:
            return False
        _log.error(event, outbox=self._name, topic=topic, error=str(error))
        self.topics[topic] = str(error)
        return True

    async def _check(self, topic: str | None, *, has_time: bool = False) -> QuorumlogError | None:
        """Return the error that an append to ``topic`` would get, without appending anything.

        A node checks the targets of a transaction before its conditions, and these are never met.

        With ``has_time``, the record has an event time, which needs a higher feature level. For a
        ``topic`` of None, only the table is checked.
        """
        transaction = self._table.transaction()._untraced().if_present("-").if_absent("-")
        if topic is not None:
            transaction.append(topic, b"", key=b"-", partition=0, timestamp=0 if has_time else None)
        try:
            await transaction.commit()
        except QuorumlogError as error:
            if not isinstance(error, ComparisonFailed):
                return error
        return None

    async def _check_topics(self) -> None:
        while True:
            await asyncio.sleep(CHECK_S)
            for part in chunks(list(self.topics.items()), _CONCURRENT_CHECKS):
                outcomes = await gather(
                    *(self._check(topic, has_time=needs_level(known)) for topic, known in part)
                )
                for (topic, known), error in zip(part, outcomes, strict=True):
                    # After another error, the rows are tried again, and get its text.
                    if error is None or (isinstance(error, REJECTIONS) and str(error) != known):
                        self._ready_topics.add(topic)

    # -- partitions ----------------------------------------------------------------------------

    def add_delayed(self, result: pb.Result, rows: int) -> None:
        """Note the partitions that have not got their parts of a committed transaction."""
        names = [f"{topic}/{number}" for topic, number in sorted(_delayed(result))]
        _log.warning("outbox_delivery_delayed", outbox=self._name, rows=rows, partitions=names)
        self.partitions |= _delayed(result)
        self._delayed_revision = result.revision
        if self._watcher is None or self._watcher.done():
            self._watcher = self._tasks.start(self._watch_delivery(), f"parts of {self._name}")

    async def layouts(self, topics: Set[str]) -> dict[str, Layout]:
        """Return the layouts of those ``topics`` that have a delayed partition. A topic that cannot
        be described begins to wait."""
        port, layouts = self._table._port, {}
        for topic in topics & {topic for topic, _ in self.partitions}:
            try:
                topic_id, count = await port.topic(topic, is_cached=True)
                layouts[topic] = count, await port.partitioner(topic, (topic_id, count))
            except (NotFound, PermissionDenied) as error:
                if not self.add_topic(topic, error):
                    raise
        return layouts

    def partition_of(self, topic: str, key: bytes | None, layout: Layout) -> int:
        """Return the partition for a record. Without a key, it is one that works, if one does."""
        count, partition_of_key = layout
        if key is not None:
            return partition_of_key(arguments.raw("the key of a record", key), count)
        return next(
            (number for number in range(count) if (topic, number) not in self.partitions), 0
        )

    async def until_delivered(self) -> bool:
        """Wait for delayed records, up to the time limit of the client. Returns whether a partition
        can continue."""
        if self._watcher is not None:
            await asyncio.wait([self._watcher], timeout=self._table._port.timeout_s)
        return bool(self._ready_partitions)

    async def _watch_delivery(self) -> None:
        """Note the partitions that get their parts, until all parts are delivered."""
        while True:
            # The answer says nothing about a transaction that is committed during the call.
            revision = self._delayed_revision
            before = set(self.partitions)
            try:
                result = await self._table._port.write(pb.Command(await_parts=ALL_TRANSACTIONS))
                # A leader that is being replaced names no partitions.
                if result.delayed or not result.has_pending_parts:
                    self._ready_partitions |= before - _delayed(result)
                if not result.has_pending_parts and revision == self._delayed_revision:
                    return
            except InvariantViolation:
                raise
            except QuorumlogError:
                pass  # the next batch reports it
            await asyncio.sleep(_DELIVERY_PAUSE_S)


def needs_level(error: str) -> bool:
    """Whether ``error`` refuses event times because of the feature level."""
    return error.startswith((EVENT_TIME_IN_CALL, EVENT_TIME_IN_TRANSACTION))


def delay_of(partition: Partition) -> str:
    """Return the error of the rows that wait for ``partition``."""
    topic, number = partition
    return f"partition {topic}/{number} accepts no records now: check its leader and its disks"


def _delayed(result: pb.Result) -> set[Partition]:
    return {(part.topic, part.partition) for part in result.delayed}
