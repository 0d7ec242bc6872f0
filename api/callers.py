"""What a caller shows: a token, a certificate, or both. Also how a node shows that it is one."""

import hmac
import json
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from quorumlog.errors import Unauthenticated
from quorumlog.net.channels import Metadata
from quorumlog.net.tls.settings import NODE_NAME
from quorumlog.permissions.subjects import subject_text
from quorumlog.permissions.tokens import METADATA_KEY, NODE_PREFIX, bearer, node_token, token_in

_ON_BEHALF: Final = "quorumlog-on-behalf"
"""Metadata with the credentials of the caller for which a node makes a call."""

CALL_DETAILS: Final[ContextVar[Any]] = ContextVar("call_details", default=None)
"""What gRPC has passed to find the handler, in the task of the call. Decoding its metadata again
would take longer than all checks together."""

_MAX_FORWARDED_CHARACTERS: Final = 512
"""Of a token. A longer one is invalid anyway, and gRPC limits the metadata."""


@dataclass(frozen=True, slots=True)
class Caller:
    """What the verified certificate of a caller says."""

    subject: str
    """In the form of RFC 2253, such as ``CN=billing,O=Example``."""
    is_node: bool


def caller_of(context: Any) -> Caller | None:
    """Return the caller of the gRPC call with this context, or None if it uses clear text."""
    properties = context.auth_context()
    if b"ssl" not in properties.get("transport_security_type", ()):
        return None
    subject = b"".join(properties.get("x509_subject", ())).decode(errors="replace")
    return Caller(subject, NODE_NAME.encode() in properties.get("peer_dns", ()))


class Credentials(NamedTuple):
    """``token`` is not verified yet. ``subject`` is None without a certificate. ``origin`` is the
    address of a caller of the HTTP port."""

    token: str = ""
    subject: str | None = None
    is_node: bool = False
    origin: str = ""

    def __repr__(self) -> str:
        return f"Credentials(subject={self.subject!r}, is_node={self.is_node})"


class NodeTokens:
    """The tokens of the nodes, which come from their gossip keys and change with them."""

    def __init__(self, keys: Callable[[], Sequence[bytes]] = tuple) -> None:
        """``keys`` returns the primary key first. Without keys, there are no tokens."""
        self._keys = keys
        self._known: Sequence[bytes] = ()
        self._tokens: list[str] = []

    def metadata(self) -> Metadata:
        """Return the metadata of a call to another node."""
        tokens = self._current()
        return bearer(tokens[0]) if tokens else ()

    def on_behalf_of(self, credentials: Credentials) -> Metadata:
        """Return the metadata of a call that has only the permissions of ``credentials``."""
        forwarded = credentials._replace(token=credentials.token[:_MAX_FORWARDED_CHARACTERS])
        return (*self.metadata(), (_ON_BEHALF, json.dumps(forwarded)))

    def accepts(self, token: str) -> bool:
        return token.isascii() and any(hmac.compare_digest(token, own) for own in self._current())

    def _current(self) -> list[str]:
        if (keys := self._keys()) is not self._known:
            self._known, self._tokens = keys, [node_token(key) for key in keys]
        return self._tokens


def authorization_of(context: Any, details: Any = None) -> tuple[str, str]:
    """Return the metadata ``authorization`` of a call, and that of a call on behalf of another
    caller. Each may be empty. With the ``CALL_DETAILS`` of that call, this is faster."""
    authorization = on_behalf = ""
    metadata = context.invocation_metadata() if details is None else details.invocation_metadata
    for key, value in metadata or ():
        if key == METADATA_KEY:
            authorization = value
        elif key == _ON_BEHALF:
            on_behalf = value
    return authorization, on_behalf


def credentials_of(context: Any, node_tokens: NodeTokens) -> Credentials:
    """Return the credentials of a gRPC call. A token counts instead of a certificate.

    Raises:
        Unauthenticated: the metadata is invalid.
    """
    authorization, on_behalf = authorization_of(context)
    token = token_in(authorization)
    if token and not token.startswith(NODE_PREFIX) and not on_behalf:
        return Credentials(token)
    caller = caller_of(context)
    is_node = (caller is not None and caller.is_node) or node_tokens.accepts(token)
    if on_behalf:
        forwarded = _forwarded(on_behalf)
        # A token needs no witness, so it counts even if the node cannot prove what it is.
        return forwarded if is_node else Credentials(forwarded.token)
    if is_node:
        return Credentials(is_node=True)
    return Credentials(token, caller.subject or None if caller else None)


def credentials_of_http(
    authorization: str, certificate: Mapping[str, Any] | None, origin: str = ""
) -> Credentials:
    """Return the credentials of an HTTP request.

    Args:
        authorization: the value of that header, or ``""``.
        certificate: the verified one of the caller, as ``ssl.SSLSocket.getpeercert`` returns it.
    """
    if (token := token_in(authorization)) or not certificate:
        return Credentials(token, origin=origin)
    is_node = ("DNS", NODE_NAME) in certificate.get("subjectAltName", ())
    return Credentials("", subject_text(certificate.get("subject", ())) or None, is_node, origin)


def _forwarded(encoded: str) -> Credentials:
    try:
        fields = json.loads(encoded)
    except (ValueError, RecursionError):
        fields = None
    match fields:
        case [str(token), str() | None as subject, bool(is_node), str(origin)]:
            return Credentials(token, subject, is_node, origin)
    raise Unauthenticated(f"the metadata {_ON_BEHALF} is invalid: only nodes set it")
