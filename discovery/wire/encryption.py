"""Encryption of packets and streams, in the format of memberlist (its ``security.go``).

::

    version (1 byte) | nonce (12 bytes) | AES-GCM ciphertext | tag (16 bytes)

This node sends version 1. In version 0, from memberlist's first protocol, the plaintext is padded
as in PKCS #7. Nonces are random: among 2^32 messages with one key, two have the same nonce with a
probability of 2^-33.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from quorumlog.errors import ForeignPeer, ProtocolError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

ENCRYPTION_OVERHEAD_BYTES: Final = 29
NONCE_AT: Final = 1
BODY_AT: Final = 13

_NONCE_BYTES: Final = BODY_AT - NONCE_AT
_PADDED: Final = 0
_UNPADDED: Final = 1
_BLOCK_BYTES: Final = 16


class Keyring(Protocol):
    """A keyring, which may change at any time."""

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The primary key, which encrypts, and then the others. Each has 16, 24 or 32 bytes."""
        ...


class GossipCipher:
    """Encrypts with the primary key of a keyring, and decrypts with any of its keys.

    ``random_bytes`` returns that number of unpredictable bytes.
    """

    def __init__(self, keyring: Keyring, random_bytes: Callable[[int], bytes]) -> None:
        self._keyring = keyring
        self._random_bytes = random_bytes
        self._keys: tuple[bytes, ...] = ()
        self._aes: list[AESGCM] = []
        self._ciphers()

    def encrypt(self, data: bytes, associated: bytes) -> bytes:
        """Encrypt ``data``, and authenticate ``associated`` too.

        The result is ``ENCRYPTION_OVERHEAD_BYTES`` longer than ``data``.
        """
        nonce = self._random_bytes(_NONCE_BYTES)
        encrypted = self._ciphers()[0].encrypt(nonce, data, associated)
        return bytes([_UNPADDED]) + nonce + encrypted

    def decrypt(self, encrypted: bytes, associated: bytes) -> bytes:
        """Decrypt a message. Raises ``ForeignPeer`` if no key of the ring can decrypt it."""
        from cryptography.exceptions import InvalidTag

        if len(encrypted) < ENCRYPTION_OVERHEAD_BYTES or encrypted[0] not in (_PADDED, _UNPADDED):
            raise ForeignPeer("a message that must be encrypted is not")
        nonce, body = encrypted[NONCE_AT:BODY_AT], encrypted[BODY_AT:]
        for cipher in self._ciphers():
            try:
                text = cipher.decrypt(nonce, body, associated)
            except InvalidTag:
                continue
            return text if encrypted[0] == _UNPADDED else _without_padding(text)
        raise ForeignPeer("no key of the ring can decrypt the message")

    def _ciphers(self) -> "list[AESGCM]":
        """The ciphers of all keys. They are created again when the keyring has changed."""
        keys = self._keyring.keys
        if keys != self._keys:
            self._aes = [_aes_gcm(key) for key in keys]
            self._keys = keys
        return self._aes


def _without_padding(text: bytes) -> bytes:
    count = text[-1] if text else 0
    if not 1 <= count <= _BLOCK_BYTES or text[-count:] != bytes([count]) * count:
        raise ProtocolError("the padding of an encrypted gossip packet is wrong")
    return text[:-count]


def _aes_gcm(key: bytes) -> "AESGCM":
    # Not at the top, because most clusters do not encrypt their gossip.
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM(key)
