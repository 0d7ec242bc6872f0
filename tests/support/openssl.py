"""Certificates and keys from the command ``openssl``."""

import shutil
import subprocess
from pathlib import Path

import pytest

from quorumlog import Tls
from quorumlog._shared.net.tls.settings import NODE_NAME

_CURVE = "EC -pkeyopt ec_paramgen_curve:"
KEYS = {
    **{name: _CURVE + name for name in ("P-256", "P-384", "P-521", "secp256k1")},
    **{name: name for name in ("RSA", "RSA-PSS", "Ed25519", "Ed448")},
    "RSA-1024": "RSA -pkeyopt rsa_keygen_bits:1024",
}

_LEAF = "-addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth"
_EXTENSIONS = {
    "authority": "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=keyCertSign",
    "client": _LEAF,
    "node": f"{_LEAF},serverAuth -addext subjectAltName=DNS:{NODE_NAME},IP:127.0.0.1",
}


class OpenSsl:
    def __init__(self, directory: Path) -> None:
        if shutil.which("openssl") is None:
            pytest.skip("there is no openssl command")
        self.directory = directory

    def __call__(self, arguments: str) -> bytes:
        command = ["openssl", *arguments.split()]
        done = subprocess.run(command, cwd=self.directory, capture_output=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def issue(self, role: str, name: str, issuer: str = "", key: str = "P-256", more: str = ""):
        """Write ``NAME.pem`` and ``NAME.key``, and return them with the issuer as authority."""
        self(f"genpkey -algorithm {KEYS[key]} -out {name}.key")
        signer = f"-CA {issuer}.pem -CAkey {issuer}.key" if issuer else ""
        self(
            f"req -config /dev/null -x509 -key {name}.key -subj /CN={name} -out {name}.pem "
            f"{signer} {_EXTENSIONS[role]} {more}"
        )
        stem = self.directory / name
        return Tls(
            ca=self.directory / f"{issuer or name}.pem", cert=f"{stem}.pem", key=f"{stem}.key"
        )

    def read(self, *names: str) -> bytes:
        return b"".join((self.directory / name).read_bytes() for name in names)
