"""A certificate authority in a directory, for development and small installations.

``quorumlog certs`` uses it. The directory has ``ca.pem`` and ``ca.key``, and a pair of such files
for each node and client. A node's certificate differs from a client's by its hosts, and by the name
``NODE_NAME``, which other nodes check.
"""

import ipaddress
import re
import secrets
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quorumlog._base.runtime.durable_files import replace_private_file
from quorumlog._shared.net.tls.grpc_trial import try_as_node
from quorumlog._shared.net.tls.pem import Pem, certificate_blocks, key_in
from quorumlog._shared.net.tls.settings import NODE_NAME, Tls
from quorumlog.errors import ConfigError

_LIFETIME: Final = timedelta(days=3650)
_CLOCK_SKEW: Final = timedelta(minutes=5)
"""A certificate is valid from this time before it is issued."""

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
_HOST: Final = re.compile(r"(\*\.)?[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*")


class Authority:
    """A key that issues certificates, with its own certificate.

    The key is in ``ca.key``. The certificate is in ``ca.pem``, which may also have those of other
    authorities.
    """

    def __init__(self, directory: Path) -> None:
        """Open the authority in ``directory``, or create one. Raises ConfigError and OSError."""
        self.directory = directory
        self.path = directory / "ca.pem"
        key_path = directory / "ca.key"
        self.is_new = not self.path.exists() and not key_path.exists()
        if self.is_new:
            directory.mkdir(parents=True, exist_ok=True)
            _save(self.path, key_path, *_new_authority())
        self._certificate, self._key = _load(self.path, key_path)

    def issue(self, name: str, hosts: Sequence[str], lifetime: timedelta) -> Tls:
        """Write ``NAME.pem`` and ``NAME.key``, or replace them. Raises ConfigError and OSError.

        Args:
            hosts: the names and addresses of a node. Empty: the certificate is that of a client.
        """
        check_request(name, hosts)
        cert_path = self.directory / f"{name}.pem"
        key_path = self.directory / f"{name}.key"
        _save(cert_path, key_path, *self._sign(name, hosts, lifetime))
        return Tls(ca=self.path, cert=cert_path, key=key_path)

    def try_with_grpc(self) -> None:
        """Raise ConfigError unless gRPC accepts what this authority issues. Raises OSError."""
        ca = b"".join(certificate_blocks(self.path.read_bytes(), str(self.path)))
        pem = Pem(ca, *_encode(*self._sign("trial", [NODE_NAME], _CLOCK_SKEW)))
        if failure := try_as_node(pem, [NODE_NAME]):
            raise ConfigError(
                f"gRPC refuses the certificates of the authority {self.path} ({failure}): choose "
                "another directory for a new authority"
            )

    def _sign(
        self, name: str, hosts: Sequence[str], lifetime: timedelta
    ) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
        key = ec.generate_private_key(ec.SECP256R1())
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = _builder(name, key, lifetime, self._certificate)
        if hosts:
            uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
            names = [_general_name(host) for host in dict.fromkeys([NODE_NAME, *hosts])]
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        builder = builder.add_extension(issuer, critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        return builder.sign(self._key, hashes.SHA256()), key


def check_request(name: str, hosts: Sequence[str]) -> None:
    """Raise ConfigError unless :meth:`Authority.issue` accepts these arguments."""
    if not _NAME.fullmatch(name) or name.lower() == "ca":
        raise ConfigError(
            "the name of a certificate must have 1 to 64 letters, digits and characters of '._@-', "
            f"begin with a letter or digit, and differ from 'ca', not {name!r}"
        )
    for host in hosts:
        _general_name(host)


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        if _HOST.fullmatch(host):
            return x509.DNSName(host)
    raise ConfigError(f"a host must be a DNS name or an IP address without a port, not {host!r}")


def _new_authority() -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    key = ec.generate_private_key(ec.SECP256R1())
    # A name of its own, so that verifiers tell it from an older authority in the same file.
    builder = _builder(f"quorumlog authority {secrets.token_hex(4)}", key, _LIFETIME, None)
    return builder.sign(key, hashes.SHA256()), key


def _builder(
    name: str, key: ec.EllipticCurvePrivateKey, lifetime: timedelta, issuer: x509.Certificate | None
) -> x509.CertificateBuilder:
    """Return an unsigned certificate with what all have. Without an ``issuer``, it is that of an
    authority."""
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    is_authority = issuer is None
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if issuer is None else issuer.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + lifetime)
        .add_extension(x509.BasicConstraints(is_authority, None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _load(path: Path, key_path: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    try:
        key = serialization.load_pem_private_key(key_in(key_path.read_bytes(), str(key_path)), None)
        for block in certificate_blocks(path.read_bytes(), str(path)):
            certificate = x509.load_pem_x509_certificate(block)
            if certificate.public_key() == key.public_key() and isinstance(
                key, ec.EllipticCurvePrivateKey
            ):
                return certificate, key
    except (FileNotFoundError, ValueError, UnsupportedAlgorithm):
        pass
    raise ConfigError(
        f"{path} and {key_path} must be the certificate and the key of an authority that "
        "`quorumlog certs` has created: restore them, or choose another directory"
    )


def _save(
    path: Path, key_path: Path, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> None:
    cert_pem, key_pem = _encode(certificate, key)
    replace_private_file(key_path, key_pem)
    replace_private_file(path, cert_pem, permissions=0o644)


def _encode(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> tuple[bytes, bytes]:
    pem = serialization.Encoding.PEM
    plain = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    return certificate.public_bytes(pem), key.private_bytes(pem, *plain)
