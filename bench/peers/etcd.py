"""etcd, which is no log, but replicates with Raft too. Only single records are measured."""

import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import grpc

from bench.etcd import (
    CHANNEL_OPTIONS,
    PUT,
    EtcdClient,
    EtcdCluster,
    etcd_cluster,
    etcd_version,
    put_request,
)
from bench.peers.system import (
    ANSWER_LIMIT_S,
    Client,
    Cluster,
    Missing,
    Single,
    System,
    Variant,
    repeat_until_done,
    settings_text,
)

_MISSING: Final = "there is no program etcd in PATH: apt-get install etcd-server"
_SHORT_TIMEOUTS: Final = {"heartbeat-interval": 50, "election-timeout": 300}
_SHORT_ANSWER_LIMIT_S: Final = 0.05
"""A put is lost with a leader that dies, so the outage is a multiple of the client's limit."""
_BLOCKING_LIMIT_S: Final = 10.0


def version() -> str:
    try:
        return etcd_version()
    except FileNotFoundError:
        raise Missing(_MISSING) from None


@contextlib.asynccontextmanager
async def run(
    tuning: Mapping[str, object], answer_limit_s: float, directory: Path
) -> AsyncIterator[Cluster]:
    with etcd_cluster(directory, tuning) as members:
        if members is None:
            raise Missing(_MISSING)
        async with contextlib.aclosing(_Etcd(members, answer_limit_s)) as cluster:
            yield cluster


SYSTEM: Final = System(
    "etcd",
    packages=["grpcio"],
    version=version,
    clusters=[(partial(run, {}, ANSWER_LIMIT_S), [Variant("etcd")])],
    failover=partial(run, _SHORT_TIMEOUTS, _SHORT_ANSWER_LIMIT_S),
    notes=[
        "A record is a put with a key of its own, and is on two of three disks. The client sends "
        "bare gRPC messages to the leader, which saves it a hop.",
        "The servers have their defaults. Where the leader is killed, they have quorumlog's "
        f"timeouts, {settings_text(_SHORT_TIMEOUTS)}, and a put is sent again after "
        f"{1000 * _SHORT_ANSWER_LIMIT_S:.0f} ms.",
    ],
)


class _Etcd(Cluster):
    def __init__(self, members: EtcdCluster, answer_limit_s: float) -> None:
        self._members = members
        self._answer_limit_s = answer_limit_s
        leader = members.leader()
        others = [address for address in members.addresses if address != leader]
        self._clients = {address: EtcdClient(address) for address in (leader, *others)}
        self._turns = itertools.cycle(self._clients.values())
        self._client = next(self._turns)
        self._blocking_channel = grpc.insecure_channel(leader, CHANNEL_OPTIONS)  # noqa: TID251
        self._blocking_put = self._blocking_channel.unary_unary(PUT)
        self._numbers = itertools.count()

    def client(self, variant: Variant) -> Client:
        ways = {"asynchronous calls": self._send_one, "blocking calls": self._send_blocking}
        return Client(send_one=ways)

    async def create(self, topic: str, variant: Variant) -> None:
        """A topic is a prefix of keys."""

    async def fill(self, topic: str, value: bytes, count: int, *, singly: bool) -> None:
        """The client has no way to read."""

    async def stored(self, topic: str) -> int:
        return await self._client.count(f"{topic}/".encode(), f"{topic}0".encode())

    async def leader(self, topic: str) -> Callable[[int], None]:
        return partial(self._members.send_signal, self._members.leader())

    async def sender_for_silence(self, topic: str) -> Single:
        """Through the followers, because the client would stay with a silent member."""
        leader = self._members.leader()
        self._turns = itertools.cycle(it for at, it in self._clients.items() if at != leader)
        self._client = next(self._turns)
        return self._send_one

    async def aclose(self) -> None:
        self._blocking_channel.close()
        for client in self._clients.values():
            await client.close()

    def _next_key(self, topic: str) -> bytes:
        return f"{topic}/{next(self._numbers):012}".encode()

    async def _send_one(self, topic: str, value: bytes) -> float:
        key = self._next_key(topic)

        async def attempt() -> None:
            try:
                await self._client.put(value, key, self._answer_limit_s)
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.UNAVAILABLE:
                    self._client = next(self._turns)
                raise

        await repeat_until_done(attempt, grpc.RpcError)
        return time.perf_counter()

    async def _send_blocking(self, topic: str, value: bytes) -> float:
        self._blocking_put(put_request(self._next_key(topic), value), timeout=_BLOCKING_LIMIT_S)
        return time.perf_counter()
