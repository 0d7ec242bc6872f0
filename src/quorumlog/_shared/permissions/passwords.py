"""Passwords for SCRAM (RFC 5802), with which Kafka's clients log in.

The cluster never gets a password. A client hashes it with a salt, and a node derives three keys::

    salted password ──> client key ──> stored key      the verifier has the stored key
                   └──> server key                     and the server key

A login reveals the client key to the node, and the verifier does not. So a password is stored as a
*token* whose secret follows from the client key, plus the verifier. After a login, the connection
uses that token like any other (docs/design/security.md).
"""

import hashlib
import hmac
import re
from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from quorumlog.errors import InvalidArgument

HASHES: Final = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
"""The hash function of each mechanism."""

MIN_ITERATIONS: Final = 4096
MAX_ITERATIONS: Final = 16_384
"""Kafka's limits. Its clients refuse others."""
MAX_SALT_BYTES: Final = 128

_SECRET_PREFIX: Final = "qls_"
_BASE64: Final = r"((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?)"
_VERIFIER: Final = rf"([A-Z0-9-]+)\$([0-9]{{1,5}}):{_BASE64}\${_BASE64}:{_BASE64}"

_JAVA_DIGITS: Final = b"0123456789abcdefghijklmnopqrstuvwxyz"
_JAVA_SALT_BITS: Final = 130
"""The salt of Kafka's own tools is a random number of this size, written with those digits."""


class Shape(NamedTuple):
    """What a login shows of a verifier before any proof, apart from the random bits of its salt.
    ``salt_bytes`` is 0 for a salt as Kafka's own tools make it."""

    iterations: int
    salt_bytes: int


@dataclass(frozen=True, slots=True)
class Verifier:
    """What a node needs to check a password. Raises InvalidArgument if a value is invalid."""

    mechanism: str
    iterations: int
    salt: bytes
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)

    def __post_init__(self) -> None:
        if self.mechanism not in HASHES:
            raise InvalidArgument(f"the mechanism must be {' or '.join(HASHES)}")
        if not MIN_ITERATIONS <= self.iterations <= MAX_ITERATIONS:
            raise InvalidArgument(
                f"iterations must be {MIN_ITERATIONS} to {MAX_ITERATIONS}, not {self.iterations}"
            )
        if not 1 <= len(self.salt) <= MAX_SALT_BYTES:
            raise InvalidArgument(
                f"a salt must have 1 to {MAX_SALT_BYTES} bytes, not {len(self.salt)}"
            )
        size_bytes = key_bytes(self.mechanism)
        if len(self.stored_key) != size_bytes or len(self.server_key) != size_bytes:
            raise InvalidArgument(f"the keys of {self.mechanism} must have {size_bytes} bytes")

    @property
    def shape(self) -> Shape:
        is_of_java = len(self.salt) >= 20 and not self.salt.strip(_JAVA_DIGITS)
        return Shape(self.iterations, 0 if is_of_java else len(self.salt))

    def token_name(self, principal: str) -> str:
        return token_name(self.mechanism, principal)

    def encode(self) -> str:
        """Return the form of RFC 5803: ``MECHANISM$ITERATIONS:SALT$STORED_KEY:SERVER_KEY``."""
        salt, stored_key, server_key = (
            b64encode(each).decode() for each in (self.salt, self.stored_key, self.server_key)
        )
        return f"{self.mechanism}${self.iterations}:{salt}${stored_key}:{server_key}"


def parse_verifier(text: str) -> Verifier:
    """The inverse of :meth:`Verifier.encode`. Raises InvalidArgument, which never has the text."""
    # The pattern decides what is base 64, because releases of Python differ in that.
    found = re.fullmatch(_VERIFIER, text)
    if found is None:
        raise InvalidArgument("a verifier must be MECHANISM$ITERATIONS:SALT$STORED_KEY:SERVER_KEY")
    mechanism, iterations, *encoded = found.groups()
    return Verifier(mechanism, int(iterations), *map(b64decode, encoded))


def key_bytes(mechanism: str) -> int:
    return hashlib.new(HASHES[mechanism]).digest_size


def client_key_of(mechanism: str, salted_password: bytes) -> bytes:
    return hmac.digest(salted_password, b"Client Key", HASHES[mechanism])


def stored_key_of(mechanism: str, client_key: bytes) -> bytes:
    return hashlib.new(HASHES[mechanism], client_key).digest()


def verifier_of(mechanism: str, iterations: int, salt: bytes, salted_password: bytes) -> Verifier:
    """Raises InvalidArgument."""
    if len(salted_password) != key_bytes(mechanism):
        raise InvalidArgument(
            f"a salted password of {mechanism} must have {key_bytes(mechanism)} bytes, not "
            f"{len(salted_password)}"
        )
    stored_key = stored_key_of(mechanism, client_key_of(mechanism, salted_password))
    server_key = hmac.digest(salted_password, b"Server Key", HASHES[mechanism])
    return Verifier(mechanism, iterations, salt, stored_key, server_key)


def token_name(mechanism: str, principal: str) -> str:
    """The name of the token for a password. No other token has a colon in its name."""
    return f"{mechanism}:{principal}"


def token_secret(principal: str, client_key: bytes) -> str:
    """The secret of the token for a password. Two users with one password get different ones."""
    return _SECRET_PREFIX + hmac.digest(client_key, principal.encode(), "sha256").hex()


def decoy(key: str, mechanism: str, principal: str, shapes: Sequence[Shape]) -> Verifier:
    """Return a verifier that no password matches, for a user that does not exist.

    A login must not show which users exist. So the salt is the same at each attempt and each node,
    cannot be calculated without ``key``, and has one of the ``shapes`` of the real verifiers.
    """
    seed = hmac.digest(key.encode(), token_name(mechanism, principal).encode(), "sha256")
    choice = int.from_bytes(seed)
    shape = shapes[choice % len(shapes)] if shapes else Shape(MIN_ITERATIONS, 0)
    noise = hashlib.shake_256(seed).digest(MAX_SALT_BYTES)
    salt = noise[: shape.salt_bytes] if shape.salt_bytes else _java_salt(noise)
    no_key = bytes(key_bytes(mechanism))
    return Verifier(mechanism, shape.iterations, salt, no_key, no_key)


def _java_salt(noise: bytes) -> bytes:
    number = int.from_bytes(noise) % (1 << _JAVA_SALT_BITS)
    digits = bytearray()
    while number:
        number, digit = divmod(number, len(_JAVA_DIGITS))
        digits.insert(0, _JAVA_DIGITS[digit])
    return bytes(digits)
