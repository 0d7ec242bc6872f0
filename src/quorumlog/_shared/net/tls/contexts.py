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
from pathlib import Path
from typing import Any, Final

from quorumlog._base.runtime.system import file_in_memory
from quorumlog._shared.net.tls.pem import (
    Certificate,
    Pem,
    certificate_blocks,
    certificates_in,
    chain_of,
    damaged_certificate,
    joined,
    key_in,
)
from quorumlog._shared.net.tls.settings import Tls
from quorumlog.errors import ConfigError

_DESCRIPTORS: Final = "/proc/self/fd"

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
        shown: the certificates in ``pem.cert``.
    """

    files: Tls
    source: Pem
    pem: Pem
    shown: list[Certificate]
    client_context: ssl.SSLContext
    server_context: ssl.SSLContext

    @cached_property
    def trusted(self) -> list[Certificate]:
        """The certificates in the file of authorities. Raises ConfigError.

        They are described only on demand, because a client may trust the bundle of its system.
        ``cryptography`` warns of some public roots in it, whose serial number is 0.
        """
        return certificates_in(self.pem.ca, self.files.ca)

    @cached_property
    def chain(self) -> list[Certificate]:
        """The own certificate, and then its authorities from both files. Raises ConfigError."""
        return chain_of(self.shown, self.trusted)


def load(source: Pem, files: Tls) -> Loaded:
    """Decode the contents of the files, and check that the key belongs to the certificate. Raises
    ConfigError, which names one of ``files``."""
    authorities = certificate_blocks(source.ca, files.ca)
    client, server = map(new_context, (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER))
    for number, block in enumerate(authorities, 1):
        try:
            for context in (client, server):
                context.load_verify_locations(cadata=block.decode())
        except ssl.SSLError as error:
            raise damaged_certificate(number, files.ca) from error
    pem = Pem(b"".join(authorities), b"", b"")
    shown = []
    if files.cert:
        shown = certificates_in(source.cert, files.cert, are_shown=True)
        key = key_in(source.key, files.key)
        shown = _own_first(shown, key, files)
        pem = Pem(pem.ca, joined(shown), key)
        use_key_pair(pem, files, client, server)
    return Loaded(files, source, pem, shown, client, server)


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


def _own_first(shown: list[Certificate], key: bytes, files: Tls) -> list[Certificate]:
    """Move the certificate of ``key`` to the front. The order of the others does not matter."""
    # OpenSSL accepts a key only for the first certificate, so each one is tried in that place.
    for own in shown:
        ordered = list(dict.fromkeys([own, *shown]))
        with contextlib.suppress(_OtherKey):
            use_key_pair(
                Pem(b"", joined(ordered), key), files, new_context(ssl.PROTOCOL_TLS_CLIENT)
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
