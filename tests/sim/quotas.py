"""Quotas on all topics of a seed, and a tenant that tries to exceed each limit of its own."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from quorumlog.client.client import AsyncClient
from quorumlog.errors import OutcomeUnknown, QuorumlogError, QuotaExceeded
from sim.history import Violation
from sim.loop import SimLoop
from sim.machines import Machines
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for

QUOTA_SEEDS: Final = range(14_000_000, 15_000_000)
"""All of these seeds have this workload."""
_FIRST_SEED: Final = 100_000_000
"""From here on, this share of the seeds has it. Earlier seeds keep their meaning."""
_SHARE: Final = 0.05

_FLOODED: Final = "tenant.flooded"
_FILLED: Final = "tenant.filled"
_CLIENT: Final = "tenant"
_TIMEOUT_S: Final = 60.0

_BYTES_S: Final = 1024
_FLOOD_S: Final = 6
"""The records of one flood take this time at the rate."""
_VALUE_BYTES: Final = 256
_STORED_BYTES: Final = 4096
_PARTITIONS: Final = 4


def with_quotas(drawn: Swarm) -> Swarm:
    """A disk of a limited size has no room for the tenant."""
    seed = drawn.seed
    is_drawn = seed >= _FIRST_SEED and rng_for(seed, "has quotas").random() < _SHARE
    return replace(drawn, quotas=(is_drawn or seed in QUOTA_SEEDS) and not drawn.disk_bytes)


class Tenant:
    def __init__(
        self,
        swarm: Swarm,
        loop: SimLoop,
        fabric: RpcFabric,
        machines: Machines,
        elections: Callable[[str], int],
    ) -> None:
        """``elections`` returns the number of leaders that a topic has had."""
        self._elections = elections
        self._is_calm = asyncio.Event()
        self._flooded: list[bytes] = []
        self.names = [_CLIENT] if swarm.quotas else []
        self.topics: dict[str, dict[str, Any]] = {
            name: {"partitions": 1, "retention_records": -1, "retention_ms": -1}
            for name in (_FLOODED, _FILLED)
            if swarm.quotas
        }
        self._loop = loop
        self._machines = machines
        self._rng = rng_for(swarm.seed, "tenant")
        self._client = partial(fabric.new_client, machines.servers)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        if self.names:
            process = Process(_CLIENT)
            self._task = self._loop.spawn(process, self._work(process), "tenant")

    async def finish(self) -> None:
        """Raises Violation."""
        if self._task is not None:
            self._loop.end_s += 4 * _FLOOD_S
            self._is_calm.set()
            await self._task

    async def _work(self, process: Process) -> None:
        rng = self._rng
        async with self._client(process, rng, _TIMEOUT_S) as client:
            await client.set_quota(
                "prefix:",
                write_bytes_s=rng.choice((10_000, 100_000)),
                read_bytes_s=rng.choice((20_000, 100_000)),
                requests_s=rng.choice((100, 1000)),
            )
            await client.set_quota("prefix:tenant.", partitions=_PARTITIONS)
            await client.set_quota(f"prefix:{_FLOODED}", write_bytes_s=_BYTES_S)
            await client.set_quota(f"prefix:{_FILLED}", stored_bytes=_STORED_BYTES)
            await asyncio.gather(self._flood(client), self._fill(client), self._create(client))
            await self._is_calm.wait()
            await self._flood(client)

    async def _flood(self, client: AsyncClient) -> None:
        """No record may fail, and none may pass another."""
        count = _FLOOD_S * _BYTES_S // _VALUE_BYTES
        values = [_value(len(self._flooded) + number) for number in range(count)]
        self._flooded += values
        began_s, elections = self._loop.time(), self._elections(_FLOODED)
        # A node that lags in the metadata has no quota yet.
        is_limited = all(
            f"prefix:{_FLOODED}" in node.metadata.quotas.by_subject
            for node in self._machines.members
            if node.ready
        )
        options = {"delivery_timeout_s": _TIMEOUT_S, "batch_bytes": 2 * _VALUE_BYTES}
        async with client.producer(_FLOODED, **options) as producer:
            await asyncio.gather(*[await producer.submit(value) for value in values])
        took_s = self._loop.time() - began_s
        # Each leader has a rate of its own. The burst and the last message pass at once.
        if is_limited and took_s < _FLOOD_S / 4 and self._elections(_FLOODED) == elections:
            raise Violation(f"a flood for {_FLOOD_S} s was accepted in {took_s:.1f} s")
        if (found := await _values_of(client, _FLOODED)) != self._flooded:
            raise Violation(f"a throttled producer has written {[it[:4] for it in found]}")

    async def _fill(self, client: AsyncClient) -> None:
        """A refused record must not be in the log, and an acknowledged one must."""
        acknowledged, unknown = [], []
        async with client.producer(_FILLED, delivery_timeout_s=_TIMEOUT_S) as producer:
            for number in range(10 * _STORED_BYTES // _VALUE_BYTES):
                try:
                    await producer.send(_value(number))
                    acknowledged.append(_value(number))
                except OutcomeUnknown:
                    unknown.append(_value(number))
                except QuotaExceeded:
                    break
                await asyncio.sleep(0.1)
            else:
                raise Violation("a topic has taken ten times its stored_bytes")
        found = [it for it in await _values_of(client, _FILLED) if it not in unknown]
        if found != acknowledged:
            raise Violation(f"{len(acknowledged)} records were acknowledged, {len(found)} stored")

    async def _create(self, client: AsyncClient) -> None:
        async def create(name: str) -> None:
            while True:
                with suppress(QuorumlogError):
                    with suppress(QuotaExceeded):
                        await client.create_topic(name, replicas=3, exist_ok=True)
                    return
                await asyncio.sleep(0.2)

        await asyncio.gather(*(create(f"tenant.{number}") for number in range(_PARTITIONS)))
        topics = [it for it in self._machines.metadata.topics() if it.name.startswith("tenant.")]
        if len(topics) > _PARTITIONS:
            raise Violation(f"a quota of {_PARTITIONS} partitions has allowed {len(topics)}")


def _value(number: int) -> bytes:
    return b"%04d" % number + bytes(_VALUE_BYTES - 4)


async def _values_of(client: AsyncClient, topic: str) -> list[bytes]:
    end = await client.offset(topic, 0, "latest")
    async with client.consumer(topic) as consumer:
        records = aiter(consumer)
        return [(await anext(records)).value for _ in range(end)]
