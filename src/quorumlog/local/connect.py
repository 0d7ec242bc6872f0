"""One address for memory, a directory or a cluster."""

import os
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from quorumlog.client.blocking.client import Client
from quorumlog.client.client import (
    DEFAULT_CONNECT_TIMEOUT_S,
    DEFAULT_REQUEST_TIMEOUT_S,
    DEFAULT_SERVER,
    AsyncClient,
)
from quorumlog.client.routing.nodes import server_address
from quorumlog.client.transport import Connector
from quorumlog.errors import InvalidArgument
from quorumlog.runtime.system import PathArgument, real_path

if TYPE_CHECKING:
    from quorumlog.client.metrics import ClientMetrics
    from quorumlog.net.tls.settings import Tls

_FORMS: Final = "HOST:PORT, quorumlog://HOST:PORT,HOST:PORT, file:DIRECTORY or memory:"


def connect(
    address: PathArgument | None = None,
    *,
    tls: "Tls | None" = None,
    token: str | None = None,
    request_timeout_s: float = DEFAULT_REQUEST_TIMEOUT_S,
    connect_timeout_s: float = DEFAULT_CONNECT_TIMEOUT_S,
    metrics: "ClientMetrics | None" = None,
) -> Client:
    """Return a client of the data at ``address``. Use it in a ``with`` statement.

    Nothing is opened before its first call, so it can be created before a fork.

    Args:
        address: ``memory:`` for new data that ends with this client. ``file:data/`` or a ``Path``
            for a directory, which any number of processes can use at once.
            ``quorumlog://host:port,host:port`` for a cluster. Default: ``QUORUMLOG_SERVER``, or
            127.0.0.1:7400.
        tls, token, connect_timeout_s: as for ``Client``. Only a cluster uses them.
        request_timeout_s, metrics: as for ``Client``.

    Raises:
        InvalidArgument: the address has none of these forms.
    """
    place = place_of(address)
    servers, more = client_arguments(place, tls, token, request_timeout_s, connect_timeout_s)
    return Client(*servers, metrics=metrics, **more)


def connect_async(
    address: PathArgument | None = None,
    *,
    tls: "Tls | None" = None,
    token: str | None = None,
    request_timeout_s: float = DEFAULT_REQUEST_TIMEOUT_S,
    connect_timeout_s: float = DEFAULT_CONNECT_TIMEOUT_S,
    metrics: "ClientMetrics | None" = None,
) -> AsyncClient:
    """Like :func:`connect`, for asyncio. Use the client in an ``async with`` statement."""
    place = place_of(address)
    servers, more = client_arguments(place, tls, token, request_timeout_s, connect_timeout_s)
    return AsyncClient(*servers, metrics=metrics, **more)


def client_arguments(
    place: list[str] | Connector,
    tls: "Tls | None",
    token: str | None,
    request_timeout_s: float,
    connect_timeout_s: float,
) -> tuple[list[str], dict[str, Any]]:
    """Return the positional and the named arguments of a client."""
    limits = {"request_timeout_s": request_timeout_s, "connect_timeout_s": connect_timeout_s}
    if isinstance(place, list):
        return place, {**limits, "tls": tls, "token": token}
    # The shorter limit is for wrong addresses. Here, a node that is silent is opening its logs.
    return [], {**limits, "connector": place, "connect_timeout_s": request_timeout_s}


def place_of(*addresses: PathArgument | None) -> list[str] | Connector:
    """Return the servers of a cluster, or the transport to a node without a network."""
    servers = []
    for place in map(_parsed, addresses):
        if isinstance(place, list):
            servers += place
        elif len(addresses) == 1:
            return place
        else:
            raise InvalidArgument("memory: or file: must be the only address")
    return servers


def _parsed(address: PathArgument | None) -> list[str] | Connector:
    if address is None:
        address = os.environ.get("QUORUMLOG_SERVER", "")
        address = address if address.replace(",", "").strip() else DEFAULT_SERVER
    if isinstance(address, os.PathLike):
        return _directory(address)
    if not isinstance(address, str):
        raise InvalidArgument(f"an address must be a str or a Path, not {type(address).__name__}")
    scheme, colon, rest = address.strip().partition(":")
    scheme = scheme.lower() + colon
    if scheme == "memory:" and rest in ("", "//"):
        from quorumlog.local.memory import memory_connector

        return memory_connector()
    # Earlier releases read file:7400 as the host "file".
    if scheme == "file:" and not rest.partition(",")[0].isdigit():
        return _directory(_path_in(rest))
    is_url = scheme == "quorumlog:" and rest.startswith("//")
    listed = rest[2:].removesuffix("/") if is_url else address
    if "@" in listed or "?" in listed:  # not quoted, because it may have a secret
        raise InvalidArgument("an address must have no user or options: pass them as arguments")
    servers = [each for each in listed.split(",") if each.strip()]
    if not servers or "/" in listed or listed.strip(": ").lower() == "memory":
        raise InvalidArgument(f"a server must be {_FORMS}, not {address!r}")
    return [server_address(server) for server in servers]


def _path_in(rest: str) -> str:
    """Only the form of ``Path.as_uri`` has escapes. Any other path is taken as it is."""
    if not rest.startswith("//"):
        return rest
    host, slash, path = rest[2:].partition("/")
    if host not in ("", "localhost"):
        raise InvalidArgument(
            f"file:{rest} names the host {host!r}: write file:{rest[2:]} for a relative path, and "
            f"file:/{rest[2:]} for an absolute one"
        )
    return unquote(slash + path, errors="surrogateescape")


def _directory(path: PathArgument) -> Connector:
    from quorumlog.client.directory import directory_connector

    return directory_connector(real_path("the directory after file:", path))
