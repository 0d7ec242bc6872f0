"""Turns the contents of the files for TLS into contexts of OpenSSL, and into PEM for gRPC.

A node uses two libraries: gRPC has its own, and the other ports use Python's ``ssl``. :func:`load`
prepares one reading of the three files for both, so they always agree. ``certificates.py`` calls it
at the start, and when a file has changed.

The certificates in the file ``cert`` are *shown* to the other side, and may include intermediate
authorities.
"""

import contextlib
import os
import ssl
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from math import inf
from pathlib import Path
from typing import Any, Final

from quorumlog._base.runtime.lifetimes import Lifetime
from quorumlog._base.runtime.system import file_in_memory
from quorumlog._shared.net.tls.pem import (
    Certificate,
    Pem,
    certificate_blocks,
    chain_of,
    damaged_certificate,
    described,
    key_in,
)
from quorumlog._shared.net.tls.settings import Tls
from quorumlog.errors import ConfigError

_DESCRIPTORS: Final = "/proc/self/fd"
_NOT_WATCHED: Final = Lifetime(-inf, inf)

_OTHER_KEY: Final = ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
_TOO_WEAK: Final = {
    "EE_KEY_TOO_SMALL": "its key is too short: use RSA with at least 2048 bits, or ECDSA P-256",
    "CA_KEY_TOO_SMALL": "the key of its authority is too short: use another authority",
    "CA_MD_TOO_WEAK": "its signature is too weak: have it signed with SHA-256",
}


@dataclass(frozen=True)
class Loaded:
    """One state of the files.

    Attributes:
        source: as they were read.
        pem: only their blocks, with the own certificate first.
        authorities: the blocks in ``pem.ca``.
        shown: the blocks in ``pem.cert``.
        lifetime: that of the own certificate. Only a node finds it out, in a handshake with itself.
    """

    source: Pem
    pem: Pem
    authorities: list[bytes]
    shown: list[bytes]
    client_context: ssl.SSLContext
    server_context: ssl.SSLContext
    lifetime: Lifetime = _NOT_WATCHED

    @cached_property
    def trusted(self) -> list[Certificate]:
        """The authorities, described on demand: a client may trust the bundle of its system."""
        return described(self.authorities)

    @cached_property
    def chain(self) -> list[Certificate]:
        """The own certificate, and then its authorities from both files, as far as they can be
        described."""
        own = described(self.shown[:1])
        return chain_of([*own, *described(self.shown[1:])], self.trusted) if own else []


def load(source: Pem, files: Tls) -> Loaded:
    """Decode the contents of the files, and check that the key belongs to the certificate. Raises
    ConfigError, which names one of ``files``."""
    authorities = certificate_blocks(source.ca, files.ca)
    client, server = map(new_context, (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER))
    _trust(authorities, files.ca, client, server)
    pem = Pem(b"".join(authorities), b"", b"")
    shown = []
    if files.cert:
        shown = certificate_blocks(source.cert, files.cert, are_shown=True)
        # In a context that is thrown away, only to name a damaged certificate.
        _trust(shown, files.cert, new_context(ssl.PROTOCOL_TLS_CLIENT))
        key = key_in(source.key, files.key)
        shown = _own_first(shown, key, files)
        pem = Pem(pem.ca, b"".join(shown), key)
        use_key_pair(pem, files, client, server)
    return Loaded(source, pem, authorities, shown, client, server)


def _trust(blocks: list[bytes], path: str, *contexts: ssl.SSLContext) -> None:
    for number, block in enumerate(blocks, 1):
        try:
            for context in contexts:
                context.load_verify_locations(cadata=block.decode())
        except ssl.SSLError as error:
            raise damaged_certificate(number, path) from error


def new_context(protocol: Any) -> ssl.SSLContext:
    """Return a context for a client or a server that verifies the other side, and trusts nothing
    yet."""
    context = ssl.SSLContext(protocol)
    context.verify_mode = ssl.CERT_REQUIRED
    # As in gRPC, an intermediate authority needs no root. That does not trust what else the root
    # has issued.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Without resumption: it would accept a client whose authority has been removed.
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.num_tickets = 0
    else:
        # A server of gRPC ends other connections, also those of a trial or a diagnosis.
        context.set_alpn_protocols(["h2"])
    return context


def use_key_pair(pem: Pem, files: Tls, *contexts: ssl.SSLContext) -> None:
    """Let ``contexts`` show the certificate of ``pem``. Raises ConfigError and _OtherKey."""
    try:
        with _as_file(pem.key + pem.cert) as path:
            for context in contexts:
                context.load_cert_chain(path)
    except ssl.SSLError as error:
        if error.reason in _OTHER_KEY:
            raise _OtherKey from error
        cause = _TOO_WEAK.get(error.reason) or f"it or {files.key} is damaged: copy both again"
        raise ConfigError(f"{files.cert} cannot be used, because {cause}") from error
    except OSError as error:
        raise ConfigError(f"{files.key} cannot be passed to OpenSSL: {error.strerror}") from error


class _OtherKey(Exception):
    """The key is not that of the first certificate."""


def _own_first(shown: list[bytes], key: bytes, files: Tls) -> list[bytes]:
    """Move the certificate of ``key`` to the front. The order of the others does not matter."""
    # OpenSSL accepts a key only for the first certificate, so each one is tried in that place.
    for own in shown:
        ordered = list(dict.fromkeys([own, *shown]))
        with contextlib.suppress(_OtherKey):
            use_key_pair(
                Pem(b"", b"".join(ordered), key), files, new_context(ssl.PROTOCOL_TLS_CLIENT)
            )
            return ordered
    raise ConfigError(f"the key {files.key} does not belong to the certificate {files.cert}")


@contextlib.contextmanager
def _as_file(contents: bytes) -> Iterator[str]:
    """The module ssl reads a key only from a file. On Linux, this one is only in memory."""
    if sys.platform == "linux" and os.path.isdir(_DESCRIPTORS):
        with file_in_memory("quorumlog-tls") as file:
            file.write(contents)
            file.flush()
            yield f"{_DESCRIPTORS}/{file.fileno()}"
    else:
        with tempfile.TemporaryDirectory() as directory:  # only this user can enter it
            path = Path(directory, "pair.pem")
            path.write_bytes(contents)
            yield str(path)
