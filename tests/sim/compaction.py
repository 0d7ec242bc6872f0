"""Clients of a compacted topic, and the checks of what its replicas remove.

Writers append to a few keys and delete them. Each moves a checkpoint with every append, so its
records must be in the log exactly once. A reader builds a table from the topic, and has a
checkpoint, so it must see every deletion. At the end, all replicas must have exactly the records
that the committed log allows. So must the bucket, if the topic has one.
"""

import asyncio
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from quorumlog.client.client import AsyncClient
from quorumlog.errors import ConditionFailed, OffsetOutOfRange, QuorumlogError
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.key_index.page_read import present_keys
from quorumlog.log.key_index.reading import decode_versioned, read_entries
from quorumlog.log.key_index.truncation import truncation_of
from quorumlog.types import CheckpointMove, NodeId, RaftGroupId, RecordData, VersionedRecord
from sim.history import GroupHistory, Violation
from sim.loop import SimLoop
from sim.machine_faults import FIRST_SEED
from sim.node import SimNode
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from sim.tiering import Tiering
from sim.trace import Trace

COMPACTED_TOPIC: Final = "compacted"

_SHARE: Final = 0.15
_KEYS: Final = (b"a", b"b", b"c", b"d", b"e")
_WRITERS: Final = ("mover-0", "mover-1")
_APPENDS: Final = 60
_LIFETIME: Final = 4
"""Some keys are deleted after this number of further appends of their writer."""

_TIMEOUT_S: Final = 2.0
_LONGEST_PAUSE_S: Final = 0.15
_INPUT_START: Final = 1 << 40
"""The checkpoints of the writers are positions in an imaginary input. They delay no tombstones."""


def with_compaction(drawn: Swarm) -> Swarm:
    """Add a compacted topic to the settings of some seeds."""
    rng = rng_for(drawn.seed, "compaction")
    if drawn.seed < FIRST_SEED or drawn.disk_bytes or drawn.wrong_clocks or rng.random() >= _SHARE:
        return drawn
    return replace(drawn, cleanup=rng.choice(("compact", "compact", "compact", "scavenge")))


class CompactedTopic:
    """Has no clients unless ``swarm.cleanup`` is set. Each client is a process."""

    def __init__(
        self,
        swarm: Swarm,
        loop: SimLoop,
        fabric: RpcFabric,
        addresses: Sequence[str],
        group: Callable[[], int],
        history: Callable[[], GroupHistory],
        trace: Trace,
    ) -> None:
        """``group`` and ``history`` return those of the topic's only partition."""
        self.names = [*_WRITERS, "updater", "table"] if swarm.cleanup else []
        self._swarm = swarm
        self._loop = loop
        self._client = partial(fabric.new_client, addresses)
        self._group = group
        self._history = history
        self._trace = trace
        self._is_over = False
        self._tasks: list[asyncio.Task[None]] = []
        self._appends = dict.fromkeys(_WRITERS, 0)
        self._table: dict[bytes | None, int] = {}
        """The offset of the newest value of each key, as the reader has seen them."""

    @property
    def topics(self) -> dict[str, dict[str, Any]]:
        """The topics that every node must know before the clients start, with their settings."""
        rng = rng_for(self._swarm.seed, "compacted topic")
        config = {
            "key_index": True,
            "cleanup": self._swarm.cleanup,
            "min_compaction_lag_ms": rng.choice((0, 0, 200)),
            "max_compaction_lag_ms": rng.choice((0, 500)),
            "tombstone_retention_ms": rng.choice((0, 0, 300)),
            "max_tombstone_retention_ms": -1,
            "retention_records": rng.choice((-1, -1, -1, 40)),
        }
        return {COMPACTED_TOPIC: config} if self.names else {}

    def start(self) -> None:
        for name in self.names:
            work = {"updater": self._produce, "table": self._read}.get(name, self._write)
            process = Process(name)
            self._tasks.append(self._loop.spawn(process, self._run(work, process), "compacted"))

    async def finish(self) -> None:
        """Wait for all clients."""
        self._is_over = True
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _run(self, work: Any, process: Process) -> None:
        rng = rng_for(self._swarm.seed, f"{process.name}/latency")
        async with self._client(process, rng, _TIMEOUT_S) as client:
            await work(process.name, client, rng)

    # -- clients -------------------------------------------------------------------------------

    async def _write(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        while self._appends[name] < _APPENDS and not self._is_over:
            if self._swarm.cleanup == "scavenge" and rng.random() < 0.2:
                try:
                    await client.truncate_key(COMPACTED_TOPIC, rng.choice(_KEYS), rng.randrange(9))
                except QuorumlogError as error:
                    self._trace.add(f"{name}: {error}")
            await self._append(name, client, rng)
            await asyncio.sleep(rng.uniform(0, _LONGEST_PAUSE_S))

    async def _append(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        """Repeat an append with new record ids until the checkpoint has moved."""
        number = self._appends[name]
        records = [RecordData(f"{name}/{number}".encode(), rng.choice(_KEYS))]
        records += [RecordData(None, key) for key in _KEYS if rng.random() < 0.15]
        # These keys are never used again, so no later record hides that a deletion was missed.
        if number % _LIFETIME == 0:
            records.append(RecordData(f"at {name} {number}".encode(), f"{name} {number}".encode()))
            records.append(RecordData(None, f"{name} {number - _LIFETIME}".encode()))
        move = CheckpointMove(name, _INPUT_START + number, _INPUT_START + number + 1)
        while True:
            try:
                await client.append_keyed(COMPACTED_TOPIC, records, checkpoint=move)
                break
            except ConditionFailed as error:
                if error.checkpoint != (move.start, move.end):
                    raise Violation(f"{move} is refused: {error}") from error
                break
            except QuorumlogError as error:
                self._trace.add(f"{move} is repeated: {error}")
                await asyncio.sleep(_LONGEST_PAUSE_S)
        self._appends[name] += 1

    async def _produce(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        """Send with a producer, whose state must survive the removal of its batches."""
        async with client.producer(COMPACTED_TOPIC, delivery_timeout_s=600) as producer:
            for number in range(_APPENDS):
                if self._is_over:
                    return
                try:
                    await producer.send(f"{name}/{number}".encode(), key=rng.choice(_KEYS))
                except QuorumlogError as error:
                    self._trace.add(f"{name}: {error}")
                await asyncio.sleep(rng.uniform(0, _LONGEST_PAUSE_S))

    async def _read(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        position = 0
        # A slow reader is needed to show that tombstones wait, and a fast one to let them go.
        slowness = rng.choice((0.02, 0.02, 1.0))
        while True:
            is_last = self._is_over and all(task.done() for task in self._tasks[:-1])
            try:
                await client.commit_checkpoint(COMPACTED_TOPIC, name, {0: position})
                if is_last and position == len(self._history().records):
                    return
                position = await self._read_some(client, position, rng, slowness)
            except OffsetOutOfRange:
                position = max(position, self._first_offset())
            except QuorumlogError as error:
                self._trace.add(f"{name}: {error}")
            await asyncio.sleep(0.05 if self._is_over else rng.uniform(0.1, 0.1 + slowness))

    async def _read_some(
        self, client: AsyncClient, position: int, rng: random.Random, slowness: float
    ) -> int:
        """Read from ``position`` on, and return the next position."""
        consumer = client.consumer(COMPACTED_TOPIC, start={0: position}, follow=False)
        async with consumer:
            async for record in consumer:
                if record.value is None:
                    self._table.pop(record.key, None)
                else:
                    self._history().acknowledged(record.offset, record.value)
                    self._table[record.key] = record.offset
                if not self._is_over and rng.random() < 0.2 * slowness:
                    break
            return consumer.position(0)

    # -- checks --------------------------------------------------------------------------------

    def _first_offset(self) -> int:
        history = self._history()
        return history.first_offset if self._swarm.tiers else history.starts[-1].offset

    def _holders(self, nodes: Mapping[NodeId, SimNode]) -> list[SimNode]:
        if not self.names:
            return []
        group = RaftGroupId(self._group())
        return [n for n in nodes.values() if n.host and not n.removed and group in n.host.replicas]

    def is_compacted(self, nodes: Mapping[NodeId, SimNode]) -> bool:
        """Whether every replica has removed all that it ever will."""
        for node in self._holders(nodes):
            group, history = RaftGroupId(self._group()), self._history()
            replica, state = node.host.replicas[group], history.compaction
            work = node.controller._local_compaction._work.get(group)
            index = node.controller.key_indexes.get(group)
            end = max(state.compacted_to, state.scavenged_to, self._first_offset())
            if end < len(history.records) or index is None or index.replica is not replica:
                return False
            if self._swarm.tiers and index.covered_index < replica.applied_index:
                return False
            if any(state) and (work is None or work.replica is not replica or work.done != state):
                return False
        if self._swarm.cleanup == "compact":
            last = len(self._history().records) - 1
            return all(each.value is not None or each.offset == last for each in self._expected())
        return True

    def check(self, nodes: Mapping[NodeId, SimNode], tiering: Tiering) -> None:
        """Check the topic after :meth:`is_compacted`. Raises Violation."""
        if not self.names:
            return
        expected = self._expected()
        start = self._first_offset()
        last = len(self._history().records) - 1
        if last >= start and last not in (each.offset for each in expected):
            raise Violation(f"compaction has removed the last record, at offset {last}")
        uploaded: list[VersionedRecord] = []
        if self._swarm.tiers:
            uploaded = _records_in(tiering.listed_batches(self._group()), start)
            stored = _records_in(tiering.stored_batches(self._group()), start)
            if left := {each.offset for each in stored} - {each.offset for each in expected}:
                raise Violation(f"the bucket still has the erased offsets {sorted(left)}")
        for node in self._holders(nodes):
            self._check_replica(node, uploaded, expected)
        newest = {each.key: each for each in expected}
        live = {key: each.offset for key, each in newest.items() if each.value is not None}
        table = {key: offset for key, offset in self._table.items() if offset >= start}
        if table != live:
            raise Violation(f"a reader has the table {table} instead of {live}")
        for name, count in self._appends.items():
            found = sum(value.startswith(name.encode()) for value in self._history().records)
            if found != count:
                raise Violation(
                    f"{name} has moved its checkpoint {count} times for {found} appends"
                )

    def _check_replica(
        self, node: SimNode, uploaded: list[VersionedRecord], expected: Sequence[VersionedRecord]
    ) -> None:
        group = RaftGroupId(self._group())
        replica = node.host.replicas[group]
        log = replica.log
        found = uploaded + _records_in(log.batches(log.start_index), log.start_offset)
        offsets, wanted = ({each.offset for each in records} for records in (found, expected))
        needed = {each.offset for each in self._expected(by_key=True)}
        if offsets != wanted:
            raise Violation(
                f"{node.node_id} has the offsets {sorted(offsets)}, not {sorted(wanted)}"
            )
        index = node.controller.key_indexes[group]._index
        index.advance(replica.applied_index)
        for key in sorted({each.key for each in _records_in(self._history().committed, 0)}):
            entries = index.entries(key, 0, 1 << 30)
            indexed = [each.offset for each in entries if each.offset < log.start_offset]
            for page in read_entries(log, entries[len(indexed) :]):
                indexed += [offset for _, offset, _, _ in page]
            of_key = [each for each in found if each.key == key and each.offset in needed]
            is_present = bool(of_key) and of_key[-1].value is not None
            listed, _ = present_keys(index, key, None, 1)
            if indexed != [each.offset for each in of_key] or (key in listed) != is_present:
                raise Violation(f"{node.node_id}: the index of {key!r} has {indexed} for {of_key}")

    def _expected(self, *, by_key: bool = False) -> list[VersionedRecord]:
        """The records that remain by the committed state. ``by_key``: only those that a read by key
        finds. It omits deleted tombstones, and also follows truncations after the last record."""
        history = self._history()
        state = history.compaction
        of_key: dict[bytes | None, list[VersionedRecord]] = {}
        for batch in history.committed:
            for record in _records_in([batch], self._first_offset()):
                kept = of_key.setdefault(record.key, [])
                if record.offset < state.compacted_to:
                    kept.clear()
                elif record.value is None and state.scavenged_to:
                    kept[:] = [each for each in kept if each.value is None and not by_key]
                if record.value is not None or record.offset >= state.tombstones_before:
                    kept.append(record)
            truncation = truncation_of(batch.body) if batch.header.kind is Kind.COMMAND else None
            if truncation and (by_key or batch.header.base_offset < state.scavenged_to):
                kept = of_key.get(truncation.key, [])
                kept[:] = [
                    each
                    for each in kept
                    if each.offset >= truncation.before_offset
                    or (each.value is None and not by_key)
                ]
        return sorted((each for kept in of_key.values() for each in kept), key=lambda r: r.offset)


def _records_in(batches: Iterable[Batch], start: int) -> list[VersionedRecord]:
    return [
        record
        for batch in batches
        if batch.header.kind is Kind.RECORDS
        for record in decode_versioned(batch.header, batch.body, start)
    ]
