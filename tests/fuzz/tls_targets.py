"""The fuzz target for files with certificates and keys."""

import ssl
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from fuzz.target import Target, expect
from quorumlog._shared.net.tls.pem import certificates_in, joined, key_in
from quorumlog.errors import ConfigError
from support.certificates import Issuer


@cache
def _files() -> list[bytes]:
    with tempfile.TemporaryDirectory() as directory:
        node = Issuer(Path(directory)).node
        cert, key = Path(node.cert).read_bytes(), Path(node.key).read_bytes()
    return [key + cert, ssl.PEM_cert_to_DER_cert(cert.decode())]


def _check(data: bytes) -> None:
    """Bytes that are not PEM become the contents of a block, so that mutations reach them."""
    if b"-----" not in data:
        data = ssl.DER_cert_to_PEM_cert(data).encode()
    with suppress(ConfigError):
        key = key_in(data, "file")
        expect(key_in(key, "file") == key, "a key that was written is read unchanged")
    found = certificates_in(data, "file")
    expect(certificates_in(joined(found), "file") == found, "so are certificates")


TLS_TARGETS: Final = (Target("tls-files", _check, (ConfigError,), _files),)
