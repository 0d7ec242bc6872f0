"""A helper process that renews the leases of its parent, whose threads compete for the GIL.

:mod:`quorumlog.client.renewer` starts it, and describes its input: JSON lines that name clients and
leases. For each lease it runs a task, which writes the time of each confirmed renewal to shared
memory. There the parent sees that its lease is still valid.

It renews a lease only while its parent uses the processor. An idle parent renews its leases itself,
and a parent that has ended, is suspended or hangs must lose them. So must a parent whose event loop
has stopped while other code runs, because it could not release them any more.

The shared memory has a *slot* of two integers for each lease: its *serial*, and the time in ms at
which its last confirmed renewal was sent. Slots are used again, so the parent trusts the time only
if the slot has the serial of its lease. The line ``runs`` reports that the event loop of a client
has had a turn. ``RENEW_AFTER`` is the fraction of the time to live between two renewals.
"""

import asyncio
import json
import mmap
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from quorumlog._base.runtime.tasks import TaskGroup
from quorumlog._shared.net.tls.settings import Tls
from quorumlog.client.client import AsyncClient
from quorumlog.client.directory.connector import connector_of
from quorumlog.client.known_store import KnownStore
from quorumlog.client.renewer import MEMORY_BYTES, MEMORY_DESCRIPTOR
from quorumlog.client.tables import ClusterTable
from quorumlog.coordination.leases import RENEW_AFTER
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.topic_id import TopicId

_BUSY_SHARE: Final = 0.02
"""The parent is busy if it uses this share of one processor. It is low, because the machine may be
overloaded."""
_SAMPLE_FRACTION: Final = 0.02
"""The fraction of the time to live for which the parent's use of the processor is measured. A
suspended parent keeps its lease this much longer at most."""
_MAX_SAMPLE_S: Final = 0.2
_IDLE_FRACTION: Final = 0.1
"""The fraction of the time to live between two samples of an idle parent."""
_PATIENCE_TTLS: Final = 10
"""An event loop that is silent for this multiple of the time to live is not just waiting for the
GIL."""
_LINE_BYTES: Final = 1024 * 1024
_SERIAL, _SENT_MS = 0, 1
"""The indexes of the two integers in the slot of a lease."""


@dataclass(slots=True)
class _Client:
    """The counterpart of one client of the parent.

    Attributes:
        own: this process's client of the same cluster or directory.
        ran_s: when the event loop of the parent's client last had a turn, in monotonic time.
    """

    own: AsyncClient
    ran_s: float = 0.0


async def main(parent: int) -> None:
    lines = asyncio.StreamReader(_LINE_BYTES)
    protocol = asyncio.StreamReaderProtocol(lines)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    memory = memoryview(mmap.mmap(MEMORY_DESCRIPTOR, MEMORY_BYTES)).cast("q")
    clients: dict[int, _Client] = {}
    renewing: dict[int, asyncio.Task[None]] = {}
    async with TaskGroup() as tasks:
        tasks.create_task(_exit_with(parent))
        async for line in lines:
            match json.loads(line):
                case "open", client, servers, tls, token:
                    clients[client] = _Client(_new_client(servers, tls and Tls(**tls), token))
                case "runs", client:
                    clients[client].ran_s = time.monotonic()
                case "close", client:
                    tasks.create_task(clients.pop(client).own.close())
                case "renew", slot, serial, client, name, topic_id, lease, ttl_s:
                    clients[client].ran_s = time.monotonic()
                    table = ClusterTable(clients[client].own._table_calls, name)
                    table.bind(TopicId(topic_id))
                    shared = memory[2 * slot : 2 * slot + 2]
                    shared[_SENT_MS] = 0  # first, because it is the time of another lease
                    shared[_SERIAL] = serial
                    renewing[slot] = tasks.create_task(
                        _renew(clients[client], table, lease, ttl_s, shared, parent)
                    )
                case "end", slot:
                    renewing.pop(slot).cancel()
        # The parent has closed the input. Leaving the task group would wait for the tasks.
        os._exit(0)


def _new_client(
    servers: list[str] | dict[str, Any], tls: Tls | None, token: str | dict[str, str]
) -> AsyncClient:
    if isinstance(servers, dict):
        return AsyncClient(connector=connector_of(KnownStore.from_json(servers)))
    return AsyncClient(
        *servers, tls=tls, token=Path(token["file"]) if isinstance(token, dict) else token
    )


async def _renew(
    client: _Client,
    table: ClusterTable,
    lease: int,
    ttl_s: float,
    shared: "memoryview[int]",
    parent: int,
) -> None:
    """Renew one lease whenever the parent is busy, until this task is cancelled."""
    while True:
        has_stopped = time.monotonic() - client.ran_s > _PATIENCE_TTLS * ttl_s
        if has_stopped or not await _is_busy(parent, min(_SAMPLE_FRACTION * ttl_s, _MAX_SAMPLE_S)):
            await asyncio.sleep(_IDLE_FRACTION * ttl_s)
        else:
            sent_s = table.now_s()
            try:
                async with asyncio.timeout(2 * RENEW_AFTER * ttl_s):
                    await table.write(pb.Command(renew=lease))
                shared[_SENT_MS] = int(sent_s * 1000)
                await asyncio.sleep(sent_s + RENEW_AFTER * ttl_s - table.now_s())
            except InvariantViolation:
                raise
            except (QuorumlogError, TimeoutError):
                pass  # the parent finds out by itself if the lease has ended


async def _is_busy(process: int, sample_s: float) -> bool:
    """Measure for ``sample_s`` whether ``process`` uses the processor."""
    # This is how Linux numbers the clock of a process's CPU time. Python lacks the function for it,
    # clock_getcpuclockid(3).
    clock = ~process << 3 | 2
    try:
        used_s = time.clock_gettime(clock)
        await asyncio.sleep(sample_s)
        return time.clock_gettime(clock) - used_s > _BUSY_SHARE * sample_s
    except OSError:
        os._exit(0)  # the process has ended


async def _exit_with(parent: int) -> None:
    """Exit when the parent has ended.

    The end of the input is not enough: a child of the parent may keep the pipe open.
    """
    while os.getppid() == parent:  # noqa: ASYNC110  # there is no event for this
        await asyncio.sleep(1)
    os._exit(0)


if __name__ == "__main__":
    os.closerange(MEMORY_DESCRIPTOR + 1, os.sysconf("SC_OPEN_MAX"))  # such as inherited sockets
    asyncio.run(main(int(sys.argv[1])))
