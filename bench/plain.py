"""Clients of ``plain.proto`` against Python's. Run ``examples/clients/build.sh go`` first."""

import asyncio
import json
import subprocess
import time
from collections.abc import AsyncGenerator, Callable
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple
from uuid import uuid4

import quorumlog
from bench.figures import Figure, Scale, in_turns, median_ratio
from bench.peers.processes import cpu_s
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, NodeProcess
from quorumlog._shared.net.channels import open_channel
from quorumlog.protocol._pb import plain_pb2 as pb

_GO_CLIENT: Final = Path(__file__).parents[1] / "examples/clients/go"
_RECORDS: Final = 2_000_000
_VALUE: Final = bytes(100)
_FOLLOWERS: Final = 20
_WARM_UP: Final = 20
_APPENDS: Final = {0.0: 2000, 0.02: 300}
"""The number of appends, by the pause after each."""

_Follow = Callable[[str, str], AsyncGenerator[int]]
"""Takes an address and a topic, and yields the offsets that it reads."""


class _Run(NamedTuple):
    """``cpu_s`` is that of the process that decodes the batches."""

    wall_s: float
    cpu_s: float


def measure_plain(directory: Path, scale: Scale) -> list[Figure]:
    program = _build_member(directory)
    with killed_at_the_end(LocalCluster(directory / "members")) as cluster:
        figures = _members(cluster, program, scale)
    with killed_at_the_end(LocalCluster(directory / "followers", nodes=1)) as cluster:
        return figures + [_followers(cluster.nodes[0], pause_s, scale) for pause_s in _APPENDS]


def _build_member(directory: Path) -> Path:
    overlay, program = directory / "overlay.json", directory / "member"
    main = Path(__file__).with_name("plain_member.go")
    overlay.write_text(json.dumps({"Replace": {"main.go": str(main)}}), "utf-8")
    subprocess.run(["go", "build", "-overlay", overlay, "-o", program], cwd=_GO_CLIENT, check=True)
    return program


def _members(cluster: LocalCluster, program: Path, scale: Scale) -> list[Figure]:
    count = scale.count(_RECORDS)

    def in_go() -> _Run:
        leader = client.describe_topic("t").partitions[0].leader
        address = next(each.address for each in client.cluster_status().nodes if each.id != leader)
        pids = [cluster.node_at(address).pid]
        before_s = cpu_s(pids)
        printed = subprocess.check_output([program, address, "t", uuid4().hex, str(count)])
        return _Run(float(printed), cpu_s(pids) - before_s)

    def in_python() -> _Run:
        with client.consumer("t", group=uuid4().hex, auto_commit_s=None) as consumer:
            next(consumer)
            began_s, before_s = time.perf_counter(), time.process_time()
            for _ in islice(consumer, count - 1):
                pass
            return _Run(time.perf_counter() - began_s, time.process_time() - before_s)

    with quorumlog.Client(*cluster.servers) as client:
        client.create_topic("t", replicas=3)
        with client.producer("t") as producer:
            producer.send_many((b"%d" % (n % 1000), _VALUE) for n in range(count))
        in_go()  # the node imports modules at its first member
        go, python = in_turns(scale.repeats, in_go, in_python)
    by_wall = median_ratio([each.wall_s for each in python], [each.wall_s for each in go])
    by_cpu = median_ratio([each.cpu_s for each in python], [each.cpu_s for each in go])
    return [
        Figure(
            "A Go member at a node that does not lead",
            "100 bytes, a window of 10,000; the goal is 0.5",
            f"{count / median(each.wall_s for each in go):,.0f} records/s",
            f"{by_wall:.2f} of a Python member's loop; {by_cpu:.2f} by the CPU time of that node",
        )
    ]


def _followers(node: NodeProcess, pause_s: float, scale: Scale) -> Figure:
    def measure(follow: _Follow) -> float:
        return asyncio.run(_node_cpu_s(node, follow, scale.count(_APPENDS[pause_s]), pause_s))

    plain, python = in_turns(scale.repeats, partial(measure, _read), partial(measure, _consume))
    return Figure(
        f"{_FOLLOWERS} followers with `Read`",
        f"single appends, {pause_s * 1000:g} ms apart; the goal is 1.5",
        f"{median(plain):.2f} s of the node's CPU",
        f"{median_ratio(plain, python):.2f} times as much as Python consumers",
    )


async def _node_cpu_s(node: NodeProcess, follow: _Follow, count: int, pause_s: float) -> float:
    async def read_to(offsets: AsyncGenerator[int], last: int) -> None:
        while await anext(offsets) < last:
            pass

    async with quorumlog.AsyncClient(node.listen) as client:
        topic = (await client.create_topic(uuid4().hex)).name
        producer = client.producer(topic)
        followers = [follow(node.listen, topic) for _ in range(_FOLLOWERS)]
        for offset in range(_WARM_UP):
            await producer.send(_VALUE)
            await asyncio.gather(*(read_to(each, offset) for each in followers))
        before_s = cpu_s([node.pid])
        reading = asyncio.gather(*(read_to(each, _WARM_UP + count - 1) for each in followers))
        for _ in range(count):
            await producer.send(_VALUE)
            await asyncio.sleep(pause_s)
        await reading
        used_s = cpu_s([node.pid]) - before_s
        await asyncio.gather(*(each.aclose() for each in followers))
        return used_s


async def _read(address: str, topic: str) -> AsyncGenerator[int]:
    request = pb.ReadRequest(topic=topic, follow=True).SerializeToString()
    async with open_channel(address) as channel:
        async for encoded in channel.unary_stream("/quorumlog.v1.Records/Read")(request):
            for record in pb.ReadResponse.FromString(encoded).records:
                yield record.offset


async def _consume(address: str, topic: str) -> AsyncGenerator[int]:
    async with quorumlog.AsyncClient(address) as client, client.consumer(topic) as consumer:
        async for record in consumer:
            yield record.offset
