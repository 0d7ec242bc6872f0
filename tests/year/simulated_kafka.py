"""A client of Kafka's protocol for one partition, on the connections of :mod:`sim.kafka`."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from quorumlog.errors import Unavailable
from quorumlog.server.kafka.wire.codes import Code
from sim.history import Violation
from sim.kafka.clients import Connection
from sim.kafka.ports import METHOD
from sim.rpc import RpcFabric
from support.kafka_wire import batch_of, records_in
from year.simulated_host import present_process

_REQUEST_S: Final = 30.0
_RETRY_S: Final = 0.25


class Client:
    """Repeats each request at the present leader until it succeeds, for up to ``patience_s``."""

    def __init__(
        self,
        fabric: RpcFabric,
        rng: random.Random,
        servers: Sequence[str],
        topic: str,
        partition: int,
        patience_s: float,
    ) -> None:
        self._fabric = fabric
        self._rng = rng
        self._servers = servers
        self._topic = topic
        self._partition = partition
        self._patience_s = patience_s

    async def send(self, values: Sequence[bytes]) -> list[int]:
        """Append one batch as an idempotent producer, and return its offsets."""
        batch = batch_of(*values, producer=(self._rng.getrandbits(62), 0, 0))
        appended = await self._at_leader(
            lambda wire: wire.produce(self._topic, batch, partition=self._partition)
        )
        return list(range(appended.base_offset, appended.base_offset + len(values)))

    async def read(self) -> dict[int, bytes]:
        earliest = -2
        values: dict[int, bytes] = {}

        async def fetch(wire: Connection) -> Any:
            # Retention may have passed the last offset that was read.
            start = await wire.offset_at(self._topic, earliest, self._partition)
            if start.error_code:
                return start
            offset = max(start.offset, max(values, default=-1) + 1)
            (found,) = await wire.fetch(
                self._topic, offset, first_partition=self._partition, wait_s=0.5
            )
            values.update(records_in(found))
            nonlocal is_at_end
            is_at_end = not found.error_code and offset >= found.high_watermark
            return found

        is_at_end = False
        async with asyncio.timeout(self._patience_s):
            while not is_at_end:
                await self._at_leader(fetch)
        return values

    async def _at_leader(self, request: Callable[[Connection], Awaitable[Any]]) -> Any:
        loop, failure = asyncio.get_running_loop(), "no node is the leader"
        deadline_s = loop.time() + self._patience_s
        while loop.time() < deadline_s:
            try:
                if (leader := await self._find_leader()) is not None:
                    result = await self._ask(leader, request)
                    if not result.error_code:
                        return result
                    failure = Code(result.error_code).name
            except (TimeoutError, EOFError, Unavailable) as error:
                failure = repr(error)
            await asyncio.sleep(_RETRY_S)
        raise Violation(f"Kafka's client fails at {self._topic}/{self._partition}: {failure}")

    async def _find_leader(self) -> str | None:
        server = self._rng.choice(self._servers)
        response = await self._ask(server, lambda wire: wire.metadata([self._topic]))
        addresses = {each.node_id: f"{each.host}:{each.port}" for each in response.brokers}
        leaders = {it.partition_index: it.leader_id for it in response.topics[0].partitions}
        return addresses.get(leaders.get(self._partition))

    async def _ask(self, address: str, request: Callable[[Connection], Awaitable[Any]]) -> Any:
        wire = Connection(self._fabric.open(present_process(), address, METHOD), address)
        try:
            async with asyncio.timeout(_REQUEST_S):
                return await request(wire)
        finally:
            wire.session.cancel()
