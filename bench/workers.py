"""One node with one worker and with two, under a load generator that takes little CPU time; and
the costs from which docs/operations/capacity.md is worked out.

The generator sends the same ready-made message again and again, on one produce stream for each
worker. Its batches have no producer id, so the node appends each of them.
"""

import asyncio
import os
import shutil
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from bench.figures import Figure, Scale, in_turns, median_ratio, percent
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import AsyncClient, Client
from quorumlog.client.admin.member_views import workers_of
from quorumlog.client.grpc_transport import GrpcConnector
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import RecordData

_TOPIC: Final = "load"
_PARTITIONS: Final = 2
_BATCHES: Final = ((10, 100), (100, 100), (16, 1024))
"""The number of records, and the bytes of each. The last one is measured only with replicas."""
_PACKED: Final = 64
"""Requests in one message, as a client with many producers sends them."""
_WINDOW: Final = 4 * _PACKED
"""Unanswered requests of each partition."""
_WARM_UP_S: Final = 0.25
_SEND_S: Final = 0.75
_TURNS: Final = 3
"""In each round. They are short, because the speed of a virtual machine changes within seconds."""

_IDLE_CLUSTERS: Final = ((3, 1, 50), (9, 1, 50), (9, 2, 50), (9, 2, 250))
"""The number of nodes, the workers of each, and ``heartbeat_ms``."""
_IDLE_PARTITIONS: Final = 300
_IDLE_S: Final = 10.0


class _Run(NamedTuple):
    records_s: float
    node_cpu_us: float
    """For each record, of all processes of the nodes."""
    generator_cores: float


class _Target(NamedTuple):
    pids: list[int]
    leaders: list[str]
    """The address for each partition."""


def measure_workers(directory: Path, scale: Scale) -> list[Figure]:
    # One loop: grpcio reports the end of a cancelled stream later, and to the loop that opened it.
    with asyncio.Runner() as runner:
        figures = [*_two_workers(runner, directory, scale), *_replicated(runner, directory, scale)]
    return [*figures, *(_idle(directory, *each, scale) for each in _IDLE_CLUSTERS)]


def _two_workers(runner: asyncio.Runner, directory: Path, scale: Scale) -> Iterator[Figure]:
    for records, size in _BATCHES[:-1]:
        with ExitStack() as stack:
            single, double, other = (
                runner.run(_target(stack.enter_context(_cluster(directory / name, 1, workers))))
                for name, workers in (("single", 1), ("double", 2), ("other", 1))
            )
            # Two nodes that share nothing show what the machine allows.
            apart = _Target(single.pids + other.pids, [single.leaders[0], other.leaders[1]])
            send = partial(_run, runner, records, size)
            loads = [partial(send, each) for each in (single, double, apart)]
            one, two, best = in_turns(_TURNS * scale.repeats, *loads)
        configured = f"1 node, {_PARTITIONS} partitions, batches of {records} x {size} B"
        rates = [[each.records_s for each in runs] for runs in (one, two, best)]
        costs = [[each.node_cpu_us for each in runs] for runs in (one, two, best)]
        generator = statistics.median(each.generator_cores for each in two)
        yield Figure(
            "Produce, two workers",
            configured,
            f"{statistics.median(rates[1]):,.0f} records/s; the generator takes "
            f"{percent(generator)} of a core",
            _compared(*rates),
            "at least 1.6 x",
        )
        yield Figure(
            "CPU time of the node, two workers",
            configured,
            f"{statistics.median(costs[1]):.2f} µs a record",
            _compared(*costs),
            "at most 1.1 x",
        )


def _compared(one: list[float], two: list[float], apart: list[float]) -> str:
    return (
        f"{median_ratio(two, one):.2f} x one worker; "
        f"two separate nodes: {median_ratio(apart, one):.2f} x"
    )


def _replicated(runner: asyncio.Runner, directory: Path, scale: Scale) -> Iterator[Figure]:
    with _cluster(directory / "cluster", 3, 1) as cluster:
        target = runner.run(_target(cluster))
        loads = [partial(_run, runner, *each, target) for each in _BATCHES]
        rounds = in_turns(scale.repeats, *loads)
    for (records, size), runs in zip(_BATCHES, rounds, strict=True):
        yield Figure(
            "CPU time of all three replicas",
            f"3 nodes, {_PARTITIONS} partitions, batches of {records} x {size} B",
            f"{statistics.median(each.node_cpu_us for each in runs):.2f} µs a record",
        )


def _idle(directory: Path, nodes: int, workers: int, heartbeat_ms: int, scale: Scale) -> Figure:
    with _cluster(directory / "idle", nodes, workers, heartbeat_ms) as cluster:
        with Client(*cluster.servers) as client:
            client.create_topic(_TOPIC, partitions=_IDLE_PARTITIONS, replicas=3)
            client.offsets(_TOPIC)  # waits for the leaders
        pids, watched_s = [node.pid for node in cluster.nodes], _IDLE_S * scale.factor
        time.sleep(watched_s)  # until the leaders have settled and their groups have quiesced
        before_s = sum(map(_cpu_s, pids))
        time.sleep(watched_s)  # the interval that is measured
        cores = (sum(map(_cpu_s, pids)) - before_s) / watched_s
        memory_bytes = sum(map(_memory_bytes, pids))
    count = nodes * workers
    return Figure(
        f"An idle worker, one of {count}",
        f"{nodes} nodes, {_IDLE_PARTITIONS} partitions, `heartbeat_ms` {heartbeat_ms}",
        f"{100 * cores / count:.1f} % of a core, {memory_bytes / count / 1e6:.0f} MB",
    )


@contextmanager
def _cluster(
    directory: Path, nodes: int, workers: int, heartbeat_ms: int = 50
) -> Iterator[LocalCluster]:
    places = [Place(free_address(workers), free_address(workers)) for _ in range(nodes)]
    environment = {
        "QUORUMLOG_WORKERS": str(workers),
        "QUORUMLOG_HEARTBEAT_MS": str(heartbeat_ms),
        "QUORUMLOG_ELECTION_TIMEOUT_MS": str(6 * heartbeat_ms),
    }
    with LocalCluster(directory, environment=environment, places=places) as cluster:
        yield cluster
    shutil.rmtree(directory)


async def _target(cluster: LocalCluster) -> _Target:
    async with AsyncClient(*cluster.servers) as client:
        replicas = len(cluster.nodes)
        topic = await client.create_topic(_TOPIC, partitions=_PARTITIONS, replicas=replicas)
        async with client.producer(_TOPIC) as producer:  # waits for the leaders
            for number in range(_PARTITIONS):
                await producer.send(b"", partition=number)
        addresses = {each.id: each.address for each in workers_of(await client.cluster_status())}
    leaders = [addresses[each.replicas[0]] for each in topic.partitions]
    return _Target([node.pid for node in cluster.nodes], leaders)


def _run(runner: asyncio.Runner, records: int, size: int, target: _Target) -> _Run:
    return runner.run(_load(*target, records, size))


async def _load(pids: list[int], leaders: list[str], records: int, size: int) -> _Run:
    rng = Random(0)
    body = encode_body(RecordData(value=rng.randbytes(size)) for _ in range(records))
    batch = pb.Batch(body=body, record_count=records, body_crc=Draft.of(body).body_crc)
    acknowledged = [0] * len(leaders)
    tasks = [
        asyncio.create_task(_send(address, number, batch, acknowledged))
        for number, address in enumerate(leaders)
    ]

    async def after(delay_s: float) -> tuple[float, ...]:
        for ended in (await asyncio.wait(tasks, timeout=delay_s, return_when="FIRST_EXCEPTION"))[0]:
            ended.result()
        return time.perf_counter(), sum(acknowledged), sum(map(_cpu_s, pids)), time.process_time()

    try:
        before, end = await after(_WARM_UP_S), await after(_SEND_S)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    took_s, batches, node_s, own_s = (b - a for a, b in zip(before, end, strict=True))
    return _Run(batches * records / took_s, 1e6 * node_s / (batches * records), own_s / took_s)


async def _send(address: str, partition: int, batch: pb.Batch, acknowledged: list[int]) -> None:
    request = pb.ProduceRequest(topic=_TOPIC, partition=partition, batch=batch)
    message = pb.ProduceRequest(more=[request] * (_PACKED - 1), takes_packed=True)
    message.MergeFrom(request)
    connection = GrpcConnector().connect(address)
    stream, sent = connection.stream(LOG_SERVICE + "ProduceStream", pb.ProduceResponse), 0
    try:
        while True:
            while sent - acknowledged[partition] <= _WINDOW - _PACKED:
                await stream.send(message)
                sent += _PACKED
            response = await stream.receive()
            if response is None:
                raise RuntimeError(f"{address} has ended the stream")
            for each in (response, *response.more):
                if each.HasField("error"):
                    raise RuntimeError(f"{address} has refused a batch: {each.error}")
            acknowledged[partition] += 1 + len(response.more)
    finally:
        stream.cancel()
        await connection.close()


def _cpu_s(pid: int) -> float:
    """Of a process and its running children."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    own_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return own_s + sum(map(_cpu_s, _children(pid)))


def _memory_bytes(pid: int) -> int:
    """Of a process and its children. Pages that processes share are divided among them."""
    words = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="utf-8").split()
    return 1024 * int(words[words.index("Pss:") + 1]) + sum(map(_memory_bytes, _children(pid)))


def _children(pid: int) -> list[int]:
    text = Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="utf-8")
    return [int(each) for each in text.split()]
