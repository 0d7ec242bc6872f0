"""A service that sends small records on a fixed schedule, and measures their latency.

It runs as a process. As a task or a thread of the demo, it would also measure how long the replay
holds the GIL. All times come from ``time.monotonic``, which is the same in both processes.
"""

import asyncio
import contextlib
import json
import math
import sys
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from quorumlog import AsyncClient

TOPIC: Final = "bookings"
RECORDS_PER_S: Final = 100

_VALUE: Final = bytes(200)
_INTERVAL_S: Final = 1 / RECORDS_PER_S
_ROOT: Final = Path(__file__).parents[2]


class ServiceFailed(Exception):
    """The process of the service has exited with an error."""


class Write(NamedTuple):
    due_s: float
    latency_s: float
    """From when it was due until its acknowledgement, so a stall counts for all that it delays."""


class Latency(NamedTuple):
    p50_s: float
    p99_s: float


def latency_between(writes: Sequence[Write], start_s: float, end_s: float) -> Latency:
    """Of the writes that were due in this time, and the one before, so that there always is one."""
    found = sorted(each.latency_s for each in writes if start_s - _INTERVAL_S <= each.due_s < end_s)
    return Latency(*(found[math.ceil(len(found) * share) - 1] for share in (0.5, 0.99)))


@contextlib.asynccontextmanager
async def running(servers: Sequence[str]) -> AsyncIterator[list[Write]]:
    """Run the service during the block. The list has its writes after the block.

    Raises:
        ServiceFailed.
    """
    # In its own session, so that Ctrl-C reaches only the demo, which then kills it.
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", __name__, *servers),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        cwd=_ROOT,
        start_new_session=True,
    )
    writes: list[Write] = []
    try:
        if process.stdout and await process.stdout.readline():
            yield writes
        output, _ = await process.communicate(b"stop\n")
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    if process.returncode:
        raise ServiceFailed(f"the service exited with {process.returncode}: see its error above")
    writes += [Write(*each) for each in json.loads(output)]


async def _serve(servers: Sequence[str]) -> None:
    """Print a line when the schedule begins, and all writes after a line on standard input."""
    writes: list[Write] = []

    async def write(due_s: float) -> None:
        await producer.send(_VALUE)
        writes.append(Write(due_s, time.monotonic() - due_s))

    async with AsyncClient(*servers) as client, client.producer(TOPIC) as producer:
        await producer.send(_VALUE)  # waits for the election and the connection
        due_s = time.monotonic()
        print("started", flush=True)
        async with asyncio.TaskGroup() as tasks:
            stop = tasks.create_task(asyncio.to_thread(sys.stdin.readline))
            while not stop.done() or due_s <= time.monotonic():
                await asyncio.sleep(due_s - time.monotonic())
                tasks.create_task(write(due_s))
                due_s += _INTERVAL_S
    print(json.dumps(writes))


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[1:]))
