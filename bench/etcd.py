"""Three etcd members as a peer: as many fsyncs and round trips a put as a record takes here.

The client is a bare gRPC call with a message packed by hand, so that etcd is not charged for a
client library. Puts go to the leader: etcd's followers would forward them.
"""

import contextlib
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import grpc

from bench.servers import Servers
from examples.local_cluster import free_address
from quorumlog._base.runtime.varints import read_varint, varint
from quorumlog._shared.net.channels import CLIENT_OPTIONS, open_blocking_channel, open_channel

CHANNEL_OPTIONS: Final = tuple(each for each in CLIENT_OPTIONS if "keepalive" not in each[0])
"""etcd closes an idle connection that sends pings, and the client would then leave the leader."""

PUT: Final = "/etcdserverpb.KV/Put"

_MEMBERS: Final = 3
_START_TIMEOUT_S: Final = 20.0
_STATUS: Final = "/etcdserverpb.Maintenance/Status"


class EtcdCluster:
    """Three members that run, by the addresses at which clients reach them."""

    def __init__(self, servers: Servers, addresses: Sequence[str]) -> None:
        self.addresses = addresses
        self._servers = servers

    def leader(self) -> str:
        """The address of the leader.

        Raises:
            TimeoutError: the members do not elect one.
            ServerFailed: one of them has ended.
        """
        deadline = time.monotonic() + _START_TIMEOUT_S
        while time.monotonic() < deadline:
            self._servers.check_running()
            for address in self.addresses:
                with (
                    contextlib.suppress(grpc.RpcError),
                    open_blocking_channel(address) as channel,
                ):
                    answer = channel.unary_unary(_STATUS)(b"", timeout=1.0)
                    if _leads(answer):
                        return address
            time.sleep(0.1)
        raise TimeoutError(f"etcd has no leader after {_START_TIMEOUT_S:.0f} s")

    def send_signal(self, address: str, number: int) -> None:
        """Send a signal to the member at ``address``."""
        self._servers.send_signal(_name(self.addresses.index(address)), number)


@contextlib.contextmanager
def etcd_cluster(
    directory: Path, tuning: Mapping[str, object] | None = None
) -> Iterator[EtcdCluster | None]:
    """Three members with their data in ``directory``, or None where etcd is not installed."""
    program = shutil.which("etcd")
    if program is None:
        yield None
        return
    clients = [free_address() for _ in range(_MEMBERS)]
    peers = [free_address() for _ in range(_MEMBERS)]
    everybody = ",".join(f"{_name(number)}=http://{peer}" for number, peer in enumerate(peers))
    with Servers(directory) as servers:
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            arguments = {
                "name": _name(number),
                "data-dir": str(directory / _name(number)),
                "listen-client-urls": f"http://{client}",
                "advertise-client-urls": f"http://{client}",
                "listen-peer-urls": f"http://{peer}",
                "initial-advertise-peer-urls": f"http://{peer}",
                "initial-cluster": everybody,
                **(tuning or {}),
            }
            flags = [f"--{name}={value}" for name, value in arguments.items()]
            servers.start(_name(number), program, *flags)
        yield EtcdCluster(servers, clients)


def _name(number: int) -> str:
    return f"m{number}"


def etcd_version() -> str:
    """As ``etcd --version`` says it."""
    done = subprocess.run(["etcd", "--version"], capture_output=True, text=True, check=True)
    return done.stdout.splitlines()[0].removeprefix("etcd Version: ")


class EtcdClient:
    """One connection, any number of calls at a time."""

    def __init__(self, address: str) -> None:
        self._channel = open_channel(address, CHANNEL_OPTIONS)
        self._put = self._channel.unary_unary(PUT)
        self._range = self._channel.unary_unary("/etcdserverpb.KV/Range")
        self._lock = self._channel.unary_unary("/v3lockpb.Lock/Lock")
        self._unlock = self._channel.unary_unary("/v3lockpb.Lock/Unlock")

    async def put(
        self, value: bytes, key: bytes = b"bench", timeout_s: float | None = None
    ) -> None:
        """Returns when a majority has it on disk."""
        await self._put(put_request(key, value), timeout=timeout_s)

    async def get(self, key: bytes) -> object:
        """A linearizable read. The response is not decoded."""
        return await self._range(_field(1, key))

    async def count(self, first: bytes, end: bytes) -> int:
        """The number of keys in a range."""
        count_only = _field(9, 1)
        return int(
            _fields(await self._range(_field(1, first) + _field(2, end) + count_only)).get(4, 0)
        )

    async def grant(self, ttl_s: int) -> int:
        """The id of a new lease."""
        grant = self._channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        return int(_fields(await grant(_field(1, ttl_s)))[2])

    async def lock(self, name: bytes, lease: int) -> bytes:
        """Wait for a lock, and return the key that releases it."""
        return bytes(_fields(await self._lock(_field(1, name) + _field(2, lease)))[2])

    async def unlock(self, key: bytes) -> None:
        await self._unlock(_field(1, key))

    async def close(self) -> None:
        await self._channel.close()


def put_request(key: bytes, value: bytes) -> bytes:
    return _field(1, key) + _field(2, value)


def _field(number: int, value: bytes | int) -> bytes:
    if isinstance(value, int):
        return bytes([number << 3]) + varint(value)
    return bytes([number << 3 | 2]) + varint(len(value)) + value


def _leads(status: bytes) -> bool:
    """Whether ``StatusResponse{ResponseHeader header = 1; uint64 leader = 4}`` is its leader's;
    ``ResponseHeader{uint64 member_id = 2}``."""
    fields = _fields(status)
    return bool(fields.get(4)) and _fields(fields[1]).get(2) == fields[4]


def _fields(message: bytes) -> dict[int, Any]:
    """The varint (int) and length-delimited (bytes) fields of a protobuf message, by number."""
    found: dict[int, Any] = {}
    at = 0
    while at < len(message):
        tag, at = read_varint(message, at)
        value, at = read_varint(message, at)
        if tag & 7 == 0:
            found[tag >> 3] = value
        elif tag & 7 == 2:
            found[tag >> 3] = message[at : at + value]
            at += value
        else:
            raise ValueError(f"field {tag >> 3} is of wire type {tag & 7}")
    return found
