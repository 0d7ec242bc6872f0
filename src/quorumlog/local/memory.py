"""``memory:``, a node in the event loop of its client. It opens no file and no socket."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

from quorumlog.client.local_transport import ClientLink, LocalConnector
from quorumlog.errors import Closed, QuorumlogError
from quorumlog.local.node import LocalNode
from quorumlog.local.sessions import Session
from quorumlog.log.key_index.store import MemoryKeyStore
from quorumlog.net.local_calls import Link
from quorumlog.node.config import NodeConfig
from quorumlog.node.core import Machine, Workers
from quorumlog.runtime.memory_disk import MemoryDisk
from quorumlog.runtime.system import SystemClock, ThreadWorker
from quorumlog.types import GroupId

T = TypeVar("T")

SETTINGS: Final[dict[str, Any]] = {
    "data_dir": "/quorumlog-in-memory",
    "disk_reserve_bytes": 0,
    "scrub_bytes_s": 0,
}


def memory_connector(name: str = "") -> LocalConnector:
    """The node starts at the first call, and ends with the connector."""
    gone: QuorumlogError | None = None

    async def attach(link: ClientLink) -> None:
        nonlocal gone
        if gone is not None:  # a second node would look as if there had never been any data
            raise gone
        gone = Closed("the data of this client has ended with its tasks")
        at_once = InlineWorker()
        compaction = ThreadWorker(1)  # it sleeps to keep its rate
        workers = Workers(at_once, at_once, at_once, compaction)
        machine = Machine(MemoryDisk(), SystemClock(), workers, MemoryKeyStores(), random.Random())
        node = LocalNode(NodeConfig(**SETTINGS), machine)
        try:
            await node.start()
            node.failure.add_done_callback(lambda _: link.abort())
            await serve_link(Session(node.services.methods), link)
        finally:
            gone = node.failure.result() if node.failure.done() else gone
            await node.close()

    return LocalConnector("memory:", attach)


async def serve_link(session: Session, link: ClientLink) -> None:
    """Connect both within this event loop, until one of them ends the connection."""
    session.connection_made(_Pipe(session, link))
    link.connection_made(_Pipe(link, session))
    try:
        await link.ended.wait()
    finally:
        await session.end_calls()


class _Pipe(asyncio.Transport):
    def __init__(self, own: Link, other: Link) -> None:
        super().__init__()
        self._own, self._other = own, other
        self._call_soon = asyncio.get_running_loop().call_soon
        self._is_closing = False

    def write(self, data: "bytes | bytearray | memoryview[Any]") -> None:
        self._call_soon(self._other.data_received, bytes(data))

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self._is_closing

    def abort(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._call_soon(self._own.connection_lost, None)
            self._call_soon(self._other.abort)


class InlineWorker:
    """For a disk that never blocks."""

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        try:
            outcome.set_result(function())
        except Exception as error:
            outcome.set_exception(error)
        return outcome


class MemoryKeyStores:
    """Implements :class:`~quorumlog.broker.reconcilers.key_indexes.KeyStores`."""

    def __init__(self) -> None:
        self._stores: dict[GroupId, MemoryKeyStore] = {}

    def open(self, group: GroupId) -> MemoryKeyStore:
        return self._stores.setdefault(group, MemoryKeyStore())

    def sizes(self) -> Mapping[GroupId, int]:
        return {}

    def stored(self) -> Sequence[GroupId]:
        return sorted(self._stores)

    def remove(self, group: GroupId) -> None:
        self._stores.pop(group, None)
