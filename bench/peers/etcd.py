"""etcd. A record is a value under a key of its own, in the order of the keys.

The client is made of the gRPC stubs of the Python package ``aetcd``, connected to the leader.
"""

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc

from bench.etcd import EtcdCluster, etcd_cluster, etcd_version
from bench.peers.system import (
    ANSWER_LIMIT_S,
    DEFAULTS,
    TUNED,
    Client,
    Cluster,
    Missing,
    System,
    Variant,
    repeat_until_done,
    settings_text,
    timed,
)
from quorumlog.net.channels import CLIENT_OPTIONS, open_blocking_channel, open_channel

_DEFAULT: Final = Variant("etcd")
_TUNED: Final = Variant("etcd", settings=TUNED)

_TUNED_FLAGS: Final = {
    "max-txn-ops": 10_000,
    "max-request-bytes": 10 * 2**20,
    "quota-backend-bytes": 8 * 2**30,
    # These delay only the commit of the database. The write-ahead log is synced as before.
    "backend-batch-interval": "500ms",
    "backend-batch-limit": 100_000,
    "log-level": "error",
}
_SHORT_TIMEOUTS: Final = {"heartbeat-interval": 50, "election-timeout": 300}
"""Those of quorumlog."""

_PUTS_IN_FLIGHT: Final = 128
_CALLS_IN_FLIGHT: Final = 4
_KEYS_PER_READ: Final = 1_000


def version() -> str:
    try:
        return etcd_version()
    except FileNotFoundError:
        raise Missing("there is no program etcd in PATH: apt-get install etcd-server") from None


@contextlib.asynccontextmanager
async def run(
    flags: Mapping[str, object], directory: Path, answer_limit_s: float = ANSWER_LIMIT_S
) -> AsyncIterator[Cluster]:
    with etcd_cluster(directory, flags) as members:
        if members is None:
            raise Missing("there is no program etcd in PATH")
        async with contextlib.aclosing(_Etcd(members, answer_limit_s)) as cluster:
            yield cluster


SYSTEM: Final = System(
    "etcd",
    packages=["aetcd"],
    version=version,
    clusters=[(partial(run, {}), [_DEFAULT]), (partial(run, _TUNED_FLAGS), [_TUNED])],
    # A put is lost with a leader that dies, so the outage is a multiple of the client's limit.
    failovers={
        _DEFAULT: partial(run, {}, answer_limit_s=0.1),
        _TUNED: partial(run, _SHORT_TIMEOUTS, answer_limit_s=0.05),
    },
    notes=[
        "etcd is not a log. A record is a put with a key of its own, and is on two of three disks. "
        "The client is connected to the leader, which saves it a hop.",
        f"Tuned servers: {settings_text(_TUNED_FLAGS)}. Where the leader is killed, they have "
        f"quorumlog's timeouts: {settings_text(_SHORT_TIMEOUTS)}.",
    ],
)


class _Etcd(Cluster):
    def __init__(self, members: EtcdCluster, answer_limit_s: float) -> None:
        from aetcd import rpc

        self._rpc: Any = rpc
        self._members = members
        self._answer_limit_s = answer_limit_s
        leader = members.leader()
        others = [address for address in members.addresses if address != leader]
        self._channels = [open_channel(each, CLIENT_OPTIONS) for each in (leader, *others)]
        self._stubs = itertools.cycle([rpc.KVStub(channel) for channel in self._channels])
        self._stub = next(self._stubs)
        self._blocking_channel = open_blocking_channel(leader)
        self._blocking_stub = rpc.KVStub(self._blocking_channel)
        self._taken: Counter[str] = Counter()

    def client(self, variant: Variant) -> Client:
        if variant.settings == DEFAULTS:
            puts = {f"{_PUTS_IN_FLIGHT} puts in flight": timed(self._put_each)}
            read = timed(partial(self._read, _KEYS_PER_READ, 1))
            ranges = {f"ranges of {_KEYS_PER_READ:,} keys": read}
            return Client(
                send_many=puts,
                send_each=puts,
                send_one={"": self._send_one},
                read=ranges,
                read_each=ranges,
            )
        calls = f"{_CALLS_IN_FLIGHT} in flight"
        ranges = {
            f"ranges of {keys:,} keys, {calls}": timed(partial(self._read, keys, _CALLS_IN_FLIGHT))
            for keys in (500, 2_000)
        }
        return Client(
            send_many={
                f"transactions of {puts:,} puts, {calls}": timed(partial(self._put_many, puts))
                for puts in (128, 1_000, 4_000)
            },
            send_one={"asynchronous calls": self._send_one, "blocking calls": self._send_blocking},
            read=ranges,
            read_each=ranges,
        )

    async def create(self, topic: str, variant: Variant) -> None:
        """A topic is a prefix of keys."""

    async def stored(self, topic: str) -> int:
        request = self._rpc.RangeRequest(
            key=f"{topic}/".encode(), range_end=f"{topic}0".encode(), count_only=True
        )
        return int((await self._stub.Range(request, timeout=30)).count)

    async def leader(self, topic: str) -> Callable[[], None]:
        return partial(self._members.kill, self._members.leader())

    async def aclose(self) -> None:
        self._blocking_channel.close()
        for channel in self._channels:
            await channel.close()

    def _next_key(self, topic: str) -> bytes:
        self._taken[topic] += 1
        return _key(topic, self._taken[topic] - 1)

    async def _send_one(self, topic: str, value: bytes) -> float:
        put = self._rpc.PutRequest(key=self._next_key(topic), value=value)

        async def attempt() -> None:
            try:
                await self._stub.Put(put, timeout=self._answer_limit_s)
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.UNAVAILABLE:
                    self._stub = next(self._stubs)
                raise

        await repeat_until_done(attempt, grpc.RpcError)
        return time.perf_counter()

    async def _send_blocking(self, topic: str, value: bytes) -> float:
        put = self._rpc.PutRequest(key=self._next_key(topic), value=value)
        self._blocking_stub.Put(put, timeout=10)
        return time.perf_counter()

    async def _put_each(self, topic: str, value: bytes, count: int) -> int:
        async def put(first: int, end: int) -> int:
            await self._stub.Put(self._rpc.PutRequest(key=self._next_key(topic), value=value))
            return 1

        return await _in_parts(put, count, 1, _PUTS_IN_FLIGHT)

    async def _put_many(self, puts: int, topic: str, value: bytes, count: int) -> int:
        start = self._taken[topic]
        self._taken[topic] += count

        async def transact(first: int, end: int) -> int:
            request = self._rpc.TxnRequest()
            add = request.success.add
            for number in range(start + first, start + end):
                put = add().request_put
                put.key, put.value = _key(topic, number), value
            return len((await self._stub.Txn(request)).responses)

        return await _in_parts(transact, count, puts, _CALLS_IN_FLIGHT)

    async def _read(self, keys: int, in_flight: int, topic: str, value: bytes, count: int) -> int:
        start = self._taken[topic] - count

        async def read(first: int, end: int) -> int:
            # With a limit instead of an end, etcd would count all further keys in each call.
            request = self._rpc.RangeRequest(
                key=_key(topic, start + first), range_end=_key(topic, start + end)
            )
            return len([pair.value for pair in (await self._stub.Range(request)).kvs])

        return await _in_parts(read, count, keys, in_flight)


def _key(topic: str, number: int) -> bytes:
    return b"%s/%012d" % (topic.encode(), number)


async def _in_parts(
    call: Callable[[int, int], Awaitable[int]], count: int, size: int, in_flight: int
) -> int:
    """The sum of ``call(first, end)`` over the parts of ``range(count)``."""
    firsts = iter(range(0, count, size))

    async def work() -> int:
        return sum([await call(first, min(first + size, count)) for first in firsts])

    return sum(await asyncio.gather(*(work() for _ in range(in_flight))))
