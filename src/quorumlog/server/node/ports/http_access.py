"""Decides which callers the HTTP port lets in, and who they are.

What they may then do is decided where their calls arrive, as for any client. This module adds what
only HTTP needs. A page in a browser can send requests to any port, so the headers ``Origin`` and
``Host`` are checked. And a port that was opened for metrics must not expose all data without the
operator's knowledge.
"""

from http import HTTPStatus

from quorumlog._shared.net.addresses import is_loopback, parse_address
from quorumlog._shared.net.http_server.messages import Refusal, Request
from quorumlog._shared.permissions.rules import CLUSTER, DESCRIBE
from quorumlog.errors import Unauthenticated
from quorumlog.server.access.callers import Credentials, credentials_of_http
from quorumlog.server.access.gate import Gate
from quorumlog.server.http.origins import check_host, check_origin
from quorumlog.server.node.config import HTTP_AUTO, HTTP_OFF, NodeConfig


class HttpAccess:
    """The checks of the HTTP port. They raise Refusal, PermissionDenied and Unavailable.

    Attributes:
        has_api: the port serves the JSON API.
        is_exposed: other machines can use the API without TLS.
    """

    def __init__(self, config: NodeConfig, address: str, gate: Gate, *, has_tls: bool) -> None:
        """``address`` is the one at which the port listens."""
        self._config = config
        self._gate = gate
        self._has_tls = has_tls
        # An operator may have opened the port only for metrics, or not know of it at all.
        is_remote = not is_loopback(parse_address("http", address)[0])
        self._is_careful = is_remote and config.http_api == HTTP_AUTO
        """Other machines reach the port, and no operator has turned the API on explicitly."""
        self.has_api = config.http_api != HTTP_OFF and (has_tls or not self._is_careful)
        self.is_exposed = self.has_api and is_remote and not has_tls
        own = (config.listen, config.advertise, config.http)
        self._names = {
            name.lower().removesuffix(".")
            for name in (*config.http_hosts, *(each.rpartition(":")[0] for each in own))
        }
        """The names of this node that a request may have in its header ``Host``."""

    def admit_to_api(self, request: Request, call: str, is_for_anyone: bool) -> Credentials:
        """Check a request to the JSON API, and return the credentials of its caller.

        With ``is_for_anyone``, the route also serves a caller to which no rule applies.
        """
        if not self.has_api:
            why = ", because it listens beyond loopback without TLS" if self._is_careful else ""
            raise Refusal(
                HTTPStatus.FORBIDDEN,
                f"the JSON API of this node is off{why}: start the node with --http-api on",
            )
        check_origin(request.headers)
        if not self._has_tls:  # otherwise the browser has checked the name
            check_host(request.headers, self._names)
        credentials = self._credentials(request, self._config.uses_tokens and not self._is_careful)
        self._gate.authenticate(credentials, call, must_be_known=not is_for_anyone)
        return credentials

    def admit_to_metrics(self, request: Request) -> None:
        # Beyond loopback, Prometheus uses names that the node does not know.
        if not self._has_tls and is_loopback(request.local_host):
            check_host(request.headers, self._names)
        credentials = self._credentials(request, self._config.uses_tokens)
        self._gate.check(credentials, DESCRIBE, CLUSTER, "GET /metrics")

    def _credentials(self, request: Request, is_certificate_optional: bool) -> Credentials:
        if self._has_tls and not (
            request.certificate or is_certificate_optional or self._gate.is_on
        ):
            raise Unauthenticated(
                "while permissions are off, this request needs the certificate of a client"
            )
        authorization = request.headers.get("authorization", "")
        # With tokens, gRPC gives no certificate a principal either.
        certificate = None if self._config.uses_tokens else request.certificate
        return credentials_of_http(authorization, certificate, request.remote_host)
