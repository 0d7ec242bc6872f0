"""A real node inside the process of a test, with its data in memory."""

from contextlib import AsyncExitStack, ExitStack
from dataclasses import fields
from typing import Any, Final, Self

from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog.client.blocking.client import Client
from quorumlog.client.client import AsyncClient
from quorumlog.errors import Closed, ConfigError, WrongContext
from quorumlog.local.in_process.memory import SETTINGS, MemoryKeyStores
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from quorumlog.server.node.ports.access import own_token

_SETTINGS: Final[dict[str, Any]] = {
    **SETTINGS,
    "listen": "127.0.0.1:0",
    "gossip": "127.0.0.1:0",
    # A single node waits for its election timeout before it leads.
    "election_timeout_ms": 50,
    "heartbeat_ms": 10,
}


class MemoryNode:
    """A cluster of one node in this process. It listens on free ports of 127.0.0.1, and writes no
    files.

    ``async with`` runs it in the present event loop, and ``with`` in a thread of its own. At the
    end of the block, all its data is gone.

    Args:
        settings: those of ``NodeConfig``, for example ``max_record_bytes``.

    Raises:
        ConfigError: a setting is unknown or invalid.
    """

    def __init__(self, **settings: Any) -> None:
        if unknown := sorted(settings.keys() - {field.name for field in fields(NodeConfig)}):
            raise ConfigError(f"{unknown[0]!r} is not a setting of a node: see NodeConfig")
        self._config = NodeConfig(**(_SETTINGS | settings))
        self.tls = self._config.tls
        """The files for TLS, or None."""
        self._node: Node | None = None
        self._background: BackgroundLoop | None = None

    @property
    def address(self) -> str:
        """The HOST:PORT for clients. Raises Closed if the node is not running."""
        if self._node is None:
            raise Closed("this node is not running: use it in a `with` or `async with` statement")
        return self._node.address

    @property
    def token(self) -> str:
        """A token that allows everything if ``auth_mode`` is ``tokens``, otherwise ``""``."""
        return own_token(self._config)

    async def __aenter__(self) -> Self:
        self._check_not_running()
        self._node = await _NodeInMemory(self._config).__aenter__()
        return self

    async def __aexit__(self, *error: object) -> None:
        node, self._node = self._node, None
        if node is not None:
            await node.close()

    def __enter__(self) -> Self:
        self._check_not_running()
        self._background = BackgroundLoop()
        try:
            return self._background.run(self.__aenter__())
        except BaseException:
            self.__exit__()
            raise

    def __exit__(self, *error: object) -> None:
        background, self._background = self._background, None
        if background is not None:
            background.close(self.__aexit__())

    def _check_not_running(self) -> None:
        if self._node is not None:
            raise WrongContext("this node is already running: create another MemoryNode")


class MemoryClient:
    """A context manager for a node in memory and its client, as :func:`memory_client` returns
    it."""

    def __init__(self, node: MemoryNode) -> None:
        self._node = node

    async def __aenter__(self) -> AsyncClient:
        async with AsyncExitStack() as stack:
            node = await stack.enter_async_context(self._node)
            client = await stack.enter_async_context(
                AsyncClient(node.address, tls=node.tls, token=node.token)
            )
            self._async_stack = stack.pop_all()
        return client

    async def __aexit__(self, *error: object) -> None:
        await self._async_stack.aclose()

    def __enter__(self) -> Client:
        with ExitStack() as stack:
            node = stack.enter_context(self._node)
            client = stack.enter_context(Client(node.address, tls=node.tls, token=node.token))
            self._stack = stack.pop_all()
        return client

    def __exit__(self, *error: object) -> None:
        self._stack.close()


def memory_client(**settings: Any) -> MemoryClient:
    """Return a client of a new :class:`MemoryNode` with these ``settings``.

    ``async with`` gives an ``AsyncClient``, and ``with`` a ``Client``. The end of the block closes
    the client and the node.

    With ``async with``, the node runs in your event loop, which a synchronous ``Client`` would
    block.
    """
    return MemoryClient(MemoryNode(**settings))


class _NodeInMemory(Node):
    """A node with real ports, whose disk and key indexes are in memory."""

    def _new_disk(self) -> MemoryDisk:
        return MemoryDisk()

    def _new_key_stores(self) -> MemoryKeyStores:
        return MemoryKeyStores()

    async def _leave_cluster(self) -> None:
        """Do nothing, because there is no other node to tell."""
