"""``memory:`` and ``memory:NAME``: a node in this process on a disk in memory.

- ``memory:`` has one client. The node runs in the event loop of that client, and the data ends with
  it.
- ``memory:NAME`` is shared by all clients of this process with that name. They may have different
  event loops, so the node runs in the thread of ``node_thread.py``. The data lasts until the last
  of them is closed.

A *connector* is the transport of one client, which ``connect`` gets from :func:`memory_connector`.
"""

import asyncio
import random
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakSet, WeakValueDictionary

from quorumlog._base.runtime.affinity import at_fork, forks
from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog._base.runtime.system import SystemClock, ThreadExecutor
from quorumlog.client.local_transport import ClientLink, LocalConnector
from quorumlog.local.in_process.hosting import InProcessNode, OpenNode
from quorumlog.local.in_process.node_thread import in_node_thread, node_thread, serve_shared
from quorumlog.local.node.lone_node import LocalNode
from quorumlog.log.key_index.store import MemoryKeyStore
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.core import Executors, Resources
from quorumlog.types import RaftGroupId

T = TypeVar("T")

SETTINGS: Final[dict[str, Any]] = {
    "data_dir": "/quorumlog-in-memory",
    "disk_reserve_bytes": 0,
    "scrub_bytes_s": 0,
}
"""The settings of a node in memory, whose disk neither fills up nor rots."""


def memory_connector(name: str = "") -> LocalConnector:
    """Return a client's transport to data in memory. The node starts at the first call. Without a
    ``name``, the data ends with the connector."""
    return _NamedConnector(name) if name else _private_connector()


class _Data:
    """What a node in memory stores. It outlasts the node, as a directory does."""

    def __init__(self) -> None:
        self.connectors: WeakSet[_NamedConnector] = WeakSet()
        """The open connectors that have this data by its name."""
        self._empty()

    def _empty(self) -> None:
        self._forks = forks()
        self._disk = MemoryDisk()
        self._key_stores = MemoryKeyStores()

    async def start_node(self, stack: AsyncExitStack) -> OpenNode:
        if self._forks != forks():
            # The child of a fork begins without data, because a thread of the parent may have been
            # in the middle of a write.
            self._empty()
        at_once = InlineExecutor()
        # Compaction sleeps to keep its rate, so it must not run in the event loop.
        compaction = ThreadExecutor(1)
        executors = Executors(
            disk=at_once,
            hard_state=at_once,
            key_index=at_once,
            compaction=compaction,
            reads=at_once,
        )
        resources = Resources(
            self._disk, SystemClock(), executors, self._key_stores, random.Random()
        )
        node = LocalNode(NodeConfig(**SETTINGS), resources)
        stack.push_async_callback(node.close)
        await node.start()
        return OpenNode(node)


def _private_connector() -> LocalConnector:
    """Return the connector of ``memory:``. Its node runs in the event loop of its client, which may
    have a virtual clock."""
    node = InProcessNode(_Data().start_node)
    # The connector calls the function with each new `ClientLink`, the client's end of a connection.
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
    """The connector of ``memory:NAME``.

    It keeps the data from its creation on, and not only from its first call. So a test can create a
    client, run an application, and then read what the application has written.
    """

    def __init__(self, name: str) -> None:
        with _names.lock:
            data = _names.data.get(name)
            if data is None or not data.connectors:
                data = _names.data[name] = _Data()
            data.connectors.add(self)
        self._data: _Data | None = data
        super().__init__(f"memory:{name}", partial(_serve_named, data))
        # A blocking client then runs in the thread of the node, and needs none of its own.
        self.node_thread = node_thread

    def release(self) -> None:
        """Stop keeping the data. If no other connector keeps it, the next client of the name gets
        new data."""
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
    """An executor that runs each function at once in the event loop, for a disk that never
    blocks."""

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        outcome: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        try:
            outcome.set_result(function())
        except Exception as error:
            outcome.set_exception(error)
        return outcome


class MemoryKeyStores:
    """The stores of the key indexes in memory, by Raft group. Implements
    :class:`~quorumlog.server.control.key_indexes.KeyStores`."""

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
