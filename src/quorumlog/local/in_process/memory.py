"""``memory:`` and ``memory:NAME``: a node in this process on a disk in memory."""

import asyncio
import random
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakSet, WeakValueDictionary

from quorumlog.client.local_transport import ClientLink, LocalConnector
from quorumlog.local.in_process.hosting import InProcessNode, OpenNode
from quorumlog.local.in_process.node_thread import in_node_thread, node_thread, serve_shared
from quorumlog.local.node.lone_node import LocalNode
from quorumlog.log.key_index.store import MemoryKeyStore
from quorumlog.node.config import NodeConfig
from quorumlog.node.core import Executors, Resources
from quorumlog.runtime.affinity import at_fork, forks
from quorumlog.runtime.memory_disk import MemoryDisk
from quorumlog.runtime.system import SystemClock, ThreadExecutor
from quorumlog.types import RaftGroupId

T = TypeVar("T")

SETTINGS: Final[dict[str, Any]] = {
    "data_dir": "/quorumlog-in-memory",
    "disk_reserve_bytes": 0,
    "scrub_bytes_s": 0,
}


def memory_connector(name: str = "") -> LocalConnector:
    """The node starts at the first call. Without a ``name``, its data ends with the connector."""
    return _NamedConnector(name) if name else _private_connector()


class _Data:
    """What a node in memory stores. It outlasts the node, as a directory does."""

    def __init__(self) -> None:
        self.connectors: WeakSet[_NamedConnector] = WeakSet()
        self._forks = forks()
        self._disk, self._key_stores = MemoryDisk(), MemoryKeyStores()

    async def start_node(self, stack: AsyncExitStack) -> OpenNode:
        if self._forks != forks():
            # A thread of the parent may have been in the middle of a write.
            self._forks = forks()
            self._disk, self._key_stores = MemoryDisk(), MemoryKeyStores()
        at_once = InlineExecutor()
        compaction = ThreadExecutor(1)  # it sleeps to keep its rate
        executors = Executors(at_once, at_once, at_once, compaction)
        resources = Resources(
            self._disk, SystemClock(), executors, self._key_stores, random.Random()
        )
        node = LocalNode(NodeConfig(**SETTINGS), resources)
        stack.push_async_callback(node.close)
        await node.start()
        return OpenNode(node)


def _private_connector() -> LocalConnector:
    """Its node runs in the event loop of its client, which may have a virtual clock."""
    node = InProcessNode(_Data().start_node)
    return LocalConnector("memory:", lambda link: node.serve(link, asyncio.get_running_loop()))


class _Names:
    """The data of each name, for as long as a connector refers to it."""

    def __init__(self) -> None:
        self.data: WeakValueDictionary[str, _Data] = WeakValueDictionary()
        self.new_lock()

    def new_lock(self) -> None:
        # Reentrant, because the garbage collector may close a client in the thread that holds it.
        self.lock = threading.RLock()


_names: Final = _Names()
at_fork(after_in_child=_names.new_lock)


class _NamedConnector(LocalConnector):
    """It keeps the data from its creation on, and not only from its first call. So a test can
    create a client, run an application, and then read what that has written."""

    def __init__(self, name: str) -> None:
        with _names.lock:
            data = _names.data.get(name)
            if data is None or not data.connectors:
                data = _names.data[name] = _Data()
            data.connectors.add(self)
        self._data: _Data | None = data
        super().__init__(f"memory:{name}", partial(_serve_named, data))
        self.node_thread = node_thread

    def release(self) -> None:
        with _names.lock:
            if self._data is not None:
                self._data.connectors.discard(self)

    async def close(self) -> None:
        self.release()
        self._data = None
        await super().close()


async def _serve_named(data: _Data, link: ClientLink) -> None:
    await in_node_thread(serve_shared(data, data.start_node, link, asyncio.get_running_loop()))


class InlineExecutor:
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
        self._stores: dict[RaftGroupId, MemoryKeyStore] = {}

    def open(self, group: RaftGroupId) -> MemoryKeyStore:
        return self._stores.setdefault(group, MemoryKeyStore())

    def sizes(self) -> Mapping[RaftGroupId, int]:
        return {}

    def stored(self) -> Sequence[RaftGroupId]:
        return sorted(self._stores)

    def remove(self, group: RaftGroupId) -> None:
        self._stores.pop(group, None)
