"""Reads the credentials of a gRPC call from its metadata and its TLS session.

gRPC calls the headers of a call its *metadata*. A caller can prove itself with a token there, or
with its TLS certificate. A node that serves an HTTP request calls the services *on behalf* of its
client, and passes that client's credentials in a further header.

``grpc_handlers.py`` creates a :class:`GrpcCaller` for each call. The gate, which checks
permissions, then asks it for the credentials. A client's token is only read here: the gate verifies
it. A node proves that it is one by its certificate, or by a token that ``NodeTokens`` accepts.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from typing import Any, Final
from urllib.parse import unquote

import grpc

from quorumlog._shared.net.accepted_sockets import AcceptedSockets
from quorumlog._shared.net.tls.settings import NODE_NAME
from quorumlog._shared.permissions.tokens import METADATA_KEY, NODE_PREFIX, token_in
from quorumlog.errors import Unauthenticated
from quorumlog.server.access.callers import (
    FORWARDED,
    ON_BEHALF,
    PASSWORD_NAME,
    RELAYED_FOR,
    Caller,
    Certificate,
    Credentials,
    NodeTokens,
)
from quorumlog.server.access.gate import Gate

CALL_DETAILS: Final[ContextVar[Any]] = ContextVar("call_details", default=None)
"""What gRPC has passed to find the handler, in the task of the call. Decoding its metadata again
would take longer than all checks together."""


class GrpcCaller(Caller):
    """The sender of one gRPC call. It reads only what is asked for, because that is slow.

    Create it in the task of its call. In other tasks, ``CALL_DETAILS`` may belong to another call.
    """

    __slots__ = ("_address", "_details", "_is_relayed", "_method", "_sockets", "context")

    GONE = grpc.aio.BaseError

    def __init__(self, context: Any, method: str, sockets: AcceptedSockets | None = None) -> None:
        self._sockets = sockets
        self.context = context
        self._method = method
        self._details = CALL_DETAILS.get()
        self._address = ""
        self._is_relayed = False

    def accept_relay(self, gate: Gate) -> None:
        """If a node has relayed the call, stand for the connection of its client from now on."""
        claimed = header_in(self._metadata(), RELAYED_FOR)
        if not claimed:
            return
        self._is_relayed = True
        if gate.is_on or gate.needs_node_token or self.certificate() is not None:
            with suppress(Unauthenticated):  # the gate refuses the call
                self._address = self.credentials(gate.node_tokens).origin
        else:
            self._address = claimed  # nodes have no way to prove that they are nodes

    def credentials(self, node_tokens: NodeTokens) -> Credentials:
        """If the caller has both a client's token and a certificate, the token counts."""
        metadata = dict(iter(self.context.invocation_metadata() or ()))
        token = token_in(metadata.get(METADATA_KEY, ""))
        on_behalf = metadata.get(ON_BEHALF)
        if token and not token.startswith(NODE_PREFIX) and not on_behalf:
            return Credentials(token)
        certificate = self.certificate()
        is_node = (certificate is not None and certificate.is_node) or node_tokens.accepts(token)
        if on_behalf:
            forwarded = _forwarded(on_behalf)
            # Only a node is trusted to report the certificate or the login of a client. A token
            # proves itself, so it counts from any sender.
            if not is_node:
                return Credentials(forwarded.token)
            return forwarded._replace(password_name=unquote(metadata.get(PASSWORD_NAME, "")))
        if is_node:
            return Credentials(is_node=True)
        subject = certificate.subject if certificate else ""
        return Credentials(token, subject or None)

    def authorization(self) -> str:
        """The header by which the gate remembers this caller. It is empty for a call on behalf of a
        client, whose permissions that header does not determine."""
        authorization = ""
        for key, value in self._metadata():
            if key == METADATA_KEY:
                authorization = value
            elif key == ON_BEHALF:
                return ""
        return authorization

    def certificate(self) -> Certificate | None:
        return certificate_of(self.context)

    def address(self) -> str:
        if not self._address:
            self._address = str(self.context.peer())
        return self._address

    def connection(self, principal: str, node_tokens: NodeTokens) -> str:
        """Return the ``HOST:PORT`` under which the client's connection is counted, or ``""`` if a
        node has forwarded the call."""
        if self.is_forwarded(principal, node_tokens):
            return ""
        return _host_and_port(self.address())

    def is_forwarded(self, principal: str, node_tokens: NodeTokens) -> bool:
        """Whether a node makes the call, so that its response does not count against a read quota.

        ``principal`` is empty unless the caller has authenticated as a client. The *origin* in
        credentials is the address of the HTTP client on whose behalf a node calls.
        """
        if self._is_relayed:
            return False
        for key, _ in self._metadata():
            if key in (FORWARDED, ON_BEHALF):
                # A client must not escape its limits with these keys. Only a node can name an
                # origin.
                return not principal or bool(self.credentials(node_tokens).origin)
        return False

    def remaining_s(self) -> float:
        remaining_s: float | None = self.context.time_remaining()
        return super().remaining_s() if remaining_s is None else remaining_s

    def closer(self) -> Callable[[], None] | None:
        if self._sockets is None:
            return None
        peer = self.context.peer() if self._is_relayed else self.address()
        return partial(self._sockets.shut_down, peer)

    def after_response(self, callback: Callable[[], None]) -> None:
        self.context.add_done_callback(lambda _: callback())

    def header(self, name: str) -> str:
        return header_in(self._metadata(), name)

    def _metadata(self) -> Any:
        details = self._details
        if details is not None and details.method == self._method:
            return details.invocation_metadata or ()
        return self.context.invocation_metadata() or ()


def header_in(metadata: Any, name: str) -> str:
    """Return the value of a header, or ``""``."""
    for key, value in metadata or ():
        if key == name:
            return str(value)
    return ""


@lru_cache(maxsize=4096)
def _host_and_port(peer: str) -> str:
    """gRPC writes ``ipv4:10.0.0.1:5000``, or ``ipv6:%5B::1%5D:5000``."""
    return unquote(peer.partition(":")[2])


def certificate_of(context: Any) -> Certificate | None:
    """Return the certificate of a gRPC call, or None if it uses clear text."""
    properties = context.auth_context()
    if b"ssl" not in properties.get("transport_security_type", ()):
        return None
    subject = b"".join(properties.get("x509_subject", ())).decode(errors="replace")
    return Certificate(subject, NODE_NAME.encode() in properties.get("peer_dns", ()))


def _forwarded(encoded: str) -> Credentials:
    """Decode the header that ``NodeTokens.on_behalf_of`` has written."""
    try:
        fields = json.loads(encoded)
    except (ValueError, RecursionError):
        fields = None
    match fields:
        case [str(token), str() | None as subject, bool(is_node), str(origin)]:
            return Credentials(token, subject, is_node, origin)
    raise Unauthenticated(f"the metadata {ON_BEHALF} is invalid: only nodes set it")
