"""Reads the files for TLS, checks them, and reads them again when they change."""

import asyncio
import contextlib
import ssl
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from quorumlog.errors import ConfigError
from quorumlog.lifetimes import Lifetime
from quorumlog.logger import get_logger
from quorumlog.rate_limit import RateLimit
from quorumlog.tls.expiry import first_to_expire, lifetime_of
from quorumlog.tls.session import TlsSession
from quorumlog.tls.settings import NODE_NAME, Tls

WATCH_INTERVAL_S: Final = 5.0

_RETRY_S: Final = 1.0
"""Files that were refused are checked again after this time: a certificate may become valid."""

# The codes X509_V_ERR_* of OpenSSL.
_UNKNOWN_ISSUER: Final = (2, 7, 18, 19, 20, 21)
_OTHER_NAME: Final = (62, 64)
_PROBLEMS: Final = {
    9: "is not valid yet",
    10: "has expired",
    26: "is not meant for this use (extended key usage)",
}

_log = get_logger(__name__)


class Pem(NamedTuple):
    """The contents of the three files."""

    ca: bytes
    cert: bytes
    key: bytes


@dataclass(frozen=True, slots=True)
class Loaded:
    """One state of the files, which has passed the checks."""

    pem: Pem
    client_context: ssl.SSLContext
    server_context: ssl.SSLContext


class Certificates:
    """The certificates of a client. Any thread can call the methods.

    There is no lock: at worst, two threads load the same files.
    """

    def __init__(self, files: Tls) -> None:
        """Raises ConfigError if the files cannot be used."""
        self.files = files
        self._loaded = self._load(self._read())
        self._refusal = ""
        self._refused: Pem | None = None
        self._retry_at_s = 0.0

    def current(self) -> Loaded:
        """Read the files, and return them. If they cannot be used, for example because only one of
        them has been replaced yet, log that and return their last good state."""
        pem = None
        try:
            pem = self._read()
            if pem == self._loaded.pem:
                self._refusal = ""
            elif pem != self._refused or time.monotonic() >= self._retry_at_s:
                self._loaded, self._refusal = self._load(pem), ""
                _log.info("certificates_reloaded", cert=self.files.cert, ca=self.files.ca)
        except ConfigError as error:
            self._refused, self._retry_at_s = pem, time.monotonic() + _RETRY_S
            if str(error) != self._refusal:
                self._refusal = str(error)
                _log.warning(
                    "certificates_not_reloaded", error=str(error), hint="the old ones remain in use"
                )
        return self._loaded

    def server_name(self, host: str) -> str:
        """Return the name that the certificate of the node at ``host`` must have."""
        return host

    def connect(self, host: str) -> TlsSession:
        """Return the session for a new connection to the node at ``host``."""
        return TlsSession(self.current().client_context, self.server_name(host))

    def own_problem(self) -> str:
        """Return why a node that trusts the same authorities would refuse this certificate, or
        ``""``."""
        if not self.files.cert:
            return (
                "this client has none: pass one (--tls-cert and --tls-key), or start the nodes "
                "with --auth-mode tokens"
            )
        loaded = self.current()
        anyone = _new_context(ssl.PROTOCOL_TLS_CLIENT)
        anyone.check_hostname, anyone.verify_mode = False, ssl.CERT_NONE
        try:
            _load_key_pair(anyone, self.files)
            _shake_hands(TlsSession(anyone, NODE_NAME), TlsSession(loaded.server_context))
        except ssl.SSLCertVerificationError as error:
            return f"{self.files.cert} {problem_of(error, NODE_NAME, self.files)}"
        except (ConfigError, ssl.SSLError) as error:
            return str(error)
        return ""

    def _read(self) -> Pem:
        with _reading():
            paths = self.files.ca, self.files.cert, self.files.key
            return Pem(*(Path(path).read_bytes() if path else b"" for path in paths))

    def _load(self, pem: Pem) -> Loaded:
        client, server = map(_new_context, (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER))
        for context in (client, server):
            _load_authorities(context, pem.ca, self.files.ca)
            if self.files.cert:
                _load_key_pair(context, self.files)
        # The module ssl reads a key only from its file, so it may have seen other contents.
        if self._read() != pem:
            raise ConfigError(f"{self.files.cert} or its key changed while it was read: try again")
        return Loaded(pem, client, server)


class NodeCertificates(Certificates):
    """The certificates of a node, which serves with them and connects to other nodes."""

    def __init__(
        self, files: Tls, mode: str = "", host: str = "", *, asks_clients: bool = True
    ) -> None:
        """
        Args:
            mode: one of ``MODES``. Empty: ``require``.
            host: the host at which clients reach this node. Empty: it has no clients.
            asks_clients: whether a caller of the gRPC port or the stream port needs a certificate.

        Raises:
            ConfigError: the files cannot be used, or other nodes or clients would refuse them.
        """
        if not files.cert:
            raise ConfigError("a node needs a certificate and its key, not only the authorities")
        self.mode = mode or "require"
        self.asks_clients = asks_clients
        self._host = host
        self._valid_s = Lifetime(0.0, 0.0)
        super().__init__(files)

    @property
    def accepts_clear_text(self) -> bool:
        return self.mode != "require"

    @property
    def expires_s(self) -> float:
        """When the certificate in use expires, in seconds since 1970."""
        return self._valid_s.end_s

    @property
    def refusal(self) -> str:
        """Why the present files are not in use, or ``""`` if they are."""
        return self._refusal

    def lifetimes(self, now_s: float) -> dict[str, Lifetime]:
        """Return :func:`first_to_expire` of the certificates in use. This reads no file."""
        return first_to_expire(self._valid_s, self._loaded.pem.cert, self._loaded.pem.ca, now_s)

    def server_name(self, host: str) -> str:
        # Not the host: the certificate of a client may be valid for its own host.
        return NODE_NAME

    def server_context(self, verify_mode: ssl.VerifyMode = ssl.CERT_REQUIRED) -> ssl.SSLContext:
        """Return a context for a server. Each handshake uses the files as they are at that time.

        Args:
            verify_mode: whether clients must show a certificate, may show one, or are not asked.
        """

        def use_current(connection: Any, name: str | None, first: Any) -> None:
            connection.context = self.current().server_context

        context = _new_context(ssl.PROTOCOL_TLS_SERVER)
        context.verify_mode = verify_mode
        context.sni_callback = use_current  # also called for a client that sends no name
        return context

    async def watch(self) -> NoReturn:
        """Log changes of the files even without new connections, and warn before the expiry."""
        hourly = RateLimit(3600)
        while True:
            self.current()
            if time.time() > self._valid_s.warning_s and hourly.allows(time.monotonic()):
                at = datetime.fromtimestamp(self.expires_s, UTC).isoformat()
                _log.warning("certificate_expires", cert=self.files.cert, at=at, hint="replace it")
            await asyncio.sleep(WATCH_INTERVAL_S)

    def _load(self, pem: Pem) -> Loaded:
        loaded = super()._load(pem)
        own = self._connect_to_self(loaded, NODE_NAME)
        # The handshake also accepts a wildcard or a common name, but other nodes would not.
        if ("DNS", NODE_NAME) not in own.get("subjectAltName", ()):
            raise ConfigError(f"{self.files.cert} {_not_for(NODE_NAME)}")
        if self._host:
            self._connect_to_self(loaded, self._host)
        self._valid_s = lifetime_of(own)
        return loaded

    def _connect_to_self(self, loaded: Loaded, name: str) -> dict[str, Any]:
        """Return the certificate, if it passes as that of the server ``name`` and of a client."""
        client = TlsSession(loaded.client_context, name)
        try:
            _shake_hands(client, TlsSession(loaded.server_context))
        except ssl.SSLCertVerificationError as error:
            raise ConfigError(
                f"{self.files.cert} {problem_of(error, name, self.files)}: give this node a "
                "valid certificate, for example from `quorumlog certs --node NAME=HOST`"
            ) from error
        except ssl.SSLError as error:
            raise ConfigError(f"{self.files.cert} cannot be used: {error}") from error
        return client.peer_certificate()


def outgoing(certificates: NodeCertificates | None) -> NodeCertificates | None:
    """Return the certificates with which a node connects to others. None: it uses clear text."""
    return None if certificates is None or certificates.mode == "accept" else certificates


def problem_of(error: ssl.SSLCertVerificationError, name: str, files: Tls) -> str:
    """Return what is wrong with a certificate that was verified for ``name``, without a subject."""
    if error.verify_code in _OTHER_NAME:
        return _not_for(name)
    if error.verify_code in _UNKNOWN_ISSUER:
        return f"was not issued by an authority in {files.ca}"
    return _PROBLEMS.get(error.verify_code, f"is invalid ({error.verify_message})")


def _not_for(name: str) -> str:
    if name == NODE_NAME:
        return f"is not that of a node, because it lacks the DNS name {NODE_NAME}"
    return f"is not valid for the host {name}"


def _new_context(protocol: Any) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Without resumption: it would accept a client whose authority has been removed.
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0
    return context


def _load_authorities(context: ssl.SSLContext, pem: bytes, path: str) -> None:
    try:
        # Comments between the certificates may have other characters.
        context.load_verify_locations(cadata=pem.decode("ascii", "ignore") or "\n")
    except ssl.SSLError as error:
        raise ConfigError(f"{path} must contain certificates in the PEM format") from error


def _load_key_pair(context: ssl.SSLContext, files: Tls) -> None:
    def refuse_password() -> NoReturn:
        raise ConfigError(f"{files.key} is encrypted: store the key without a password")

    with _reading():
        try:
            context.load_cert_chain(files.cert, files.key, refuse_password)
        except ssl.SSLError as error:
            if error.reason in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                raise ConfigError(
                    f"the key {files.key} does not belong to the certificate {files.cert}"
                ) from error
            raise ConfigError(
                f"{files.cert} must contain a certificate and {files.key} a private key, both in "
                f"the PEM format ({error.reason or 'one cannot be decoded'})"
            ) from error


@contextlib.contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        name = error.filename or "a file for TLS"
        raise ConfigError(f"{name} cannot be read: {error.strerror}") from error


def _shake_hands(client: TlsSession, server: TlsSession) -> None:
    """Connect two sessions in memory. Raises ``ssl.SSLError``."""
    while not server.is_established:
        client.receive(server.take_output())
        server.receive(client.take_output())
