"""Encrypts the batches of one segment, and authenticates its header.

A log with keys encrypts each batch when it writes it to a segment, and decrypts it when it reads
it back. The *key ring* has the user's keys by name, and its *active* key is the one for new
segments. The *key stamp* in the header of a segment has the name of its key, a random salt and a
tag. The tag reveals a wrong key before any batch is read.

Each segment has its own keys. HKDF-SHA256 (RFC 5869) derives 64 bytes from a key of the ring, the
salt in the segment header and the text ``quorumlog segment v1``. The first 32 bytes are the key for
AES-256-GCM (NIST SP 800-38D). The other 32 are the key for the tag of the header, which is the
first 16 bytes of the HMAC-SHA256 of the header's bytes before the tag.

An encrypted batch has the same format as other batches. Its header is that of the plain batch, with
the flag ENCRYPTED, another body_length, and the checksums of the stored bytes. Its body:

======  ====  ==========  =========================================================================
offset  size  field       meaning
======  ====  ==========  =========================================================================
0       12    nonce       random
12      4+n   ciphertext  of the plain batch's body_crc and body
16+n    16    tag         authenticates the ciphertext and bytes 0 to 3 and 8 to 75 of the header
======  ====  ==========  =========================================================================

Nonces are random, because a counter could repeat after a truncation or a torn write. With 2^32
batches under one key, two have the same nonce with a probability of 2^-33. A segment has its own
key and far fewer batches. GAP batches contain no data, so they are not encrypted.
"""

import struct
from collections.abc import Callable
from dataclasses import replace
from types import ModuleType
from typing import TYPE_CHECKING, Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import ConfigError, Corrupt, InvariantViolation, KeyMissing, WrongKey
from quorumlog.log.format.batch import (
    ENCRYPTED,
    ENCRYPTION_OVERHEAD_BYTES,
    HEADER_SIZE,
    Batch,
    BatchHeader,
    Kind,
)
from quorumlog.log.segments.segment_header import SALT_BYTES, KeyStamp, SegmentHeader
from quorumlog.types import Buffer

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    from cryptography.hazmat.primitives.ciphers.algorithms import AES

    from quorumlog.log.segments.key_ring import KeyRing

NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16

_HASH: Final = "sha256"
_PURPOSE: Final = b"quorumlog segment v1"
_BIG_BODY_BYTES: Final = 128 * 1024
"""For larger bodies, copies cost more than calls, because the allocator gets new pages for each
copy."""

_CRC = struct.Struct("<I")
# The byte positions of fields in the encoded header of a batch.
_BODY_CRC_AT: Final = 4
_BODY_LENGTH_AT: Final = 8
_FLAGS_AT: Final = 70
_HEADER_CRC_AT: Final = HEADER_SIZE - _CRC.size


class SegmentCipher:
    """Encrypts and decrypts the batches of one segment. Any number of threads may use it.

    Attributes:
        key_id: the name of the key in the ring.
    """

    __slots__ = ("_aead", "_aes", "_random_bytes", "key_id")

    def __init__(self, key_id: str, key: bytes, random_bytes: Callable[[int], bytes]) -> None:
        """``key`` is the derived key of the segment."""
        aead, algorithms = _library()
        self.key_id = key_id
        self._aead: AESGCM = aead.AESGCM(key)
        self._aes: AES = algorithms.AES(key)
        self._random_bytes = random_bytes

    @staticmethod
    def create(
        ring: "KeyRing | None", header: SegmentHeader
    ) -> "tuple[SegmentCipher | None, SegmentHeader]":
        """The cipher of a new segment, with the active key, and its header with the key stamp.

        If no key is active, the cipher is None and the header has no stamp. The stamp is valid only
        for this header: after a change of a field, call this again.

        Args:
            ring: the key ring. None: no keys.
            header: the header of the new segment. An existing stamp is replaced.

        Raises:
            ConfigError: the encryption library is not installed.
        """
        if ring is None or not ring.active:
            return None, replace(header, key=None)
        key = ring.key(ring.active)
        if key is None:
            raise InvariantViolation(f"the active key {ring.active!r} is not in the key ring")
        salt = ring.random_bytes(SALT_BYTES)
        untagged = replace(header, key=KeyStamp(ring.active, salt, bytes(TAG_BYTES)))
        segment_key, tag = _derived(key, untagged)
        stamped = replace(header, key=KeyStamp(ring.active, salt, tag))
        return SegmentCipher(ring.active, segment_key, ring.random_bytes), stamped

    @staticmethod
    def open(ring: "KeyRing | None", header: SegmentHeader, path: str) -> "SegmentCipher | None":
        """The cipher of an existing segment, or None if the segment is not encrypted.

        Args:
            ring: the key ring. None: no keys.
            header: the header in the file.
            path: path of the file, for errors.

        Raises:
            KeyMissing: the ring does not contain the key that the header names.
            WrongKey: the tag of the header was made with another key.
            ConfigError: the encryption library is not installed.
        """
        stamp = header.key
        if stamp is None:
            return None
        keys = [] if ring is None else ring._keys_named(stamp.key_id)
        if ring is None or not keys:
            have = "none was given" if ring is None else f"which has {', '.join(ring.names)}"
            raise KeyMissing(
                f"{path} is encrypted with key {stamp.key_id!r}, which is not in the key ring "
                f"({have}): open it with the key file that has this key"
            )
        import hmac

        # A ring can have several keys of one name. The tag shows which is the right one.
        for key in keys:
            segment_key, tag = _derived(key, header)
            if hmac.compare_digest(tag, stamp.tag):
                return SegmentCipher(stamp.key_id, segment_key, ring.random_bytes)
        raise WrongKey(
            f"{path} was encrypted with another key than {stamp.key_id!r} in the key ring, "
            "or its header was changed: open it with the key file that it was written with"
        )

    def encrypt(self, batch: Batch) -> Batch:
        """Encrypt ``batch``. It gets ``ENCRYPTION_OVERHEAD_BYTES`` longer. A GAP batch is returned
        as it is."""
        header = batch.header
        if header.kind == Kind.GAP:
            return batch
        if header.flags & ENCRYPTED:
            raise InvariantViolation(f"batch {header.index} is already encrypted")
        body_length = header.body_length + ENCRYPTION_OVERHEAD_BYTES
        flags = header.flags | ENCRYPTED
        head = bytearray(batch.head)
        _CRC.pack_into(head, _BODY_LENGTH_AT, body_length)
        head[_FLAGS_AT] = flags
        body = self._encrypted(_CRC.pack(header.body_crc), batch.body, _associated(head))
        body_crc = crc32c(body)
        stored = _with(header, body_crc, body_length, flags)
        return Batch(stored, _finished(head, body_crc), body)

    def decrypt(self, stored: Batch, path: str, byte_position: int) -> Batch:
        """Decrypt ``stored``. The result is identical to the batch that was encrypted. A GAP batch
        is returned as it is.

        Args:
            stored: the stored batch. The checksum of its body need not have been checked.
            path: path of the segment, for errors.
            byte_position: byte position of the batch in the file, for errors.

        Raises:
            Corrupt: the batch was not encrypted with this key for this place of the log.
        """
        # Not at the top of the file, because a log without keys works without this library.
        from cryptography.exceptions import InvalidTag

        header = stored.header
        if header.kind == Kind.GAP:
            return stored
        expected = f"batch {header.index}, encrypted with key {self.key_id!r}"
        body_length = header.body_length - ENCRYPTION_OVERHEAD_BYTES
        if not header.flags & ENCRYPTED or body_length < 0:
            raise Corrupt(path, byte_position, expected, "a batch that is not encrypted")
        body = memoryview(stored.body)
        try:
            plain = self._aead.decrypt(
                body[:NONCE_BYTES], body[NONCE_BYTES:], _associated(stored.head)
            )
        except InvalidTag as error:
            raise Corrupt(
                path, byte_position, expected, "bytes that fail authentication"
            ) from error
        (body_crc,) = _CRC.unpack_from(plain)
        head = bytearray(stored.head)
        _CRC.pack_into(head, _BODY_LENGTH_AT, body_length)
        flags = head[_FLAGS_AT] = header.flags & ~ENCRYPTED
        opened = _with(header, body_crc, body_length, flags)
        return Batch(opened, _finished(head, body_crc), memoryview(plain)[_CRC.size :])

    def seal(self, plain: Buffer, place: bytes) -> bytes:
        """Encrypt bytes that are no batch, such as a block of an object in a bucket.

        Returns nonce, ciphertext and tag. The tag also authenticates ``place``, which says where
        the bytes belong, so that they cannot be moved unnoticed. ``place`` must not have the
        length of a header, or the result could pass for the body of a batch.
        """
        nonce = self._random_bytes(NONCE_BYTES)
        return nonce + self._aead.encrypt(nonce, plain, place)

    def unseal(self, sealed: Buffer, place: bytes) -> bytes:
        """Return the plain bytes. Raises ValueError unless :meth:`seal` has returned ``sealed``
        for ``place``."""
        from cryptography.exceptions import InvalidTag

        view = memoryview(sealed)
        try:
            return self._aead.decrypt(view[:NONCE_BYTES], view[NONCE_BYTES:], place)
        except InvalidTag as error:
            raise ValueError("the bytes fail authentication") from error

    def _encrypted(self, body_crc: bytes, body: Buffer, associated: bytes) -> Buffer:
        """The encrypted body: nonce, ciphertext and tag."""
        nonce = self._random_bytes(NONCE_BYTES)
        if len(body) < _BIG_BODY_BYTES:
            return nonce + self._aead.encrypt(nonce, b"".join((body_crc, body)), associated)
        # A big body is encrypted straight into its final buffer, which saves the two copies
        # above.
        from cryptography.hazmat.primitives.ciphers import Cipher
        from cryptography.hazmat.primitives.ciphers.modes import GCM

        encrypted = bytearray(len(body) + ENCRYPTION_OVERHEAD_BYTES)
        view = memoryview(encrypted)
        view[:NONCE_BYTES] = nonce
        encryptor = Cipher(self._aes, GCM(nonce)).encryptor()
        encryptor.authenticate_additional_data(associated)
        body_start = NONCE_BYTES + encryptor.update_into(body_crc, view[NONCE_BYTES:])
        encryptor.update_into(body, view[body_start:])
        encryptor.finalize()
        view[-TAG_BYTES:] = encryptor.tag
        return encrypted


def plain_header(stored: BatchHeader) -> BatchHeader:
    """The header of the plain batch, as far as it is known without the key.

    Only ``body_crc`` is unknown, because it is encrypted with the body; it is 0 here. So use this
    header to read indexes, offsets, times, sequence numbers and sizes. Do not encode it, or compare
    it with a body. :meth:`SegmentCipher.decrypt` returns the complete header. The header of a plain
    batch is returned as it is.
    """
    if not stored.flags & ENCRYPTED:
        return stored
    body_length = stored.body_length - ENCRYPTION_OVERHEAD_BYTES
    return _with(stored, 0, body_length, stored.flags & ~ENCRYPTED)


def encrypted_size(header: BatchHeader) -> int:
    """The size of a plain batch in an encrypted segment, header and body."""
    return header.size_bytes + (header.kind != Kind.GAP) * ENCRYPTION_OVERHEAD_BYTES


def _derived(key: bytes, header: SegmentHeader) -> tuple[bytes, bytes]:
    """The key of the segment, and the expected tag of its header, derived from a key of the
    ring."""
    # Not at the top: hmac loads OpenSSL, and most logs are not encrypted.
    import hmac

    stamp = header.key
    if stamp is None:
        raise InvariantViolation(f"segment {header.first_index} has no key stamp")
    # HKDF as in RFC 5869 §2.2 and §2.3. This is shorter than a call of the library.
    extracted = hmac.digest(stamp.salt, key, _HASH)
    segment_key = hmac.digest(extracted, _PURPOSE + b"\x01", _HASH)
    header_key = hmac.digest(extracted, segment_key + _PURPOSE + b"\x02", _HASH)
    return segment_key, hmac.digest(header_key, header.authenticated(), _HASH)[:TAG_BYTES]


def check_library() -> None:
    """Raise ConfigError, with the command that installs it, if the encryption library is
    missing."""
    _library()


def _library() -> tuple[ModuleType, ModuleType]:
    """The modules of ``cryptography``, which is an optional dependency."""
    try:
        from cryptography.hazmat.primitives.ciphers import aead, algorithms
    except ImportError as error:
        raise ConfigError(
            "encryption at rest requires the package cryptography: run `pip install "
            "'quorumlog[encryption]'`"
        ) from error
    return aead, algorithms


def _with(header: BatchHeader, body_crc: int, body_length: int, flags: int) -> BatchHeader:
    """``header`` with other fields. As ``dataclasses.replace``, at half the cost."""
    return BatchHeader(
        body_crc,
        body_length,
        header.record_count,
        header.index,
        header.term,
        header.base_offset,
        header.timestamp_ms,
        header.producer_id,
        header.sequence,
        header.producer_epoch,
        header.kind,
        header.codec,
        flags,
        header.index_count,
    )


def _associated(head: Buffer) -> bytes:
    """Return the part of the stored header that is authenticated with the body.

    The two checksums are left out, because they are computed from the result of the encryption.
    """
    view = memoryview(head)
    return b"".join((view[:_BODY_CRC_AT], view[_BODY_LENGTH_AT:_HEADER_CRC_AT]))


def _finished(head: bytearray, body_crc: int) -> bytes:
    """``head`` with its checksums."""
    _CRC.pack_into(head, _BODY_CRC_AT, body_crc)
    _CRC.pack_into(head, _HEADER_CRC_AT, crc32c(memoryview(head)[:_HEADER_CRC_AT]))
    return bytes(head)
