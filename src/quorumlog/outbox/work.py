"""Moves the rows of an outbox to their topics, each exactly once.

Each outbox has a table in the cluster with one key, the *marker*: the rows that were appended, and
may still be in the database. A relay repeats these steps:

1. Read the marker, and delete its rows from the database. Rows that are locked there remain.
2. Read the oldest other rows.
3. In one transaction of the cluster: require that the marker is unchanged, set it to these rows
   and the remaining ones, and append the records.

If step 3 succeeds, no batch was appended since step 1, and each row of an earlier batch was deleted
before step 2 or left out. So no row of the batch was appended before, wherever relays crash or
pause. The lock of the relays only keeps them from doing the same work.

A row that cannot be appended is *marked* with the error, in its column ``error``; that has nothing
to do with the marker. If its topic or partition may accept it later, the row *waits*
(:mod:`.waiting`). Otherwise it is *refused*, and stays until the program retries or discards it.
The later rows of its key are *held* until then, so that none overtakes it.

A relay runs in a client, and creates one :class:`RelayRun` at each start. It calls ``step`` for
ever, with a pause after each False, or it calls ``drain``. The identity is stored with the SQL
tables, and names the outbox's table in the cluster.
"""

import asyncio
import json
from collections import deque
from collections.abc import Mapping, Sequence, Set
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.errors import (
    ComparisonFailed,
    InvalidArgument,
    QuorumlogError,
    RecordTooLarge,
)
from quorumlog.outbox.database import failure
from quorumlog.outbox.outbox import headers_and_time
from quorumlog.outbox.rows import Key, Row, RowId, Rows, held_by
from quorumlog.outbox.waiting import CHECK_S, REJECTIONS, Waiting, delay_of, needs_level
from quorumlog.protocol.names import check_topic_name
from quorumlog.tracing import hooks

_log = get_logger(__name__)

_MARKER: Final = "last-batch"
_BATCH_ROWS: Final = 400
_MARKER_ROWS: Final = 900
"""The limit of the rows in the marker. A stalled relay can have locked a batch, and a full one
still fits beside that."""


class RelayRun:
    """The state of a relay from one start to its next error, and the steps that it takes.

    Attributes:
        is_current: False after the SQL tables were created again. They have another marker then,
            so the relay continues with a new ``RelayRun``.
    """

    def __init__(self, name: str, rows: Rows, identity: str, table: AsyncTable) -> None:
        self.table = table
        self._waiting = Waiting(name, table)
        self.is_current = True
        self._appended = 0
        self._name = name
        self._rows = rows
        self._identity = identity
        self._revision: int | None = None
        """The revision of the marker. None: the marker has to be read."""
        self._undeleted: list[RowId] = []
        """The rows of the marker that are still in the database."""
        self._listed: deque[tuple[RowId, str]] = deque()
        """The rows for the next batches, with their topics."""
        self._listed_count = 0
        self._locked_count = 0
        """The number of listed rows that have failed, but were locked and could not be marked."""
        self._refused: dict[Key, int] = {}
        """The id of the first refused row of each key, at the last listing or since."""
        self._unmarked: set[int] = set()
        """The ids of the rows that were refused since the last listing, but were locked."""
        self._next_marks_s = 0.0

    async def close(self) -> None:
        await self._waiting.close()

    async def drain(self) -> int:
        """Relay the rows that are committed now, and return how many were appended."""
        last_id = await self._rows.highest_id()
        while self.is_current:
            if not (await self.step(last_id) or await self._waiting.until_delivered()):
                break
        return self._appended

    async def step(self, last_id: int | None = None) -> bool:
        """Relay a batch, or find out why that is impossible. False: there is nothing to do now."""
        if not self._listed and not await self._list(last_id):
            return False
        try:
            await self._relay(await self._next_batch())
        except ComparisonFailed:
            # Another relay has changed the marker, and may have appended the listed rows.
            self._revision = None
            self._listed.clear()
        return True

    async def _list(self, last_id: int | None) -> bool:
        """Steps 1 and 2: list the rows for the next batches. Returns whether there are any."""
        if self._revision is None:
            marker = await self.table.get(_MARKER)
            self._undeleted = [] if marker is None else [*map(tuple, json.loads(marker.value))]
            self._revision = 0 if marker is None else marker.revision
        self._undeleted = await self._rows.delete(self._undeleted)
        were_all_locked = 0 < self._listed_count == self._locked_count
        self._listed_count = self._locked_count = 0
        if were_all_locked:
            # The same rows would be listed again at once. Let the caller pause first.
            return False
        self._waiting.release()
        await self._mark_later_rows()
        delays = [*map(delay_of, self._waiting.partitions)]
        oldest, self._refused = await self._rows.oldest([*self._waiting.topics], delays, last_id)
        self._unmarked.clear()
        appended = set(self._undeleted)
        self._listed.extend((row_id, topic) for row_id, topic in oldest if row_id not in appended)
        self._listed_count = len(self._listed)
        return bool(self._listed)

    async def _mark_later_rows(self) -> None:
        """Store the error in rows that have joined a waiting topic."""
        topics = self._waiting.topics
        now_s = asyncio.get_running_loop().time()
        if topics and now_s >= self._next_marks_s:
            self._next_marks_s = now_s + CHECK_S
            found = await self._rows.unmarked([*topics], _BATCH_ROWS)
            await self._rows.mark({row: topics[topic] for row, topic in found})

    async def _next_batch(self) -> list[Row]:
        """Read as many listed rows as fit into the marker and into one transaction."""
        room = min(_MARKER_ROWS - len(self._undeleted), _BATCH_ROWS)
        if room <= 0:
            problem = (
                f"{len(self._undeleted)} appended rows cannot be deleted: end the transaction that "
                "has locked them"
            )
            raise failure(BlockingIOError(problem))
        wanted: list[tuple[RowId, str]] = []
        while self._listed and len(wanted) < room:
            row_id, topic = self._listed.popleft()
            if topic not in self._waiting.topics:
                wanted.append((row_id, topic))
        batch = await self._rows.read([row for row, _ in wanted])
        # The rows that did not fit are the first of the next batch.
        self._listed.extendleft(reversed(wanted[batch.covered :]))
        self.is_current = batch.identity == self._identity
        return batch.rows if self.is_current else []

    async def _relay(self, batch: Sequence[Row]) -> None:
        """Step 3: append the rows, or mark them as failed."""
        topics = {row.topic for row in batch if row.topic not in self._waiting.topics}
        layouts = await self._waiting.layouts(topics)
        batch = [row for row in batch if row.topic not in self._waiting.topics]
        transaction = self.table.transaction()._untraced()
        outgoing = hooks.tracer.outgoing()
        accepted: list[Row] = []
        invalid: dict[Row, QuorumlogError] = {}
        delayed: dict[RowId, str] = {}
        held: dict[RowId, int] = {}
        with_times: set[str] = set()
        for row in batch:
            if (refused_id := self._refused_before(row)) is not None:
                held[row.row_id] = refused_id
                continue
            topic, key = row.topic, row.record_key
            # The transaction chooses it, unless some partition of the topic has to be avoided.
            partition = None
            try:
                if topic in layouts:
                    partition = self._waiting.partition_of(topic, key, layouts[topic])
                    if (topic, partition) in self._waiting.partitions:
                        delayed[row.row_id] = delay_of((topic, partition))
                        continue
                check_topic_name(topic)
                headers, time_ms = headers_and_time(row.record_headers)
                transaction.append(
                    topic,
                    row.record_value,
                    key=key,
                    headers=headers,
                    partition=partition,
                    timestamp=time_ms,
                )
            except InvalidArgument as error:
                invalid[row] = error
                self._hold_key(row)
            else:
                outgoing.forward(topic, headers)
                accepted.append(row)
                if time_ms is not None:
                    with_times.add(topic)
        await self._refuse(invalid)
        await self._mark_held(held)
        self._locked_count += len(await self._rows.mark(delayed))
        if not accepted:
            return
        try:
            with outgoing.send():
                await self._commit(transaction, accepted)
        except REJECTIONS as error:
            if with_times and needs_level(str(error)):
                await self._wait_for_level(accepted, with_times, error)
            else:
                await self._relay_others(accepted, error)
        else:
            self._undeleted = await self._rows.delete(self._undeleted)

    async def _commit(self, transaction: AsyncTransaction[bytes], batch: Sequence[Row]) -> None:
        """Commit ``transaction`` with the new marker. Raises ComparisonFailed if that has
        changed."""
        marked = [*self._undeleted, *(row.row_id for row in batch)]
        transaction.if_revision(_MARKER, self._revision or 0)
        transaction.put(_MARKER, json.dumps(marked, separators=(",", ":")).encode())
        result = await transaction._decide()
        self._revision, self._undeleted = result.revision, marked
        self._appended += len(batch)
        # The transaction is committed, but some partitions have not received their records yet.
        if result.has_pending_parts:
            self._waiting.add_delayed(result, len(batch))

    async def _wait_for_level(
        self, batch: Sequence[Row], topics: Set[str], error: QuorumlogError
    ) -> None:
        """Let all rows of ``topics`` wait, so that none overtakes a row with an event time. Relay
        the others.

        The cluster has refused the event times, which need a higher feature level.
        """
        for topic in topics:
            if not self._waiting.add_topic(topic, error):
                raise error
        await self._rows.mark({row.row_id: str(error) for row in batch if row.topic in topics})
        await self._relay([row for row in batch if row.topic not in topics])

    async def _relay_others(self, batch: Sequence[Row], error: QuorumlogError) -> None:
        """Find the rows that have caused ``error``, which does not name them. Relay the others."""
        topics = {row.topic for row in batch}
        rejected = {} if isinstance(error, RecordTooLarge) else await self._waiting.rejected(topics)
        if rejected:
            waits = {topic for topic in rejected if self._waiting.add_topic(topic, rejected[topic])}
            failed = {row: rejected[row.topic] for row in batch if row.topic in rejected}
            await self._rows.mark(
                {row.row_id: str(cause) for row, cause in failed.items() if row.topic in waits}
            )
            await self._refuse({row: failed[row] for row in failed if row.topic not in waits})
            await self._relay([row for row in batch if row.topic not in rejected])
        elif not isinstance(error, InvalidArgument):
            raise error
        elif len(batch) == 1:
            await self._refuse({batch[0]: error})
        else:
            # No topic is to blame, so one of the rows is. Halve the batch until it is alone.
            await self._relay(batch[: len(batch) // 2])
            await self._relay(batch[len(batch) // 2 :])

    async def _refuse(self, errors: Mapping[Row, QuorumlogError]) -> None:
        """Mark rows as refused, so that no relay tries them again by itself."""
        texts = {row.row_id: str(error) for row, error in errors.items()}
        locked = await self._rows.mark(texts, is_refused=True)
        self._locked_count += len(locked)
        self._unmarked.update(id for id, _ in locked)
        for row in errors:
            self._hold_key(row)
            if row.row_id not in locked:
                _log.error(
                    "outbox_row_refused",
                    outbox=self._name,
                    id=row.id,
                    topic=row.topic,
                    error=texts[row.row_id],
                )

    def _hold_key(self, refused: Row) -> None:
        if (key := refused.key) is not None:
            self._refused[key] = min(refused.id, self._refused.get(key, refused.id))

    def _refused_before(self, row: Row) -> int | None:
        """Return the id of an earlier row of the same key that is refused."""
        key = row.key if self._refused else None
        refused_id = None if key is None else self._refused.get(key)
        return refused_id if refused_id is not None and refused_id < row.id else None

    async def _mark_held(self, held: Mapping[RowId, int]) -> None:
        """Name the refused row in each row that waits behind it. If the refused row was locked,
        these rows will be listed again with it, and so count as locked too."""
        errors = {row: held_by(id) for row, id in held.items() if id not in self._unmarked}
        locked = await self._rows.mark(errors)
        self._locked_count += len(held) - len(errors) + len(locked)
