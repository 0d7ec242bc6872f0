"""Reads the files for TLS, checks them, and reads them again when they change.

Certificates are replaced while nodes and clients run. A wrong file must not take a node out of its
cluster, so each new connection calls :meth:`Certificates.current`:

1. It reads the files. Usually they are unchanged, and it returns what is in use. The event loop of
   a node leaves the reading to a thread, because their disk may hang.
2. Otherwise a thread loads them, and tries them in handshakes with itself: with OpenSSL, which says
   what is wrong, and with gRPC, which accepts less. That is a *trial*.
3. If both work, they are used from then on. If not, the old ones stay, and a warning says why.

:class:`Certificates` is for clients. :class:`NodeCertificates` overrides ``_load``, ``_try`` and
``server_name`` with the stricter checks of a node.
"""

import asyncio
import ssl
import threading
import time
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from quorumlog._base.runtime.calling_thread import is_in_loop
from quorumlog._base.runtime.lifetimes import Lifetime, in_use
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._shared.net.tls.contexts import Loaded, load, new_context, use_key_pair
from quorumlog._shared.net.tls.grpc_trial import try_as_client, try_as_node
from quorumlog._shared.net.tls.pem import Pem, described
from quorumlog._shared.net.tls.session import TlsSession
from quorumlog._shared.net.tls.settings import NODE_NAME, Tls
from quorumlog.errors import ConfigError, Unavailable

WATCH_INTERVAL_S: Final = 5.0

_COMPARE_INTERVAL_S: Final = 0.05
"""A node starts a thread for reading the files at most this often."""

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

# What gRPC is known to use. This only explains failures: a trial decides.
_OWN_KEYS: Final = ("RSA", "ECDSA P-256", "ECDSA P-384")
_AUTHORITY_KEYS: Final = (*_OWN_KEYS, "ECDSA P-521", "Ed25519")
_USE_OTHER_KEY: Final = f"use one of {', '.join(_OWN_KEYS)}"

_log = get_logger(__name__)


class _Trial(NamedTuple):
    """The result of trying files with gRPC. ``failure`` is empty if they work."""

    pem: Pem
    failure: str


class Certificates:
    """The certificates of a client. Any thread can call the methods.

    Attributes:
        refusal: why the files, as they were last checked, are not in use. Empty: they are.
    """

    def __init__(self, files: Tls) -> None:
        """Raises ConfigError if the files cannot be used."""
        self.files = files
        self.refusal = ""
        self._loaded = self._load(self._read())
        self._checked: Pem | None = self._loaded.source
        """The contents that were checked last, even if they were refused. None: they were
        unreadable."""
        self._retry_at_s = inf
        self._last_trial: _Trial | None = None
        self._reloading = threading.Lock()
        self._thread: threading.Thread | None = None
        # A key that gRPC can load does no harm if nodes ask for no certificate. If they do, the
        # diagnosis of the first connection names the cause.
        if files.cert:
            own = described(self._loaded.shown[:1])
            if not own or own[0].key_kind not in _AUTHORITY_KEYS:
                self.try_with_grpc()

    def current(self, wait_s: float = 0.0) -> Loaded:
        """Return the last state of the files that has passed the checks. If they have changed,
        check them in a thread, and wait up to ``wait_s`` for that."""
        source = None
        with suppress(ConfigError):
            source = self._read()
        if source != self._checked or time.monotonic() >= self._retry_at_s:
            with suppress(RuntimeError):  # no thread can be started now
                thread = self._thread
                if thread is None or not thread.is_alive():
                    # Not a daemon: gRPC must not be in use while the interpreter ends.
                    thread = threading.Thread(target=self.reload, name="tls-reload", daemon=False)
                    thread.start()
                    self._thread = thread
                thread.join(wait_s)
        return self._loaded

    @property
    def is_reloading(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def reload(self) -> None:
        """Check the files, and use them from now on. If they cannot be used, for example because
        only one of them has been replaced yet, log that once. This blocks."""
        with self._reloading:
            source = None
            refusal = ""
            try:
                source = self._read()
                if source != self._loaded.source:
                    loaded = self._load(source)
                    self._check_with_grpc(loaded)
                    self._loaded = loaded
                    _log.info("certificates_reloaded", cert=self.files.cert, ca=self.files.ca)
            except (ConfigError, Unavailable) as error:
                refusal = str(error)
                if (source, refusal) != (self._checked, self.refusal):
                    hint = "the old ones remain in use"
                    _log.warning("certificates_not_reloaded", error=refusal, hint=hint)
            self._checked = source
            self.refusal = refusal
            self._retry_at_s = time.monotonic() + _RETRY_S if refusal else inf

    def try_with_grpc(self) -> None:
        """Raise ConfigError if gRPC cannot use the files in use. This blocks."""
        try:
            self._check_with_grpc(self._loaded)
        except Unavailable as error:
            if problem := _key_problem(self._loaded, self.files):
                raise ConfigError(problem) from error
            # There are no older files, and a service is not started again after a ConfigError.
            _log.warning("certificates_not_tried", error=str(error), hint="they are used anyway")

    def server_name(self, host: str) -> str:
        """Return the name that the certificate of the node at ``host`` must have."""
        return host

    def connect(self, host: str) -> TlsSession:
        """Return the session for a new connection to the node at ``host``."""
        return TlsSession(self.current().client_context, self.server_name(host))

    def own_problem(self) -> str:
        """Return why a node that trusts the same authorities would refuse this certificate, or
        ``""``. It explains a connection that a node has refused. This blocks."""
        if not self.files.cert:
            return (
                "this client has none: pass one (--tls-cert and --tls-key), or start the nodes "
                "with --auth-mode tokens"
            )
        loaded = self.current()
        try:
            if error := self._refusal_by_openssl(loaded):
                return f"{self.files.cert} {problem_of(error, NODE_NAME, self.files)}"
            self._check_with_grpc(loaded)
        except (ConfigError, Unavailable) as error:
            return str(error)
        return ""

    def _read(self) -> Pem:
        paths = self.files.ca, self.files.cert, self.files.key
        try:
            return Pem(*(Path(path).read_bytes() if path else b"" for path in paths))
        except OSError as error:
            name = error.filename or "a file for TLS"
            raise ConfigError(f"{name} cannot be read: {error.strerror}") from error

    def _load(self, source: Pem) -> Loaded:
        return load(source, self.files)

    def _check_with_grpc(self, loaded: Loaded) -> None:
        """Raise ConfigError if gRPC cannot use ``loaded``, or Unavailable if the trial has no
        result. A result is remembered, so only a trial without one is repeated."""
        if not self.files.cert:
            return
        tried = self._last_trial
        if tried is None or tried.pem != loaded.pem:
            try:
                tried = self._last_trial = _Trial(loaded.pem, self._try(loaded))
            except (OSError, RuntimeError) as error:
                raise Unavailable(f"{self.files.cert} cannot be tried now: {error}") from error
        if failure := tried.failure:
            raise ConfigError(
                _key_problem(loaded, self.files)
                or f"gRPC cannot use {self.files.cert} with the authorities in {self.files.ca} "
                f"({failure}): issue another certificate, for example with `quorumlog certs`"
            )

    def _try(self, loaded: Loaded) -> str:
        """Return why gRPC cannot use the certificate of a client, or ``""``."""
        pem = loaded.pem
        if error := self._refusal_by_openssl(loaded):
            if error.verify_code not in _UNKNOWN_ISSUER:
                raise ConfigError(f"{self.files.cert} {problem_of(error, NODE_NAME, self.files)}")
            # Only the nodes need to know the authority of a client.
            pem = pem._replace(ca=pem.cert)
        return try_as_client(pem, self._trusting_anyone(loaded))

    def _refusal_by_openssl(self, loaded: Loaded) -> ssl.SSLCertVerificationError | None:
        """Show the certificate to a server with the same authorities. Raises ConfigError."""
        client = TlsSession(self._trusting_anyone(loaded), NODE_NAME)
        try:
            _shake_hands(client, TlsSession(loaded.server_context))
        except ssl.SSLCertVerificationError as error:
            return error
        except ssl.SSLError as error:
            raise _unusable(loaded, self.files, error) from error
        return None

    def _trusting_anyone(self, loaded: Loaded) -> ssl.SSLContext:
        context = new_context(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        use_key_pair(loaded.pem, self.files, context)
        return context


class NodeCertificates(Certificates):
    """The certificates of a node, which serves with them and connects to other nodes.

    Call :meth:`try_with_grpc` before the node starts.
    """

    def __init__(
        self, files: Tls, mode: str = "", host: str = "", *, asks_clients: bool = True
    ) -> None:
        """
        Args:
            mode: with ``accept``, the node accepts TLS and clear text, and connects in clear text.
                With ``prefer``, it accepts both, and connects with TLS. With ``require`` or an
                empty mode, it uses only TLS.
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
        self._comparing: threading.Thread | None = None
        self._comparisons = RateLimit(_COMPARE_INTERVAL_S)
        super().__init__(files)

    def current(self, wait_s: float = 0.0) -> Loaded:
        if wait_s or not is_in_loop():
            return super().current(wait_s)
        is_comparing = self._comparing is not None and self._comparing.is_alive()
        if not is_comparing and self._comparisons.allows(time.monotonic()):
            self._comparing = threading.Thread(target=super().current, name="tls-compare")
            with suppress(RuntimeError):  # no thread can be started now
                self._comparing.start()
        return self._loaded

    @property
    def accepts_clear_text(self) -> bool:
        return self.mode != "require"

    def lifetimes(self, now_s: float) -> dict[str, Lifetime]:
        """Return the lifetimes of ``node`` and, unless it has none in use, of the ``authority``
        that has to be replaced first. This reads no file.

        The certificate of the node ends early if an intermediate one in its file does. An authority
        is in use unless it is short-lived and another one lasts longer, or it expired a while ago
        (:func:`in_use` has the limits).
        """
        loaded = self._loaded
        shown = [issuer.lifetime for issuer in loaded.chain[1:] if issuer not in loaded.trusted]
        found = {"node": min([loaded.lifetime, *shown], key=lambda lifetime: lifetime.end_s)}
        if authorities := in_use([trusted.lifetime for trusted in loaded.trusted], now_s):
            found["authority"] = min(authorities, key=lambda lifetime: lifetime.warning_s)
        return found

    def server_name(self, host: str) -> str:
        # Not the host: the certificate of a client may be valid for its own host.
        return NODE_NAME

    def server_context(self, verify_mode: ssl.VerifyMode = ssl.CERT_REQUIRED) -> ssl.SSLContext:
        """Return a context for a server. Each handshake takes the files that are in use then.

        Args:
            verify_mode: whether clients must show a certificate, may show one, or are not asked.
        """

        def use_current(connection: Any, name: str | None, first: Any) -> None:
            connection.context = self.current().server_context

        context = new_context(ssl.PROTOCOL_TLS_SERVER)
        context.verify_mode = verify_mode
        context.sni_callback = use_current  # also called for a client that sends no name
        return context

    async def watch(self) -> NoReturn:
        """Log changes of the files even without new connections, and warn before the expiry."""
        hourly = RateLimit(3600)
        while True:
            lifetime = self.current().lifetime
            if time.time() > lifetime.warning_s and hourly.allows(time.monotonic()):
                at = datetime.fromtimestamp(lifetime.end_s, UTC).isoformat()
                _log.warning("certificate_expires", cert=self.files.cert, at=at, hint="replace it")
            await asyncio.sleep(WATCH_INTERVAL_S)

    def _load(self, source: Pem) -> Loaded:
        loaded = super()._load(source)
        own = self._connect_to_self(loaded, NODE_NAME)
        # The handshake also accepts a wildcard or a common name, but other nodes would not.
        if ("DNS", NODE_NAME) not in own.get("subjectAltName", ()):
            raise ConfigError(f"{self.files.cert} {_not_for(NODE_NAME)}")
        if self._host:
            self._connect_to_self(loaded, self._host)
        begin_s, end_s = map(ssl.cert_time_to_seconds, (own["notBefore"], own["notAfter"]))
        return replace(loaded, lifetime=Lifetime(begin_s, end_s))

    def _try(self, loaded: Loaded) -> str:
        failure = try_as_node(loaded.pem, [NODE_NAME, self._host] if self._host else [NODE_NAME])
        # Other authorities cannot be tried without a certificate that they have issued.
        unusual = {trusted.key_kind for trusted in loaded.trusted}.difference(_AUTHORITY_KEYS)
        if unusual and not failure:
            _log.warning(
                "authority_not_usable",
                ca=self.files.ca,
                error=f"gRPC refuses the certificates of an authority with the key {min(unusual)}",
                hint=_USE_OTHER_KEY,
            )
        if len(loaded.trusted) < len(loaded.authorities) and not failure:
            _log.warning(
                "authority_not_watched",
                ca=self.files.ca,
                error="the lifetime of an authority cannot be read, because it violates RFC 5280",
                hint="it is used, but nothing warns before it expires",
            )
        return failure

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
            raise _unusable(loaded, self.files, error) from error
        return client.peer_certificate()


def outgoing(certificates: NodeCertificates | None) -> NodeCertificates | None:
    """Return the certificates with which a node connects to others. None: it uses clear text."""
    return None if certificates is None or certificates.mode == "accept" else certificates


def problem_of(error: ssl.SSLCertVerificationError, name: str, files: Tls) -> str:
    """Return what is wrong with a certificate that was verified for ``name``, without a subject."""
    if error.verify_code in _OTHER_NAME:
        return _not_for(name)
    if error.verify_code in _UNKNOWN_ISSUER:
        return (
            f"was not issued by an authority in {files.ca}, or an intermediate certificate is "
            "missing"
        )
    return _PROBLEMS.get(error.verify_code, f"is invalid ({error.verify_message})")


def _not_for(name: str) -> str:
    if name == NODE_NAME:
        return f"is not a node certificate, because it does not have the DNS name {NODE_NAME}"
    return f"is not valid for the host {name}"


def _key_problem(loaded: Loaded, files: Tls) -> str:
    """Name a key in the chain that gRPC is not known to use, or return ``""``."""
    for index, certificate in enumerate(loaded.chain):
        is_authority = index > 0
        if certificate.key_kind not in (_AUTHORITY_KEYS if is_authority else _OWN_KEYS):
            owner = f"an authority of {files.cert}" if is_authority else files.cert
            return (
                f"{owner} has a kind of key that gRPC cannot use, {certificate.key_kind}: "
                f"{_USE_OTHER_KEY}"
            )
    return ""


def _unusable(loaded: Loaded, files: Tls, error: ssl.SSLError) -> ConfigError:
    return ConfigError(_key_problem(loaded, files) or f"{files.cert} cannot be used: {error}")


def _shake_hands(client: TlsSession, server: TlsSession) -> None:
    """Connect two sessions in memory. Raises ``ssl.SSLError``."""
    while not server.is_established:
        client.receive(server.take_output())
        server.receive(client.take_output())
