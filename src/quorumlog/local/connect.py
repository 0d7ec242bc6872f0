"""``connect`` and ``connect_async``: one address for memory, a directory or a cluster.

All three get the same client. Only its *place* differs, which says where its calls go: the servers
of a cluster, or a connector that leads to a node without a network.

A short program spends most of its time on imports. So this module imports only what the address
needs, and does so inside its functions.
"""

import os
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

from quorumlog._base.runtime.system import PathArgument, SystemDisk, require_posix
from quorumlog.client.defaults import DEFAULT_CONNECT_TIMEOUT_S, DEFAULT_REQUEST_TIMEOUT_S
from quorumlog.errors import InvalidArgument
from quorumlog.local.addresses import Address, MemoryAddress, parse_address
from quorumlog.protocol.directory_address import DirectoryAddress, Mode
from quorumlog.protocol.shared_directory import IDENTITY_NAME, LAST_RUN_NAME, SETTINGS_NAME

if TYPE_CHECKING:
    from quorumlog._shared.net.tls.settings import Tls
    from quorumlog.client.blocking.client import Client
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.local_transport import LocalConnector
    from quorumlog.client.metrics import ClientMetrics
    from quorumlog.client.transport import Connector


def connect(
    address: PathArgument | None = None,
    *,
    mode: Mode | None = None,
    exclusive: bool | None = None,
    tls: "Tls | None" = None,
    token: PathArgument | None = None,
    request_timeout_s: float = DEFAULT_REQUEST_TIMEOUT_S,
    connect_timeout_s: float = DEFAULT_CONNECT_TIMEOUT_S,
    metrics: "ClientMetrics | None" = None,
) -> "Client":
    """Return a client of the data at ``address``: in memory, in a directory or in a cluster.

    Most programs begin here, or with ``connect_async`` for asyncio. Use the client in a ``with``
    statement, and keep it for the life of the process.

    Nothing is opened before its first call, so it can be created before a fork.

    Pass a ``Path`` for a directory with ``?`` or ``#`` in its name. Write ``file:2024/`` for a name
    of digits, which would otherwise mean a port.

    The name after ``memory:`` must not be a number. SQLite's spellings ``:memory:`` and
    ``file:NAME?mode=memory&cache=shared`` work too.

    Args:
        address: ``memory:`` for new data that ends with this client, and ``memory:NAME`` for data
            that the clients of this process share. ``file:data/`` or a ``Path`` for a directory,
            which any number of processes can use at once.
            ``quorumlog://host:port,host:port`` for a cluster. Default: ``QUORUMLOG_SERVER``, or
            127.0.0.1:7400.
        mode: for a directory, also as ``file:data/?mode=ro``. ``"rwc"``, the default, creates it if
            necessary. With ``"rw"``, its data must exist. ``"ro"`` also refuses all writes.
            A copy of ``client.backup`` is always opened with ``"ro"``.
        exclusive: for a directory, also as ``file:data/?exclusive=1``. The node runs in this
            process, and other processes cannot use the directory meanwhile.
        tls, token, connect_timeout_s: as for ``Client``. Only a cluster uses them.
        request_timeout_s, metrics: as for ``Client``.

    Raises:
        InvalidArgument: the address has none of these forms, or an option does not apply to it.
    """
    place = place_at(parse_address(address, mode=mode, exclusive=exclusive))
    # Only now, because the node of a directory starts during these imports.
    from quorumlog.client.blocking.client import Client

    servers, settings = client_arguments(place, tls, token, request_timeout_s, connect_timeout_s)
    return Client(*servers, metrics=metrics, **settings)


def connect_async(
    address: PathArgument | None = None,
    *,
    mode: Mode | None = None,
    exclusive: bool | None = None,
    tls: "Tls | None" = None,
    token: PathArgument | None = None,
    request_timeout_s: float = DEFAULT_REQUEST_TIMEOUT_S,
    connect_timeout_s: float = DEFAULT_CONNECT_TIMEOUT_S,
    metrics: "ClientMetrics | None" = None,
) -> "AsyncClient":
    """Return a client for asyncio: of data in memory, in a directory or in a cluster.

    Most asyncio programs begin here. Use the client in ``async with``, or await it. ``address`` is
    ``memory:``, ``file:DIRECTORY`` or ``quorumlog://HOST:PORT``, and ``connect`` describes all
    arguments.
    """
    place = place_at(parse_address(address, mode=mode, exclusive=exclusive))
    from quorumlog.client.client import AsyncClient

    servers, settings = client_arguments(place, tls, token, request_timeout_s, connect_timeout_s)
    return AsyncClient(*servers, metrics=metrics, **settings)


def client_arguments(
    place: "list[str] | Connector",
    tls: "Tls | None",
    token: PathArgument | None,
    request_timeout_s: float,
    connect_timeout_s: float,
) -> tuple[list[str], dict[str, Any]]:
    """Return the positional and the named arguments of a client."""
    limits = {"request_timeout_s": request_timeout_s, "connect_timeout_s": connect_timeout_s}
    if isinstance(place, list):
        return place, {**limits, "tls": tls, "token": token}
    # The shorter limit for connecting is meant to reveal a wrong address. A node without a network
    # cannot have one: if it is silent, it is opening its logs, which may take as long as a request.
    return [], {**limits, "connector": place, "connect_timeout_s": request_timeout_s}


def one_address(*addresses: PathArgument | None) -> Address:
    """Parse the addresses that a command was given, and return them as one. Only the servers of a
    cluster can be several."""
    servers = []
    for address in map(parse_address, addresses):
        if isinstance(address, list):
            servers += address
        elif len(addresses) == 1:
            return address
        else:
            raise InvalidArgument("memory: or file: must be the only address")
    return servers


def place_at(address: Address) -> "list[str] | Connector":
    """Return the servers of a cluster, or the transport to a node without a network."""
    if isinstance(address, MemoryAddress):
        from quorumlog.local.in_process.memory import memory_connector

        return _with_backup(memory_connector(address.name))
    if isinstance(address, DirectoryAddress) and _is_backup(address.path):
        address = address._replace(mode="ro")
    if isinstance(address, DirectoryAddress) and os.path.exists(f"{address.path}/{SETTINGS_NAME}"):
        from quorumlog.local.ignored_settings import warn_of_ignored_settings

        warn_of_ignored_settings(address.path)
    if isinstance(address, DirectoryAddress) and os.environ.get("QUORUMLOG_KEYS"):
        from quorumlog.local.ignored_settings import warn_unless_encrypted

        warn_unless_encrypted(address.path)
    if isinstance(address, DirectoryAddress) and address.exclusive:
        from quorumlog.local.in_process.exclusive import exclusive_connector

        return _with_backup(exclusive_connector(address), address.path)
    if isinstance(address, DirectoryAddress):
        require_posix("a directory after file:")
        from quorumlog.client.directory.early_start import early_start

        # Another process imports the node, while this one imports the client. It opens no data
        # before the client's first call, and ends by itself if no call follows soon.
        with early_start(address):
            import_module("quorumlog.client.client")
            from quorumlog.client.directory.connector import directory_connector
        return directory_connector(address, partial(_back_up, [address.path]))
    return address


def _is_backup(path: str) -> bool:
    """Whether ``client.backup`` has written ``path``. A directory in use needs no import."""
    if os.path.exists(f"{path}/{LAST_RUN_NAME}") or not os.path.exists(f"{path}/{IDENTITY_NAME}"):
        return False
    from quorumlog.server.node.restored import origin_of_backup

    return origin_of_backup(SystemDisk(), path) is not None


def _with_backup(connector: "LocalConnector", *sources: str) -> "LocalConnector":
    """Let ``client.backup`` work. The function is passed in, because the client must not import the
    code of a node."""
    connector.back_up = partial(_back_up, sources)
    return connector


async def _back_up(
    sources: Sequence[str],
    client: "AsyncClient",
    path: PathArgument,
    keys: PathArgument | None,
) -> None:
    # Here, because the client of a shared directory needs the storage engine only for this.
    from quorumlog.backups.cluster.to_directory import back_up_to_directory

    await back_up_to_directory(client, path, keys, sources)
