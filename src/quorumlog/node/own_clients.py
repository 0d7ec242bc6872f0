"""The clients with which a node calls its cluster for the callers of its HTTP port."""

from collections.abc import Callable

from quorumlog.broker.access.callers import Credentials
from quorumlog.client.client import AsyncClient
from quorumlog.client.transport import Connection, Connector
from quorumlog.net.addresses import is_wildcard, parse_address


class OwnClients:
    def __init__(
        self,
        address: str,
        listen: str,
        port: int,
        connector_for: Callable[[Credentials], Connector],
    ) -> None:
        """The node advertises ``address``, and listens at ``port`` of the host of ``listen``."""
        host = parse_address("listen", listen)[0]
        if is_wildcard(host):
            host = "127.0.0.1"  # gRPC accepts IPv4 also at [::]
        self._address = address
        self._local = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._connector_for = connector_for

    def __call__(self, credentials: Credentials, timeout_s: float) -> AsyncClient:
        connector = _Shortcut(self._connector_for(credentials), {self._address: self._local})
        return AsyncClient(self._address, connector=connector, request_timeout_s=timeout_s)


class _Shortcut:
    """A node in a container often cannot reach its own advertised address."""

    def __init__(self, connector: Connector, replaced: dict[str, str]) -> None:
        self._connector = connector
        self._replaced = replaced

    def connect(self, address: str) -> Connection:
        return self._connector.connect(self._replaced.get(address, address))
