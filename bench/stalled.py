"""How much a node grows for clients that ask for records and never read them.

    python -m bench.stalled [CASE ...]

Each case gets a new node process. Its clients have a connection each, and begin at different
offsets, so that they share no response. Another client then replays the topic.
"""

import argparse
import asyncio
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from bench.partitions import process_usage
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, NodeProcess
from quorumlog import AsyncClient
from quorumlog._shared.net.tcp_streams.handshake import METADATA_KEY, Offer, connect
from quorumlog._shared.net.tcp_streams.switching import SWITCH
from quorumlog.protocol._pb import plain_pb2, proglog_pb2, table_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import DEFAULT_TOPIC

_LOG: Final = "/quorumlog.v1.Log/"
_TOPIC: Final = DEFAULT_TOPIC
"""The only topic of the proglog API."""
_TABLE: Final = "rows"
_HOST: Final = "127.0.0.1"
_BACKLOG_BYTES: Final = 32 * 2**20
"""What follows the offset of the last client. It exceeds the buffers of a connection."""
_QUIET_S: Final = 1.5
"""A case ends when the node has grown by less than 1 MiB in this time."""
_OPTIONS: Final = (
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    # A larger window would move the responses into this process.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 65535),
)


class _Stalled:
    """A client that asks for the records from ``offset`` on. ``stack`` ends its calls."""

    def __init__(self, address: str, offset: int, stack: AsyncExitStack) -> None:
        self._channel = grpc.aio.insecure_channel(address, _OPTIONS)  # noqa: TID251 (its window)
        stack.push_async_callback(self._channel.close)
        self._offset = offset
        self._stack = stack
        self._consume = pb.ConsumeRequest(topic=_TOPIC, start={"offset": offset}, follow=True)

    async def connect(self) -> None:
        """Wait for a response, because gRPC cancels calls if too many wait to be accepted."""
        await self._channel.unary_unary("/grpc.health.v1.Health/Check")(b"")

    async def fetch(self) -> None:
        for _ in range(4):
            await self._call(
                _LOG + "Fetch", pb.FetchRequest(topic=_TOPIC, start=self._consume.start)
            )

    async def consume(self, streams: int = 1, allowance_bytes: int = 0) -> None:
        self._consume.allowance_bytes = allowance_bytes
        for _ in range(streams):
            await self._call(_LOG + "Consume", self._consume)

    async def tail(self) -> None:
        call = self._open(_LOG + "Tail")
        for request in self._subscriptions():
            await call.write(request)

    async def tail_on_stream_port(self) -> None:
        call = self._open(_LOG + "Tail", (METADATA_KEY, "1"))
        offer = Offer.decode((await call.initial_metadata())[METADATA_KEY])
        if offer is None:
            raise RuntimeError("the node offers no stream port")
        connection = await connect(_HOST, offer.port, offer, None)
        self._stack.callback(connection.close)
        await call.write(SWITCH)
        for request in self._subscriptions():
            await connection.send(request)

    async def consume_selected(self) -> None:
        request = pb.ConsumeSelectedRequest(
            topic=_TOPIC, offset=self._offset, add=[pb.Selector(value=b"key")]
        )
        await self._open(_LOG + "ConsumeSelected").write(request.SerializeToString())

    async def read(self) -> None:
        await self._call(
            "/quorumlog.v1.Records/Read", plain_pb2.ReadRequest(topic=_TOPIC, offset=self._offset)
        )

    async def proglog(self) -> None:
        request = proglog_pb2.ConsumeRequest(offset=self._offset)
        await self._call("/log.v1.Log/ConsumeStream", request)

    async def watch(self) -> None:
        request = table_pb2.WatchRequest(table=_TABLE, start_revision=self._offset + 1)
        await self._call("/quorumlog.tables.v1.Tables/Watch", request)

    def _subscriptions(self) -> list[bytes]:
        return [pb.TailRequest(id=n, consume=self._consume).SerializeToString() for n in range(8)]

    async def _call(self, method: str, request: Message) -> None:
        call = self._open(method)
        await call.write(request.SerializeToString())
        await call.done_writing()

    def _open(self, method: str, *metadata: tuple[str, str]) -> Any:
        """Always as a stream, because gRPC reads the response of a unary call by itself."""
        call: Any = self._channel.stream_stream(method)(metadata=metadata)
        self._stack.callback(call.cancel)
        return call


_CASES: Final[dict[str, Callable[[_Stalled], Awaitable[None]]]] = {
    "fetch": _Stalled.fetch,
    "consume": _Stalled.consume,
    "allowances": partial(_Stalled.consume, streams=5, allowance_bytes=6 * 2**20),
    "tail": _Stalled.tail,
    "stream-port": _Stalled.tail_on_stream_port,
    "selected": _Stalled.consume_selected,
    "read": _Stalled.read,
    "proglog": _Stalled.proglog,
    "watch": _Stalled.watch,
    "64-streams": partial(_Stalled.consume, streams=64),
}


async def _fill_topic(address: str, values: list[bytes]) -> None:
    async with AsyncClient(address) as client:
        await client.create_topic(_TOPIC)
        async with client.producer(_TOPIC) as producer:
            for value in values:
                await producer.send(value, key=b"key")
                await producer.flush()


async def _fill_table(address: str, values: list[bytes]) -> None:
    async with AsyncClient(address) as client:
        for number, value in enumerate(values):
            await client.table(_TABLE).put(str(number), value)


async def _replay_rate(client: AsyncClient) -> float:
    """In MiB/s."""
    began_s = time.perf_counter()
    async with client.consumer(_TOPIC, follow=False) as consumer:
        size_bytes = sum([len(record.value or b"") async for record in consumer])
    return size_bytes / 2**20 / (time.perf_counter() - began_s)


async def _settled_bytes(node: NodeProcess) -> int:
    earlier_bytes = 0
    while (size_bytes := process_usage(node.pid).memory_bytes) > earlier_bytes + 2**20:
        earlier_bytes = size_bytes
        await asyncio.sleep(_QUIET_S)
    return max(size_bytes, earlier_bytes)


async def _measure(node: NodeProcess, case: str, clients: int) -> str:
    async with AsyncClient(node.listen) as client, AsyncExitStack() as stack:
        if case == "watch":
            await client.table(_TABLE).get("0")  # the node loads the table
        before_bytes = process_usage(node.pid).memory_bytes
        alone = await _replay_rate(client)
        for offset in range(clients):
            stalled = _Stalled(node.listen, offset, stack)
            await stalled.connect()
            await _CASES[case](stalled)
        growth_bytes = await _settled_bytes(node) - before_bytes
        beside = await _replay_rate(client)
    return f"| {case} | {growth_bytes / 2**20:.0f} | {alone:.0f} | {beside:.0f} |"


async def _run(node: NodeProcess, cases: list[str], clients: int, batch_bytes: int) -> None:
    values = [os.urandom(batch_bytes)] * (clients + _BACKLOG_BYTES // batch_bytes)
    await _fill_topic(node.listen, values)
    print("| case | growth, MiB | replay alone, MiB/s | beside them |\n|---|---|---|---|")
    # The table comes last, because the node keeps it in memory.
    for case in sorted(cases, key=lambda case: case == "watch"):
        if case == "watch":
            await _fill_table(node.listen, values)
        node.kill()
        node.start()
        node.wait_serving()
        print(await _measure(node, case, clients), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(_CASES))
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--batch-bytes", type=int, default=1_040_000)
    options = parser.parse_args()
    if unknown := set(options.cases) - set(_CASES):
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
    with (
        tempfile.TemporaryDirectory() as directory,
        killed_at_the_end(LocalCluster(Path(directory), nodes=1)) as cluster,
    ):
        cases = options.cases or list(_CASES)
        asyncio.run(_run(cluster.nodes[0], cases, options.clients, options.batch_bytes))


if __name__ == "__main__":
    main()
