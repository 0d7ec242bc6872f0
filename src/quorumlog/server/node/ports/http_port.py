"""The HTTP port of a node: its address and its paths.

One port serves the metrics, the health checks (*probes*), the console for browsers, and the JSON
API below ``/v1``. The API is in ``http/gateway.py``, which is loaded at its first request.
"""

import errno
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.metrics import CONTENT_TYPE
from quorumlog._shared.net.addresses import is_wildcard, listening_socket, parse_address
from quorumlog._shared.net.http_server.messages import Handler, Request, Response, text_response
from quorumlog._shared.net.http_server.preconditions import Preconditions
from quorumlog.errors import AddressInUse, QuorumlogError
from quorumlog.server.http.console import files as console
from quorumlog.server.http.errors import error_response
from quorumlog.server.node.config import HTTP_AUTO, HTTP_OFF, NodeConfig
from quorumlog.server.node.ports.http_access import HttpAccess

if TYPE_CHECKING:
    from quorumlog.server.http.gateway import Gateway

DEFAULT_PORT: Final = 7480

_API: Final = "/v1"
_UNSERVED: Final = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)
_PROBES: Final = {"/livez": "liveness", "/readyz": "readiness", "/startupz": "startup"}
"""The service of gRPC's health checks for each path."""

_log = get_logger(__name__)


def bind_http(config: NodeConfig) -> socket.socket | None:
    """Listen at the address of the setting ``http``. None: the node has no HTTP port.

    Raises:
        AddressInUse: a configured address cannot be used.
    """
    if config.http in ("", HTTP_OFF):
        return None
    if config.http == HTTP_AUTO:
        host, port = parse_address("listen", config.listen)[0], DEFAULT_PORT
    else:
        host, port = parse_address("http", config.http)
    try:
        return listening_socket(host, port)
    except OSError as error:
        reason = "another process listens there" if error.errno == errno.EADDRINUSE else str(error)
        remedy = f"set --http to another HOST:PORT, or to {HTTP_OFF}"
        if config.http != HTTP_AUTO:
            raise AddressInUse(
                f"the HTTP port {port} of {host} cannot be listened on: {reason}: {remedy}"
            ) from error
        _log.warning("http_port_unavailable", host=host, port=port, error=reason, hint=remedy)
        return None


def address_of(listening: socket.socket) -> str:
    host, port = listening.getsockname()[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def http_tag(address: str) -> str:
    """Return the gossip tag for a port that listens at ``address``. On all interfaces, the tag has
    no host: the tags of a node have only 512 bytes, and another one has the advertised host."""
    host, port = parse_address("http", address)
    return f":{port}" if is_wildcard(host) else address


def console_url(address: str, advertised: str, has_tls: bool) -> str:
    """Return the URL of the console. A port that listens on all interfaces is named with the host
    of ``advertised``, the gRPC address of the node."""
    host, port = parse_address("http", address)
    if is_wildcard(host):
        address = f"{advertised.rpartition(':')[0]}:{port}"
    return f"{'https' if has_tls else 'http'}://{address}{console.PATH}"


class HttpPaths:
    """Responds to the requests of the HTTP port."""

    def __init__(
        self,
        scrape: Callable[[], Awaitable[bytes]],
        is_serving: Callable[[str], bool],
        access: HttpAccess,
        new_gateway: "Callable[[], Awaitable[Gateway]]",
        is_cut_off: Callable[[], bool],
    ) -> None:
        """``is_serving`` returns the status of a service of the gRPC health checks. Probes never
        need credentials, because those of Kubernetes cannot show any."""
        self._scrape = scrape
        self._is_serving = is_serving
        self._is_cut_off = is_cut_off
        self._access = access
        self._new_gateway = new_gateway
        self.gateway: Gateway | None = None
        self._paths: dict[str, Handler] = {
            "/metrics": self._metrics,
            **{path: partial(self._probe, service) for path, service in _PROBES.items()},
        }

    async def close(self) -> None:
        """Call this after the server was closed."""
        if self.gateway is not None:
            await self.gateway.close()

    async def respond(self, request: Request) -> Response:
        if request.path == _API or request.path.startswith(f"{_API}/"):
            if self.gateway is None:
                gateway = await self._new_gateway()
                self.gateway = self.gateway or gateway  # another request may have been faster
            response = await self.gateway.respond(request)
            if response.status in _UNSERVED and self._is_cut_off():
                # A TCP proxy can give the next connection to another node.
                return response._replace(headers=(*response.headers, ("Connection", "close")))
            return response
        get = console.respond if console.is_console(request.path) else self._paths.get(request.path)
        if get is None:
            paths = ", ".join([*self._paths, console.PATH, f"{_API}/openapi.json"])
            return text_response(HTTPStatus.NOT_FOUND, f"the paths are {paths}")
        if request.method not in ("GET", "HEAD"):
            refusal = text_response(HTTPStatus.METHOD_NOT_ALLOWED, "the method must be GET or HEAD")
            return refusal._replace(headers=(("Allow", "GET, HEAD"),))
        return Preconditions.of(request.method, request.headers).applied_to(await get(request))

    async def _metrics(self, request: Request) -> Response:
        try:
            self._access.admit_to_metrics(request)
        except QuorumlogError as error:
            return error_response(error)
        return Response(HTTPStatus.OK, await self._scrape(), CONTENT_TYPE)

    async def _probe(self, service: str, request: Request) -> Response:
        if self._is_serving(service):
            return text_response(HTTPStatus.OK, "SERVING")
        return text_response(HTTPStatus.SERVICE_UNAVAILABLE, "NOT_SERVING")
