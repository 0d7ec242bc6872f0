"""etcd with its defaults. A record is a value under a key of its own, in the order of the keys.

The client is made of the gRPC stubs of the Python package ``aetcd``, connected to the leader.
"""

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import grpc

from bench.etcd import EtcdCluster, etcd_cluster, etcd_version
from bench.peers.system import ANSWER_LIMIT_S, Missing, repeat_until_done
from quorumlog.net.channels import CLIENT_OPTIONS, open_channel

IN_FLIGHT: Final = 128
TRANSACTION_PUTS: Final = 128
"""The default of etcd's ``--max-txn-ops``."""

KEYS_PER_READ: Final = 1_000


def version() -> str:
    try:
        return etcd_version()
    except FileNotFoundError:
        raise Missing("there is no program etcd in PATH: apt-get install etcd-server") from None


@contextlib.asynccontextmanager
async def run(directory: Path) -> AsyncIterator["EtcdSession"]:
    with etcd_cluster(directory) as cluster:
        if cluster is None:
            raise Missing("there is no program etcd in PATH")
        session = EtcdSession(cluster)
        try:
            yield session
        finally:
            await session.close()


class EtcdSession:
    def __init__(self, cluster: EtcdCluster) -> None:
        from aetcd import rpc

        self._rpc: Any = rpc
        self._cluster = cluster
        leader = cluster.leader()
        others = [address for address in cluster.addresses if address != leader]
        self._channels = [open_channel(each, CLIENT_OPTIONS) for each in (leader, *others)]
        self._stubs = itertools.cycle([rpc.KVStub(channel) for channel in self._channels])
        self._stub = next(self._stubs)
        self._keys: dict[str, Iterator[bytes]] = {}

    async def create(self, topic: str) -> None:
        self._keys[topic] = (b"%s/%012d" % (topic.encode(), n) for n in itertools.count())

    async def send(self, topic: str, value: bytes) -> None:
        put = self._rpc.PutRequest(key=next(self._keys[topic]), value=value)

        async def attempt() -> None:
            try:
                await self._stub.Put(put, timeout=ANSWER_LIMIT_S)
            except grpc.RpcError:
                self._stub = next(self._stubs)
                raise

        await repeat_until_done(attempt, grpc.RpcError)

    async def send_many(self, topic: str, value: bytes, count: int) -> None:
        puts = (
            self._rpc.PutRequest(key=key, value=value)
            for key in itertools.islice(self._keys[topic], count)
        )
        await self._call_all(self._stub.Put, puts)

    async def read(self, topic: str, count: int) -> int:
        start, end = topic.encode() + b"/", topic.encode() + b"0"
        values: list[bytes] = []
        while True:
            request = self._rpc.RangeRequest(key=start, range_end=end, limit=KEYS_PER_READ)
            answer = await self._stub.Range(request)
            values += [pair.value for pair in answer.kvs]
            if not answer.more:
                return len(values)
            start = answer.kvs[-1].key + b"\0"

    # Each put has its own answer, and each pair that is read its own object.
    send_each = send_many
    read_each = read

    async def leader(self, topic: str) -> Callable[[], None]:
        address = self._cluster.leader()
        return lambda: self._cluster.kill(address)

    async def other_rates(self, topic: str, value: bytes, count: int) -> Mapping[str, float]:
        transactions = [
            self._rpc.TxnRequest(
                success=[
                    self._rpc.RequestOp(
                        request_put=self._rpc.PutRequest(key=key, value=value),
                    )
                    for key in itertools.islice(self._keys[topic], TRANSACTION_PUTS)
                ]
            )
            for _ in range(count // TRANSACTION_PUTS + 1)
        ]
        started = time.perf_counter()
        await self._call_all(self._stub.Txn, iter(transactions))
        elapsed_s = time.perf_counter() - started
        way = f"etcd with transactions of {TRANSACTION_PUTS} puts"
        return {way: len(transactions) * TRANSACTION_PUTS / elapsed_s}

    async def close(self) -> None:
        for channel in self._channels:
            await channel.close()

    async def _call_all(self, call: Callable[[Any], Any], requests: Iterator[Any]) -> None:
        async def work() -> None:
            for request in requests:
                await call(request)

        await asyncio.gather(*(work() for _ in range(IN_FLIGHT)))
