"""Clients that append to keys with expected versions, and the checks of versions and indexes."""

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import starmap
from types import SimpleNamespace
from typing import Any, Final

from quorumlog.client.client import AsyncClient
from quorumlog.errors import ConditionFailed, QuorumlogError
from quorumlog.log.format.batch import Kind
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.log.key_index.reading import decode_versioned
from quorumlog.log.key_index.store import MemoryKeyStore
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.types import ABSENT, Appended, NodeId, RaftGroupId, RecordData, VersionedRecord
from sim.history import GroupHistory, Violation
from sim.loop import SimLoop
from sim.node import SimNode
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from sim.trace import Trace

KEYED_TOPIC: Final = "keyed"

_KEYS: Final = (b"a", b"b", b"c")
_APPENDS: Final = 40
"""The maximum number of appends of a client."""

_TIMEOUT_S: Final = 2.0
_LONGEST_PAUSE_S: Final = 0.2
_MANY: Final = 1 << 30


class KeyedWriters:
    """``swarm.keyed`` clients. Each is a process."""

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
        self.names = [f"keyed-{number}" for number in range(swarm.keyed)]
        self._swarm = swarm
        self._loop = loop
        self._client = partial(fabric.new_client, addresses)
        self._group = group
        self._history = history
        self._trace = trace
        self._acknowledged: dict[bytes, Appended] = {}
        """The results by the id of the first record."""
        self._pending: dict[bytes, int] = {}
        """For each append without a result, the end of the partition before it."""
        self._refused: set[bytes] = set()
        self._is_over = False
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def topics(self) -> dict[str, dict[str, Any]]:
        """The topics that every node must know before the clients start, with their settings."""
        return {KEYED_TOPIC: {"key_index": True}} if self.names else {}

    def start(self) -> None:
        for name in self.names:
            process = Process(name)
            works = [self._work(name, process, self._append)]
            if name == self.names[0]:
                works.append(self._work(f"{name} burst", process, self._burst))
            self._tasks += [self._loop.spawn(process, work, "keyed") for work in works]

    async def finish(self) -> None:
        """Wait for all clients."""
        self._is_over = True
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _work(self, name: str, process: Process, step: Callable[..., Any]) -> None:
        rng = rng_for(self._swarm.seed, f"{name}/latency")
        for number in range(_APPENDS):
            if self._is_over:
                return
            async with self._client(process, rng, _TIMEOUT_S) as client:
                try:
                    await step(f"{name} {number}".encode(), client, rng)
                except QuorumlogError as error:
                    self._trace.add(f"{name}: {error}")
            await asyncio.sleep(rng.uniform(0, _LONGEST_PAUSE_S))

    async def _burst(self, name: bytes, client: AsyncClient, rng: random.Random) -> None:
        """Let several tasks append, mostly to keys of their own. Their appends and reads share
        calls, and the later ones use streams."""

        async def write(writer: int, key: bytes) -> None:
            for version in range(2):
                record_id = b"%s %d %d" % (key, writer, version)
                records = [RecordData(record_id, key, {RECORD_ID: record_id})]
                expected = {key: version - 1 if version else ABSENT}
                appended = await self._decided(client, record_id, records, expected)
                if appended is None:
                    return
                if appended.versions != (version,):
                    raise Violation(f"{record_id!r} has the versions {appended.versions}")
                newest = await client.newest(KEYED_TOPIC, key)
                is_deleted = self._history().first_offset > appended.offset
                if not is_deleted and (newest is None or newest.value != record_id):
                    raise Violation(f"a read after {record_id!r} has returned {newest}")

        keys = [b"%s %d" % (name, number) for number in (0, 1, 2, rng.randrange(2, 4))]
        writes = starmap(write, enumerate(keys))
        for outcome in await asyncio.gather(*writes, return_exceptions=True):
            if outcome is not None and not isinstance(outcome, ConditionFailed):
                raise outcome

    async def _append(self, record_id: bytes, client: AsyncClient, rng: random.Random) -> None:
        """Append to a key with its newest version, and repeat the request until it has a result."""
        key, other = rng.sample(_KEYS, 2)
        if rng.random() < 0.05:
            # A repeated append is recognised only while its records exist.
            end = min([len(self._history().records), *self._pending.values()])
            await client.delete_before(KEYED_TOPIC, 0, rng.randint(0, end))
        # Some appends claim a key without reading it. A late attempt may find it absent again.
        newest = await client.newest(KEYED_TOPIC, key) if rng.random() < 0.7 else None
        records = [RecordData(record_id, key, {RECORD_ID: record_id})]
        if rng.random() < 0.3:
            records += [RecordData(record_id + b" too", other), RecordData(None, key)]
        expected = {key: ABSENT if newest is None or newest.value is None else newest.version}
        appended = await self._decided(client, record_id, records, expected)
        if appended is None:
            return
        if newest is not None and newest.value is not None:
            next_version = newest.version + 1
            if appended.versions[0] != next_version and not self._was_deleted(newest):
                raise Violation(
                    f"{record_id!r} has version {appended.versions[0]} instead of {next_version}"
                )

    async def _decided(
        self, client: AsyncClient, record_id: bytes, records: list[RecordData], expected: Any
    ) -> Appended | None:
        """Repeat an append until it has a result. None: the simulation ends first."""
        self._pending[record_id] = len(self._history().records)
        while True:
            try:
                appended = await client.append_keyed(KEYED_TOPIC, records, expected=expected)
                break
            except ConditionFailed:
                del self._pending[record_id]
                self._refused.add(record_id)
                raise
            except QuorumlogError as error:
                self._trace.add(f"{record_id!r} is repeated: {error}")
                if self._is_over:
                    return None
                await asyncio.sleep(_LONGEST_PAUSE_S)
        del self._pending[record_id]
        self._acknowledged[record_id] = appended
        return appended

    def _was_deleted(self, record: VersionedRecord) -> bool:
        return self._history().first_offset > record.offset

    def has_indexes(self, nodes: Mapping[NodeId, SimNode]) -> bool:
        """Whether every replica of the topic has its key index."""
        group = RaftGroupId(self._group()) if self.names else None
        for node in nodes.values():
            replica = node.host.replicas.get(group) if node.host and not node.removed else None
            if replica is not None and node.controller is not None:
                index = node.controller.key_indexes.get(group)
                if index is None or index.replica is not replica:
                    return False
                if self._swarm.tiers and index.covered_index < replica.applied_index:
                    return False
        return True

    def check(self, nodes: Mapping[NodeId, SimNode]) -> None:
        """Check the topic after everything was committed and applied.

        Raises:
            Violation: an append is missing, duplicated, or committed despite its refusal, versions
                have gaps, or the index of a node differs from the log.
        """
        if not self.names:
            return
        records = self._committed()
        self._check_acknowledged(records)
        self._check_versions(records)
        group = RaftGroupId(self._group())
        for node in nodes.values():
            replica = node.host.replicas.get(group) if node.host and not node.removed else None
            if replica is None or node.controller is None:
                continue
            if self._swarm.tiers:
                older = SimpleNamespace(
                    start_offset=self._history().first_offset, needs_deletions=False
                )
                rebuilt = KeyIndex(replica.log, MemoryKeyStore(), older)
                rebuilt.add_older(self._history().committed)
            else:
                rebuilt = KeyIndex(replica.log, MemoryKeyStore())
            rebuilt.advance(replica.applied_index)
            index = node.controller.key_indexes[group]
            index._index.advance(replica.applied_index)
            for key in _KEYS:
                found = index._index.entries(key, 0, _MANY)
                if found != rebuilt.entries(key, 0, _MANY):
                    raise Violation(f"{node.node_id}: the index of {key!r} differs from the log")
                known = [each.version for each in records if each.key == key]
                versions = [each.version for each in found]
                if versions != known[len(known) - len(versions) :]:
                    raise Violation(f"{node.node_id}: {key!r} has the versions {versions}")

    def _committed(self) -> list[VersionedRecord]:
        return [
            record
            for batch in self._history().committed
            if batch.header.kind is Kind.RECORDS
            for record in decode_versioned(batch.header, batch.body)
        ]

    def _check_acknowledged(self, records: Sequence[VersionedRecord]) -> None:
        found: dict[bytes, list[VersionedRecord]] = {}
        for record in records:
            if RECORD_ID in record.headers:
                found.setdefault(record.headers[RECORD_ID], []).append(record)
        if both := sorted(self._refused.intersection(found)):
            raise Violation(f"{both} were refused, but are committed")
        start = self._history().first_offset
        for record_id, appended in self._acknowledged.items():
            places = [each.offset for each in found.get(record_id, [])]
            if appended.offset not in places or (len(places) > 1 and places[0] >= start):
                raise Violation(f"{record_id!r} was acknowledged at {appended}, but is at {places}")

    def _check_versions(self, records: Sequence[VersionedRecord]) -> None:
        start = self._history().first_offset
        newest: dict[bytes | None, VersionedRecord] = {}
        for record in records:
            before = newest.get(record.key)
            follows = record.version == (0 if before is None else before.version + 1)
            begins_again = before is not None and record.version == 0 and before.offset < start
            if not follows and not begins_again:
                raise Violation(f"{record} follows {before}")
            newest[record.key] = record
