"""The fuzz target for the PEM blocks in files with certificates and keys."""

import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from fuzz.target import Target, expect
from quorumlog._shared.net.tls.pem import certificate_blocks, key_in
from quorumlog.errors import ConfigError
from support.certificates import Issuer


@cache
def _files() -> list[bytes]:
    with tempfile.TemporaryDirectory() as directory:
        node = Issuer(Path(directory)).node
        cert, key = Path(node.cert).read_bytes(), Path(node.key).read_bytes()
    return [key + cert, cert.replace(b" CERTIFICATE", b" TRUSTED CERTIFICATE")]


def _check(data: bytes) -> None:
    with suppress(ConfigError):
        key = key_in(data, "file")
        expect(key_in(key, "file") == key, "a key that was written is read unchanged")
    found = certificate_blocks(data, "file", are_shown=True)
    expect(certificate_blocks(b"".join(found), "file") == found, "so are certificates")


TLS_TARGETS: Final = (Target("tls-files", _check, (ConfigError,), _files),)
