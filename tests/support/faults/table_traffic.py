"""Clients of a table and of a lock in a cluster of real processes, and the checks of their
history."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from quorumlog import AsyncClient
from quorumlog.coordination.models import Change
from quorumlog.errors import OutcomeUnknown, Overloaded, QuorumlogError, Unavailable
from support.history.tables import (
    REGISTERS,
    Contradiction,
    Exclusion,
    RegisterClient,
    TableOperation,
    check_fenced,
    check_table,
)

_CLIENTS: Final = 3
_TTL_S: Final = 1.0
_TIMEOUT_S: Final = 2.0
_FENCED, _HELD, _EXPIRING = "fenced", "held", "expiring"


class TableTraffic:
    """Some clients read and write keys. Others hold a lock, and write also when it is lost."""

    def __init__(self, servers: Sequence[str], table: str, rng: random.Random) -> None:
        self.operations: list[TableOperation] = []
        self.lock = Exclusion("lock")
        self._servers = servers
        self._table = table
        self._rng = rng
        self._is_over = False

    async def run(self, faults: Callable[[], Awaitable[object]]) -> None:
        """Run the clients until ``faults`` returns. Raises Contradiction."""
        async with AsyncClient(*self._servers) as client:
            await client.create_topic(self._table, replicas=3, config={"table": True})
            async with asyncio.TaskGroup() as tasks:
                for number in range(_CLIENTS):
                    tasks.create_task(self._use_registers(f"client-{number}"))
                    tasks.create_task(self._use_lock())
                tasks.create_task(self._let_keys_expire())
                await faults()
                self._is_over = True
            changes = await self._all_changes(client)
        check_table(self.operations, (each for each in changes if each.key.startswith(REGISTERS)))
        for key in (_FENCED, _HELD):
            check_fenced(key, (each.value for each in changes if each.key == key))

    async def _all_changes(self, client: AsyncClient) -> list[Change[bytes]]:
        table = client.table(self._table)
        last, watch = await table.put("last", b""), table.watch(start_revision=1)
        changes: list[Change[bytes]] = []
        while watch.next_revision <= last:
            changes += await watch.poll()
        return changes

    def _client(self) -> AsyncClient:
        return AsyncClient(*self._servers, request_timeout_s=_TIMEOUT_S)

    async def _use_registers(self, name: str) -> None:
        registers = RegisterClient(name, self._rng, time.monotonic, self.operations)
        async with self._client() as client:
            table = client.table(self._table)
            while not self._is_over:
                with suppress(Unavailable, OutcomeUnknown, Overloaded):
                    await self._rng.choice((registers.read, registers.write))(table)
                await asyncio.sleep(self._rng.uniform(0, 0.03))

    async def _use_lock(self) -> None:
        async with self._client() as client:
            table = client.table(self._table)
            while not self._is_over:
                with suppress(QuorumlogError):
                    async with table.lock("lock", ttl_s=_TTL_S, timeout_s=_TIMEOUT_S) as held:
                        self.lock.acquired(held, 1)
                        await asyncio.sleep(self._rng.uniform(0, 0.3))
                        await table.put(_FENCED, b"%d" % held.token, fencing_token=held.token)
                        await held.transaction().put(_HELD, b"%d" % held.token).commit()
                await asyncio.sleep(self._rng.uniform(0, 0.03))

    async def _let_keys_expire(self) -> None:
        async with self._client() as client:
            table = client.table(self._table)
            while not self._is_over:
                sent_s = time.monotonic()
                with suppress(Unavailable, OutcomeUnknown, Overloaded):
                    await table.put(_EXPIRING, b"", ttl_s=_TTL_S)
                    while not self._is_over and await table.get(_EXPIRING) is not None:
                        await asyncio.sleep(0.05)
                    if not self._is_over and (age_s := time.monotonic() - sent_s) < _TTL_S:
                        raise Contradiction(f"a key has expired after {age_s} of {_TTL_S} s")
