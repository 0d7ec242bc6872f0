"""Finds certificates and keys in files as tools and editors write them.

OpenSSL and gRPC differ in what they tolerate, so both get only the blocks that this module writes.
It reads just enough of a certificate to describe it, and verifies nothing.

A PEM file has *blocks* of base64 between ``-----BEGIN LABEL-----`` and ``-----END LABEL-----``. The
bytes in a block are *DER*: nested elements that each have a tag, a length and contents. If a file
has no block, the error names the format that it has instead, with the command that converts it.
"""

import base64
import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Final, NamedTuple

from quorumlog._base.quoting import shell_word
from quorumlog._base.runtime.lifetimes import Lifetime
from quorumlog.errors import ConfigError

_NOT_TEXT: Final = bytes([0, *range(128, 256)])
"""Without these bytes, UTF-16 and text with byte order marks become ASCII, also if one file has
both."""

_COMMENT: Final = re.compile(r"^[ \t]*#.*", re.MULTILINE)
_END: Final = re.compile(r"-----END [A-Z0-9 ]+-----")
_BLOCK: Final = re.compile(
    r"^[ \t]*-----BEGIN ([A-Z0-9 ]+)-----((?:(?!-----).)*)(-----END \1-----)?",
    re.MULTILINE | re.DOTALL,
)

_CERTIFICATES: Final = ("CERTIFICATE", "X509 CERTIFICATE")
_ENCRYPTED_KEY: Final = "ENCRYPTED PRIVATE KEY"
_KEYS: Final = ("PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY", _ENCRYPTED_KEY)

# How binary files begin: with a SEQUENCE (0x30) and its length. In PKCS#12, version 3 follows.
_PKCS12: Final = re.compile(rb"\x30(\x80|\x82..|\x83...)\x02\x01\x03", re.DOTALL)
_DER: Final = re.compile(rb"\x30([\x80-\x83]|.\x02\x01)", re.DOTALL)

_VERSION_TAG: Final = 0xA0
"""Begins the first field of a certificate, which one of version 1 lacks."""

_KEY_KINDS: Final = {
    # The object identifier of the algorithm, or of its curve.
    "2a864886f70d010101": "RSA",
    "2a864886f70d01010a": "RSA-PSS",
    "2a8648ce380401": "DSA",
    "2a8648ce3d0201": "ECDSA with an unusual curve or explicit parameters",
    "2a8648ce3d030107": "ECDSA P-256",
    "2b8104000a": "ECDSA secp256k1",
    "2b81040022": "ECDSA P-384",
    "2b81040023": "ECDSA P-521",
    "2b6570": "Ed25519",
    "2b6571": "Ed448",
}


class Pem(NamedTuple):
    """The contents of the three files of TLS: the trusted authorities, the own certificate with its
    chain, and its private key."""

    ca: bytes
    cert: bytes
    key: bytes


class Certificate(NamedTuple):
    """One certificate: its block, and the fields that messages and checks need. ``issuer`` and
    ``subject`` are names in DER, which are only compared."""

    pem: bytes
    issuer: bytes
    subject: bytes
    lifetime: Lifetime
    key_kind: str


def certificates_in(data: bytes, path: str, *, are_shown: bool = False) -> list[Certificate]:
    """Return at least one certificate. Raises ConfigError.

    Args:
        are_shown: these are the certificates that this side presents to its peer, and not those of
            authorities that it trusts. So OpenSSL's blocks ``TRUSTED CERTIFICATE`` are accepted
            too, without the settings of trust that they have after the certificate.
    """
    labels = (*_CERTIFICATES, "TRUSTED CERTIFICATE") if are_shown else _CERTIFICATES
    found = []
    for _, body in _blocks(data, path, labels, "certificates", "x509"):
        try:
            found.append(_certificate(_decode(body)))
        except (ValueError, IndexError, TypeError) as error:
            raise ConfigError(
                f"certificate {len(found) + 1} in {path} is damaged: copy the file again"
            ) from error
    return found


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


def joined(certificates: Iterable[Certificate]) -> bytes:
    return b"".join(certificate.pem for certificate in certificates)


def authorities_of(own: Certificate, others: Iterable[Certificate]) -> list[Certificate]:
    """Return the issuer of ``own``, its issuer and so on, as far as ``others`` has them. Of
    several with one name, the one that expires last counts."""
    by_subject = {
        other.subject: other for other in sorted(others, key=lambda other: other.lifetime.end_s)
    }
    chain = []
    wanted = own.issuer
    # A root is its own issuer. Removing each one that is found ends the loop there.
    while wanted in by_subject:
        issuer = by_subject.pop(wanted)
        chain.append(issuer)
        wanted = issuer.issuer
    return chain


def _blocks(
    data: bytes, path: str, labels: tuple[str, ...], wanted: str, command: str
) -> list[tuple[str, str]]:
    """Return the labels and the bodies of the blocks that have one of ``labels``. If there is none,
    the ConfigError names what is ``wanted``, and the ``command`` of openssl that converts it."""
    text = _COMMENT.sub("", data.translate(None, _NOT_TEXT).decode().replace("\r", "\n"))
    # Line ends as JSON has them, and files without a last one that were concatenated.
    text = _END.sub("\\g<0>\n", text.replace("\\r", "\n").replace("\\n", "\n"))
    blocks = _BLOCK.findall(text)
    found = [(label, body) for label, body, _ in blocks if label in labels]
    if not found:
        cause = _other_format(data, [label for label, _, _ in blocks], path, command)
        raise ConfigError(f"{path} must contain {wanted} in the PEM format, but {cause}")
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
    if data.lstrip().startswith(base64.b64encode(b"-----BEGI")):
        return f"it is encoded once more: decode it with `base64 -d < {word}`"
    return "no line begins with -----BEGIN" if data.strip() else "it is empty"


def _decode(body: str) -> bytes:
    return base64.b64decode("".join(body.split()), validate=True)


def _encode(label: str, der: bytes) -> bytes:
    lines = re.findall(".{1,64}", base64.b64encode(der).decode())
    return "\n".join([f"-----BEGIN {label}-----", *lines, f"-----END {label}-----\n"]).encode()


def _certificate(der: bytes) -> Certificate:
    """Decode the fields of RFC 5280, section 4.1."""
    contents = next(_elements(der), b"")
    der = der[: der.index(contents) + len(contents)]  # settings of trust may follow
    signed = next(_elements(contents), b"")
    fields = list(_elements(signed))
    if signed[0] == _VERSION_TAG:
        del fields[0]
    _serial, _signature, issuer, validity, subject, key, *_ = fields
    lifetime = Lifetime(*map(_seconds, _elements(validity)))
    algorithm, _ = _elements(key)
    kinds = [
        _KEY_KINDS[name]
        for element in _elements(algorithm)
        if (name := element.hex()) in _KEY_KINDS
    ]
    # The curve follows the algorithm, and says more.
    kind = kinds[-1] if kinds else "unknown"
    return Certificate(_encode("CERTIFICATE", der), issuer, subject, lifetime, kind)


def _elements(der: bytes) -> Iterator[bytes]:
    """Return the contents of each element, without its tag and its length."""
    at = 0
    while at < len(der):
        length, at = der[at + 1], at + 2
        # A long length: this byte, less 128, is the number of bytes that have it.
        if length > 127:
            end = at + length - 128
            length, at = int.from_bytes(der[at:end]), end
        if at + length > len(der):
            raise ValueError("an element is incomplete")
        yield der[at : at + length]
        at += length


def _seconds(time: bytes) -> float:
    text = time.decode()
    # A year of two digits is between 1950 and 2049.
    if len(text) == len("YYMMDDHHMMSSZ"):
        text = ("20" if text < "5" else "19") + text
    return datetime.fromisoformat(f"{text[:8]}T{text[8:]}").timestamp()
