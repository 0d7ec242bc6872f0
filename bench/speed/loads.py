"""The client of one side: ``python -m bench.speed.loads LOAD SERVER...``.

It prepares a load, and prints where it has imported quorumlog from. Then it runs the load for each
line of its input, which is a number of seconds, and prints a :class:`Run` as JSON. It also runs
with the code of earlier commits, so it uses only the public API of release 0.5.
"""

import asyncio
import contextlib
import itertools
import json
import random
import struct
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import asdict, dataclass
from functools import partial
from typing import Final

import uvloop

import quorumlog
from quorumlog import AsyncClient, QuorumlogError, RecordData
from quorumlog.eventstore import NewEvent

NODES: Final = 3

_VALUE: Final = random.Random(0).randbytes(1024)
_HEADERS: Final = {"type": b"paid", "traceparent": b"00-%s-%s-01" % (b"a" * 32, b"b" * 16)}
_DUE: Final = struct.Struct("d")
_STEADY_PER_S: Final = 2_000
_TICK_S: Final = 0.001
_BULK_RECORDS: Final = 10_000
_REPLAYED_RECORDS: Final = 50_000
_STREAMS: Final = 5_000
_EVENTS_PER_STREAM: Final = 10
_IMPORT_EVENTS: Final = 100
_RUN_TIMEOUT_S: Final = 120.0


@dataclass(frozen=True)
class Run:
    """What a load has done without a pause."""

    latencies_s: list[float]
    """One for each operation."""
    client_cpu_s: float


Runner = Callable[[float], Awaitable[list[float]]]
"""Works for about this many seconds, and returns the latency of each operation."""


def _records(count: int) -> list[RecordData]:
    return [RecordData(_VALUE, b"customer-%d" % number, _HEADERS) for number in range(count)]


async def _repeat(operation: Callable[[], Awaitable[object]], seconds: float) -> list[float]:
    latencies_s: list[float] = []
    end_s = time.monotonic() + seconds
    while not latencies_s or time.monotonic() < end_s:
        began_s = time.monotonic()
        await operation()
        latencies_s.append(time.monotonic() - began_s)
    return latencies_s


@contextlib.asynccontextmanager
async def _lone(client: AsyncClient, topic: str) -> AsyncIterator[Runner]:
    await client.create_topic(topic, replicas=NODES)
    async with client.producer(topic) as producer:
        yield partial(_repeat, partial(producer.send, _VALUE[:200], key=b"one", headers=_HEADERS))


@contextlib.asynccontextmanager
async def _steady(partitions: int, client: AsyncClient, topic: str) -> AsyncIterator[Runner]:
    """A latency lasts from when a record was due until a consumer group has it."""
    keys = random.Random(0)
    errors: list[QuorumlogError] = []

    def answered(outcome: object) -> None:
        if isinstance(outcome, QuorumlogError):
            errors.append(outcome)

    async def send(count: int) -> None:
        began_s = time.monotonic()
        for number in range(count):
            due_s = began_s + number / _STEADY_PER_S
            if due_s > time.monotonic():
                await asyncio.sleep(_TICK_S)
            value = _DUE.pack(min(due_s, time.monotonic())) + _VALUE[_DUE.size :]
            await producer.produce(value, answered, key=keys.randbytes(8), headers=_HEADERS)
        await producer.flush()
        if errors:
            raise errors[0]

    async def receive(count: int) -> list[float]:
        latencies_s = []
        for _ in range(count):
            (due_s,) = _DUE.unpack_from((await anext(records)).value or b"")
            latencies_s.append(time.monotonic() - due_s)
        return latencies_s

    async def run(seconds: float) -> list[float]:
        count = max(1, round(seconds * _STEADY_PER_S))
        _, latencies_s = await asyncio.gather(send(count), receive(count))
        return latencies_s

    await client.create_topic(topic, partitions, NODES)
    async with (
        client.producer(topic) as producer,
        client.consumer(topic, group=topic, auto_commit_s=5) as consumer,
    ):
        records = aiter(consumer)
        await asyncio.gather(*(producer.send(_VALUE, partition=each) for each in range(partitions)))
        await receive(partitions)
        yield run


@contextlib.asynccontextmanager
async def _bulk(client: AsyncClient, topic: str) -> AsyncIterator[Runner]:
    await client.create_topic(topic, replicas=NODES)
    async with client.producer(topic) as producer:
        yield partial(_repeat, partial(producer.send_many, _records(_BULK_RECORDS)))


@contextlib.asynccontextmanager
async def _replay(client: AsyncClient, topic: str) -> AsyncIterator[Runner]:
    async def replay() -> None:
        found = 0
        async with client.consumer(topic, follow=False) as consumer:
            async for record in consumer:
                found += record.value == _VALUE and record.headers["type"] == b"paid"
        if found != _REPLAYED_RECORDS:
            raise RuntimeError(f"the replay has {found} of {_REPLAYED_RECORDS} records")

    await client.create_topic(topic, replicas=NODES)
    async with client.producer(topic) as producer:
        await producer.send_many(_records(_REPLAYED_RECORDS))
    yield partial(_repeat, replay)


@contextlib.asynccontextmanager
async def _command(client: AsyncClient, topic: str) -> AsyncIterator[Runner]:
    """A command loads a stream, and appends an event. No stream recurs before all were used."""
    rng = random.Random(0)
    streams = [f"order-{rng.randbytes(8).hex()}" for _ in range(_STREAMS)]
    next_streams = itertools.cycle(sorted(streams))
    store = client.event_store(topic)

    def event() -> NewEvent:
        return NewEvent({"amount": 1, "reference": rng.randbytes(50).hex()}, "paid")

    async def command() -> None:
        stream = next(next_streams)
        loaded = await store.load(stream)
        if sum(each.data["amount"] for each in loaded.events) < _EVENTS_PER_STREAM:
            raise RuntimeError(f"{stream} has only {len(loaded.events)} events")
        await store.append(stream, event(), expected=loaded.version)

    imported = streams * _EVENTS_PER_STREAM
    for start in range(0, len(imported), _IMPORT_EVENTS):
        chunk = imported[start : start + _IMPORT_EVENTS]
        await store.append_batch([(stream, event()) for stream in chunk])
    yield partial(_repeat, command)


@dataclass(frozen=True)
class Load:
    """An operation that is repeated, and how its topic is prepared."""

    title: str
    prepare: Callable[[AsyncClient, str], contextlib.AbstractAsyncContextManager[Runner]]


# Those that leave the most work to the nodes and the disk come last.
LOADS: Final = {
    "lone": Load("a lone record", _lone),
    "command": Load("a command on an event store", _command),
    "12": Load(f"12 partitions at {_STEADY_PER_S:,}/s", partial(_steady, 12)),
    "100": Load(f"100 partitions at {_STEADY_PER_S:,}/s", partial(_steady, 100)),
    "replay": Load(f"a replay of {_REPLAYED_RECORDS:,} records", _replay),
    "bulk": Load(f"a bulk write of {_BULK_RECORDS:,} records", _bulk),
}


async def _serve(name: str, servers: list[str]) -> None:
    async with (
        AsyncClient(*servers) as client,
        asyncio.timeout(_RUN_TIMEOUT_S) as preparation,
        LOADS[name].prepare(client, f"load-{name}") as run,
    ):
        preparation.reschedule(None)
        print(quorumlog.__file__, flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            seconds = float(line)
            before_s = time.process_time()
            async with asyncio.timeout(seconds + _RUN_TIMEOUT_S):
                latencies_s = await run(seconds)
            print(json.dumps(asdict(Run(latencies_s, time.process_time() - before_s))), flush=True)


if __name__ == "__main__":
    uvloop.run(_serve(sys.argv[1], sys.argv[2:]))
