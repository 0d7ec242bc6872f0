"""Finds certificates and keys in files as tools and editors write them.

OpenSSL and gRPC differ in what they tolerate, so both get only the blocks that this module writes.
``cryptography`` reads the fields that describe a certificate. OpenSSL and gRPC decide whether
it is valid.

A PEM file has *blocks* of base64 between ``-----BEGIN LABEL-----`` and ``-----END LABEL-----``. If
a file has no block, the error names the format that it has instead, with the command that converts
it.
"""

import base64
import re
import warnings
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.quoting import shell_word
from quorumlog._base.runtime.lifetimes import Lifetime
from quorumlog._base.text import BYTE_ORDER_MARK, decode_chunks
from quorumlog.errors import ConfigError

if TYPE_CHECKING:
    from cryptography import x509

_COMMENT: Final = re.compile(r"^[^\S\n]*#.*", re.MULTILINE)
_END: Final = re.compile(r"-----END [A-Z0-9 ]+-----")
_BLOCK: Final = re.compile(
    r"^[^\S\n]*-----BEGIN ([A-Z0-9 ]+)-----((?:(?!-----).)*)(-----END \1-----)?",
    re.MULTILINE | re.DOTALL,
)

_CERTIFICATES: Final = ("CERTIFICATE", "X509 CERTIFICATE")
_WITH_TRUST: Final = "TRUSTED CERTIFICATE"
_ENCRYPTED_KEY: Final = "ENCRYPTED PRIVATE KEY"
_KEYS: Final = ("PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY", _ENCRYPTED_KEY)

# How binary files begin: with a SEQUENCE (0x30) and its length. In PKCS#12, version 3 follows.
_PKCS12: Final = re.compile(rb"\x30(\x80|\x82..|\x83...)\x02\x01\x03", re.DOTALL)
_DER: Final = re.compile(rb"\x30([\x80-\x83]|.\x02\x01)", re.DOTALL)

_CURVES: Final = {
    "secp256r1": "P-256",
    "secp384r1": "P-384",
    "secp521r1": "P-521",
    "secp256k1": "secp256k1",
}
_UNUSUAL_CURVE: Final = "with an unusual curve or explicit parameters"


class Pem(NamedTuple):
    """The contents of the three files of TLS: the trusted authorities, the own certificate with its
    chain, and its private key."""

    ca: bytes
    cert: bytes
    key: bytes


class Certificate(NamedTuple):
    """One certificate: its block, and the fields that messages and checks need."""

    pem: bytes
    parsed: "x509.Certificate"
    lifetime: Lifetime
    key_kind: str

    def is_issued_by(self, authority: "Certificate") -> bool:
        # Names are not compared here, because `cryptography` cannot decode those in Latin-1.
        from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

        try:
            self.parsed.verify_directly_issued_by(authority.parsed)
        except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
            return False
        return True


def certificate_blocks(data: bytes, path: str, *, are_shown: bool = False) -> list[bytes]:
    """Return the blocks of at least one certificate, in their standard form. Raises ConfigError.

    Args:
        are_shown: these are the certificates that this side presents to its peer, and not those of
            authorities that it trusts. So OpenSSL's blocks ``TRUSTED CERTIFICATE`` are accepted
            too, without the settings of trust that they have after the certificate.
    """
    labels = (*_CERTIFICATES, _WITH_TRUST) if are_shown else _CERTIFICATES
    found = []
    for number, (label, body) in enumerate(_blocks(data, path, labels, "certificates", "x509"), 1):
        try:
            der = _decode(body)
        except ValueError as error:
            raise damaged_certificate(number, path) from error
        found.append(_encode("CERTIFICATE", _without_trust(der) if label == _WITH_TRUST else der))
    return found


def described(blocks: Iterable[bytes]) -> list[Certificate]:
    """Describe the certificates that ``cryptography`` can read. It refuses small violations of
    RFC 5280 that OpenSSL accepts, and a missing description must not stop a node or a client."""
    # Not at the top, because a client without a certificate of its own does not need it.
    from cryptography import x509

    # Public roots have the serial number 0 too, which their users cannot change. The filter applies
    # only to this module, and stays, because `catch_warnings` is not safe with threads.
    warnings.filterwarnings("ignore", category=UserWarning, module=re.escape(__name__))
    found = []
    for block in blocks:
        with suppress(ValueError, x509.InvalidVersion):
            found.append(_description(block, x509.load_pem_x509_certificate(block)))
    return found


def damaged_certificate(number: int, path: str) -> ConfigError:
    return ConfigError(f"certificate {number} in {path} is damaged: copy the file again")


def key_in(data: bytes, path: str) -> bytes:
    """Return the first private key. Raises ConfigError."""
    label, body = _blocks(data, path, _KEYS, "a private key", "pkey")[0]
    if label == _ENCRYPTED_KEY or "Proc-Type:" in body:
        raise ConfigError(
            f"{path} is encrypted: store the key without a password, with "
            f"`openssl pkey -in {shell_word(path)}`"
        )
    try:
        return _encode(label, _decode(body))
    except ValueError as error:
        raise ConfigError(f"the key in {path} is damaged: copy the file again") from error


def chain_of(shown: list[Certificate], trusted: list[Certificate]) -> list[Certificate]:
    """Return the first of ``shown``, its issuer and so on, as far as the two lists have them.

    Of several issuers, the one that expires last counts. The chain ends with the last trusted one,
    because nothing verifies those above it.
    """
    own, *others = shown
    candidates = sorted({*others, *trusted}, key=lambda each: (each.lifetime.end_s, each.pem))
    chain = [own]
    trusted_length = None
    while issuers := [each for each in candidates if chain[-1].is_issued_by(each)]:
        chain.append(issuers[-1])
        if any(issuer in trusted for issuer in issuers):
            trusted_length = len(chain)
        # A root is its own issuer. Removing those that are found ends the loop there.
        candidates = [each for each in candidates if each not in issuers]
    return chain[:trusted_length]


def _blocks(
    data: bytes, path: str, labels: tuple[str, ...], wanted: str, command: str
) -> list[tuple[str, str]]:
    """Return the labels and the bodies of the blocks that have one of ``labels``. If there is none,
    the ConfigError names what is ``wanted``, and the ``command`` of openssl that converts it."""
    # The text around the blocks may have bad bytes, and each concatenated file its own mark.
    text = "".join(decode_chunks([data])).replace(BYTE_ORDER_MARK, "")
    text = _COMMENT.sub("", text.replace("\r", "\n"))
    # Line ends as JSON has them, and files without a last one that were concatenated.
    text = _END.sub("\\g<0>\n", text.replace("\\r", "\n").replace("\\n", "\n"))
    blocks = _BLOCK.findall(text)
    found = [(label, body) for label, body, _ in blocks if label in labels]
    if not found:
        cause = _other_format(data, [label for label, _, _ in blocks], path, command)
        raise ConfigError(f"{path} must contain {wanted} in the PEM format, but {cause}")
    # A part of the file is UTF-16, and its blocks would be skipped.
    if "-\0-\0" in text:
        raise ConfigError(f"{path} is not text in UTF-8: save it as UTF-8")
    for label, _, end in blocks:
        if label in labels and not end:
            raise ConfigError(
                f"{path} is missing the line -----END {label}-----: copy the file again"
            )
    return found


def _other_format(data: bytes, labels: list[str], path: str, command: str) -> str:
    word = shell_word(path)
    if "PKCS7" in labels:
        return f"it is PKCS#7: convert it with `openssl pkcs7 -print_certs -in {word}`"
    if labels:
        return f"it has only: {', '.join(dict.fromkeys(labels))}"
    if _PKCS12.match(data):
        return f"it is PKCS#12: convert it with `openssl pkcs12 -nodes -in {word}`"
    if _DER.match(data):
        return f"it is DER: convert it with `openssl {command} -inform DER -in {word}`"
    if b"\0" in data:
        return "it is not text in UTF-8: save it as UTF-8"
    if data.lstrip().startswith(base64.b64encode(b"-----BEGI")):
        return f"it is encoded once more: decode it with `base64 -d < {word}`"
    return "no line begins with -----BEGIN" if data.strip() else "it is empty"


def _decode(body: str) -> bytes:
    return base64.b64decode("".join(body.split()), validate=True)


def _encode(label: str, der: bytes) -> bytes:
    lines = re.findall(".{1,64}", base64.b64encode(der).decode())
    return "\n".join([f"-----BEGIN {label}-----", *lines, f"-----END {label}-----\n"]).encode()


def _without_trust(der: bytes) -> bytes:
    """Cut off what follows a certificate. Neither ``cryptography`` nor ``ssl`` can do that."""
    # The second byte, less 128, is the number of the bytes that have the certificate's length.
    start = 2 + int.from_bytes(der[1:2]) % 128
    return der[: start + int.from_bytes(der[2:start])]


def _description(block: bytes, certificate: "x509.Certificate") -> Certificate:
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    lifetime = Lifetime(start.timestamp(), end.timestamp())
    return Certificate(block, certificate, lifetime, _key_kind(certificate))


def _key_kind(certificate: "x509.Certificate") -> str:
    from cryptography.x509.oid import PublicKeyAlgorithmOID as Algorithm

    if certificate.public_key_algorithm_oid == Algorithm.EC_PUBLIC_KEY:
        return f"ECDSA {_curve_of(certificate)}"
    kinds = {
        Algorithm.RSAES_PKCS1_v1_5: "RSA",
        Algorithm.RSASSA_PSS: "RSA-PSS",
        Algorithm.DSA: "DSA",
        Algorithm.ED25519: "Ed25519",
        Algorithm.ED448: "Ed448",
    }
    return kinds.get(certificate.public_key_algorithm_oid, "unknown")


def _curve_of(certificate: "x509.Certificate") -> str:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    try:
        key = certificate.public_key()
    except (UnsupportedAlgorithm, ValueError):
        return _UNUSUAL_CURVE
    assert isinstance(key, ec.EllipticCurvePublicKey)
    # `cryptography` takes explicit parameters for their named curve, but gRPC does not.
    with_named_curve = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    if with_named_curve not in certificate.tbs_certificate_bytes:
        return _UNUSUAL_CURVE
    return _CURVES.get(key.curve.name, _UNUSUAL_CURVE)
