"""What a caller shows: a token, a certificate, or both. Also how a node shows that it is one.

The handler of each call gets a :class:`Caller`. The gate of the node (``gate.py``) asks it for its
:class:`Credentials`, finds their principal, and checks the permissions. *Metadata* here means the
headers of a gRPC call.
"""

import hmac
import json
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, ClassVar, Final, NamedTuple
from urllib.parse import quote

from quorumlog._shared.net.tls.settings import NODE_NAME
from quorumlog._shared.permissions.subjects import subject_text
from quorumlog._shared.permissions.tokens import bearer, node_token, token_in

ON_BEHALF: Final = "quorumlog-on-behalf"
"""Metadata with the credentials of the caller for which a node makes a call."""

PASSWORD_NAME: Final = "quorumlog-password-name"
"""Metadata with that field of the credentials in ``ON_BEHALF``. Release 0.4 refuses a further field
there, but ignores this."""

FORWARDED: Final = "quorumlog-forwarded"
"""Metadata of the other calls of a node. It keeps a forwarded call from counting as a connection
of a client (:meth:`Caller.is_forwarded`). It proves nothing, because any sender can set it."""

RELAYED_FOR: Final = "quorumlog-relayed-for"
"""Metadata with the address of the client whose call a node relays, next to ``ON_BEHALF``. Unlike
a forwarded call, it counts against all quotas as if that client had sent it directly."""

_MAX_FORWARDED_CHARACTERS: Final = 512
"""A forwarded token is cut to this length. A longer one is invalid anyway, and gRPC limits the
metadata."""


class Certificate(NamedTuple):
    """What the verified certificate of a caller says."""

    subject: str
    """In the form of RFC 2253, such as ``CN=billing,O=Example``."""
    is_node: bool


class Credentials(NamedTuple):
    """What a caller presents to identify itself.

    Attributes:
        token: not verified yet.
        subject: that of its verified certificate, or None without one.
        is_node: the caller has proved that it is a node, and so may do everything.
        origin: the address of a caller of the HTTP port, or of a client whose call is relayed.
        password_name: that of the password which the caller has proved to a node, when it opened
            its connection. It keeps the principal after that password is replaced.
    """

    token: str = ""
    subject: str | None = None
    is_node: bool = False
    origin: str = ""
    password_name: str = ""

    def __repr__(self) -> str:
        # Without the token, which is a secret.
        return f"Credentials(subject={self.subject!r}, is_node={self.is_node})"


class NodeTokens:
    """The tokens of the nodes, which come from their gossip keys and change with them."""

    def __init__(self, keys: Callable[[], Sequence[bytes]] = tuple) -> None:
        """``keys`` returns the primary key first. Without keys, there are no tokens."""
        self._keys = keys
        self._known: Sequence[bytes] = ()
        self._tokens: list[str] = []

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Return the metadata of a call to another node."""
        tokens = self._current()
        return bearer(tokens[0]) if tokens else ()

    def on_behalf_of(self, credentials: Credentials) -> tuple[tuple[str, str], ...]:
        """Return the metadata of a call that has only the permissions of ``credentials``."""
        token, subject, is_node, origin, password_name = credentials
        forwarded = [token[:_MAX_FORWARDED_CHARACTERS], subject, is_node, origin]
        metadata = (*self.metadata(), (ON_BEHALF, json.dumps(forwarded)))
        return (*metadata, (PASSWORD_NAME, quote(password_name))) if password_name else metadata

    def accepts(self, token: str) -> bool:
        return token.isascii() and any(hmac.compare_digest(token, own) for own in self._current())

    def _current(self) -> list[str]:
        if (keys := self._keys()) is not self._known:
            self._known, self._tokens = keys, [node_token(key) for key in keys]
        return self._tokens


class Caller:
    """The sender of a call. This class is for credentials that are already known.

    ``GrpcCaller`` (``api/serving/grpc_caller.py``) overrides all methods. It reads the call only on
    demand, because that is slow, and most calls need none of them. ``_OnBehalf``
    (``node/ports/own_clients.py``) overrides :meth:`is_forwarded`.
    """

    __slots__ = ("_credentials",)

    GONE: ClassVar[type[Exception]] = ConnectionError
    """What a stream raises when the caller has gone. It is not counted as an error."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    def credentials(self, node_tokens: NodeTokens) -> Credentials:
        """Raises Unauthenticated if they are malformed."""
        return self._credentials

    def authorization(self) -> str:
        """Return the unparsed header that has the caller's own token, or ``""``. The gate
        remembers the permissions of the caller under this text."""
        return ""

    def certificate(self) -> Certificate | None:
        """Return None if the caller uses clear text."""
        subject = self._credentials.subject
        return None if subject is None else Certificate(subject, self._credentials.is_node)

    def address(self) -> str:
        return self._credentials.origin

    def connection(self, principal: str, node_tokens: NodeTokens) -> str:
        """Return the ``HOST:PORT`` of the client's own connection to the gRPC port, or ``""``.
        With ``""``, the call does not count towards a quota of connections.
        ``principal`` is empty unless the caller has authenticated as a client."""
        return ""

    def is_forwarded(self, principal: str, node_tokens: NodeTokens) -> bool:
        """Whether a node makes the call, for itself or for a client that it responds to. If so,
        the responses do not count as read bytes here, because that node counts what it passes on.
        ``principal`` is as in :meth:`connection`."""
        return False

    def remaining_s(self) -> float:
        """The time until the deadline of the call, if the caller has sent one."""
        return inf

    def closer(self) -> Callable[[], None] | None:
        """Return a function that closes the caller's connection, if the node may do that."""
        return None

    def after_response(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the response of a unary call has left the node's memory. The
        handler calls this last, in the task of the call."""
        callback()


LOCAL_CALLER: Final = Caller(Credentials(is_node=True, origin="local"))
"""A process with access to the data directory. Like a node, it may do everything."""


def credentials_of_http(
    authorization: str, certificate: Mapping[str, Any] | None, origin: str = ""
) -> Credentials:
    """Return the credentials of an HTTP request.

    If it has both a token and a certificate, only the token counts. So services can share one
    certificate, and still have different permissions.

    Args:
        authorization: the value of that header, or ``""``.
        certificate: the verified one of the caller, as ``ssl.SSLSocket.getpeercert`` returns it.
    """
    if (token := token_in(authorization)) or not certificate:
        return Credentials(token, origin=origin)
    is_node = ("DNS", NODE_NAME) in certificate.get("subjectAltName", ())
    return Credentials("", subject_text(certificate.get("subject", ())) or None, is_node, origin)
