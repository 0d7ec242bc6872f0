"""Tries certificates in a real handshake with gRPC, whose BoringSSL accepts less than OpenSSL.

The server of a trial has no services, and only this machine can reach it. The functions block.

gRPC does not say in advance whether it can use a certificate: its connections just fail. So
``certificates.py`` starts a server here and connects to it, before it uses new files.
``authority.py`` tries certificates here too. A ``Pem`` has a certificate, its key, and the trusted
authorities.
"""

import secrets
import socket
import ssl
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import grpc

from quorumlog._base.runtime.threads import ThreadPool
from quorumlog._shared.net.tls.pem import Pem

_TIMEOUT_S: Final = 30.0
_GRACE_S: Final = 1.0
_ABSTRACT: Final = "unix-abstract:"
_OPTIONS: Final = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    # The time limit of the attempt to connect. Reaching it would look like a refusal, so it is
    # twice that of the call.
    ("grpc.min_reconnect_backoff_ms", int(2000 * _TIMEOUT_S)),
)
_REFUSED: Final = "the handshake fails"


def try_as_node(pem: Pem, names: Sequence[str]) -> str:
    """Return why gRPC cannot connect to itself with ``pem`` under each name, or ``""``.

    Raises:
        OSError: the trial has failed for another reason, and says nothing about ``pem``.
    """
    credentials = grpc.ssl_channel_credentials(pem.ca, pem.key, pem.cert)

    def connect(address: str) -> str:
        for name in names:
            options = (*_OPTIONS, ("grpc.ssl_target_name_override", name))
            if failure := _call(grpc.secure_channel(address, credentials, options)):  # noqa: TID251
                return failure
        return ""

    return _try(pem, connect)


def try_as_client(pem: Pem, context: ssl.SSLContext) -> str:
    """Return why gRPC cannot sign with the key of ``pem`` or verify its certificate, or ``""``.

    A client of gRPC would refuse a server with the certificate of a client. So ``context``
    connects, which shows that certificate and verifies none. Raises as :func:`try_as_node`.
    """

    def connect(address: str) -> str:
        try:
            with _connected(address) as plain, context.wrap_socket(plain) as secured:
                # A server of HTTP/2 sends its settings when it has accepted the client.
                return "" if secured.recv(1) else _REFUSED
        except (ssl.SSLError, ConnectionError):
            return _REFUSED

    return _try(pem, connect)


def _try(pem: Pem, connect: Callable[[str], str]) -> str:
    """Start a server with ``pem``, and return the failure that ``connect`` has at its address."""
    server = grpc.server(ThreadPool(1), options=(("grpc.so_reuseport", 0),))
    credentials = grpc.ssl_server_credentials([(pem.key, pem.cert)], pem.ca, True)
    clear = _bind(server.add_insecure_port)
    secure = _bind(lambda address: server.add_secure_port(address, credentials))
    server.start()  # also without a port: only a server that has run releases everything
    try:
        failure = connect(secure) if secure else "the certificate or its key cannot be loaded"
        # Without free descriptors, for example, clear text fails as well.
        if failure and (not clear or _call(grpc.insecure_channel(clear, _OPTIONS))):  # noqa: TID251
            raise OSError("gRPC cannot connect to itself on this machine")
        return failure
    finally:
        # Without a grace period, gRPC may write an error to stderr.
        server.stop(_GRACE_S).wait(_TIMEOUT_S)


def _bind(add_port: Callable[[str], int]) -> str:
    """Return the new address, or ``""``. A socket without a file needs no network interface."""
    if sys.platform == "linux":
        with suppress(RuntimeError):
            add_port(address := f"{_ABSTRACT}quorumlog-trial-{secrets.token_hex(8)}")
            return address
    with suppress(RuntimeError):
        return f"127.0.0.1:{add_port('127.0.0.1:0')}"
    return ""


def _connected(address: str) -> socket.socket:
    host, _, port = address.partition(":")
    if not address.startswith(_ABSTRACT):
        return socket.create_connection((host, int(port)), _TIMEOUT_S)
    plain = socket.socket(socket.AF_UNIX)
    try:
        plain.settimeout(_TIMEOUT_S)
        plain.connect("\0" + address.removeprefix(_ABSTRACT))
    except OSError:
        plain.close()
        raise
    return plain


def _call(channel: Any) -> str:
    """Return why a call does not reach the server, or ``""``. Closes the channel."""
    with channel:
        call = channel.unary_unary("/quorumlog.Trial/Trial").future(b"", timeout=_TIMEOUT_S)
        code = call.code()
        details = call.details()
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        raise TimeoutError(f"gRPC has not connected to itself within {_TIMEOUT_S:g} s")
    # The server has no services, so this answer shows that the handshake has worked.
    if code is grpc.StatusCode.UNIMPLEMENTED:
        return ""
    # The rest of the message has the address, which differs in each trial.
    return details.partition("OPENSSL_internal:")[2].removesuffix(": OK") or _REFUSED
