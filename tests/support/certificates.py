"""Certificates for tests of TLS."""

import shutil
from dataclasses import astuple
from datetime import timedelta
from pathlib import Path

from quorumlog import Tls
from quorumlog._shared.net.tls.authority import Authority
from quorumlog._shared.net.tls.settings import VARIABLES

VALID = timedelta(days=1)
EXPIRED = timedelta(minutes=-1)


class Issuer:
    """An authority, with a certificate for nodes on loopback and one for a client."""

    def __init__(self, directory: Path) -> None:
        self.authority = Authority(directory)
        self.node = self.authority.issue("node", ["127.0.0.1"], VALID)
        self.client = self.authority.issue("client", [], VALID)

    def issue(self, name: str, *hosts: str, lifetime: timedelta = VALID) -> Tls:
        return self.authority.issue(name, hosts, lifetime)


def trusting(tls: Tls, other: Tls) -> Tls:
    """Return the certificate of ``tls`` with the authorities of ``other``."""
    return Tls(ca=other.ca, cert=tls.cert, key=tls.key)


def replace_certificate(tls: Tls, new: Tls) -> None:
    shutil.copyfile(new.cert, tls.cert)
    shutil.copyfile(new.key, tls.key)


def settings_of(tls: Tls) -> dict[str, str]:
    """Return ``tls`` as arguments of ``NodeConfig``."""
    return {"tls_ca": tls.ca, "tls_cert": tls.cert, "tls_key": tls.key}


def environment_of(tls: Tls) -> dict[str, str]:
    return dict(zip(VARIABLES, astuple(tls), strict=True))


def flags_of(tls: Tls) -> list[str]:
    return [f"--tls-ca={tls.ca}", f"--tls-cert={tls.cert}", f"--tls-key={tls.key}"]
