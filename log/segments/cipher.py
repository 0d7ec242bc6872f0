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
from typing import TYPE_CHECKING, Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import Corrupt, InvariantViolation, KeyMissing, WrongKey
from quorumlog.log.format.batch import (
    ENCRYPTED,
    ENCRYPTION_OVERHEAD_BYTES,
    HEAD_FLAGS_AT,
    HEADER_SIZE,
    MAX_COPIED_BYTES,
    Batch,
    BatchHeader,
    Kind,
    verified_header,
)
from quorumlog.log.segments.segment_header import SALT_BYTES, KeyStamp, SegmentHeader
from quorumlog.types import Buffer

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16

_HASH: Final = "sha256"
_PURPOSE: Final = b"quorumlog segment v1"
_BIG_BODY_BYTES: Final = 128 * 1024
"""For larger bodies, copies cost more than calls, because the allocator gets new pages for each
copy."""

_CRC = struct.Struct("<I")
_STORED: Final = struct.Struct("<4s4xI56sBsB5s4x")
"""A stored header: the magic, body_length, the fields up to the kind, the kind, the codec, the
flags, and the fields after them."""
_PLAIN: Final = struct.Struct("<4s4sI56sBsB5s")
"""The same with ``body_crc``, and without the checksum of the header."""
_LENGTH_AND_KIND: Final = struct.Struct("<8xI56xB11x")
_RECORDS: Final = int(Kind.RECORDS)
_GAP: Final = int(Kind.GAP)
# The byte positions of fields in the encoded header of a batch.
_BODY_CRC_AT: Final = 4
_BODY_LENGTH_AT: Final = 8
_HEADER_CRC_AT: Final = HEADER_SIZE - _CRC.size


class SegmentCipher:
    """Encrypts and decrypts the batches of one segment. Any number of threads may use it.

    Attributes:
        key_id: the name of the key in the ring.
    """

    __slots__ = ("_aead", "_aes", "_random_bytes", "key_id")

    def __init__(self, key_id: str, key: bytes, random_bytes: Callable[[int], bytes]) -> None:
        """``key`` is the derived key of the segment."""
        # Not at the top of the file, because most logs are not encrypted.
        from cryptography.hazmat.primitives.ciphers import aead, algorithms

        self.key_id = key_id
        self._aead = aead.AESGCM(key)
        self._aes = algorithms.AES(key)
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
        head[HEAD_FLAGS_AT] = flags
        body = self._encrypted(_CRC.pack(header.body_crc), batch.body, _associated(bytes(head)))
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
        header = stored.header
        if header.kind == Kind.GAP:
            return stored
        head, body = self._decrypted(bytes(stored.head), stored.body, path, byte_position)
        return Batch(verified_header(head), head, body)

    def decrypt_records(self, data: bytes, end: int, path: str, byte_position: int) -> bytes:
        """As :meth:`decrypt`, for all batches in ``data[:end]``, whose headers were checked.
        Returns the encoded RECORDS batches among them."""
        parts: list[Buffer] = []
        view, at = memoryview(data), 0
        while at < end:
            body_at = at + HEADER_SIZE
            head = data[at:body_at]
            length, kind = _LENGTH_AND_KIND.unpack(head)
            next_at = body_at + length
            if kind != _GAP:
                body = (data if length <= MAX_COPIED_BYTES else view)[body_at:next_at]
                plain = self._decrypted(head, body, path, byte_position + at)
                if kind == _RECORDS:
                    parts += plain
            at = next_at
        return b"".join(parts)

    def _decrypted(
        self, head: bytes, body: Buffer, path: str, byte_position: int
    ) -> tuple[bytes, Buffer]:
        """The plain header and body of a batch that is no GAP."""
        magic, length, place, kind, codec, flags, rest = _STORED.unpack(head)
        length -= ENCRYPTION_OVERHEAD_BYTES
        if not flags & ENCRYPTED or length < 0:
            raise self._corrupt(head, path, byte_position, "a batch that is not encrypted")
        if length > MAX_COPIED_BYTES:
            body = memoryview(body)
        try:
            plain: Buffer = self._aead.decrypt(
                body[:NONCE_BYTES], body[NONCE_BYTES:], _associated(head)
            )
        except _invalid_tag() as error:
            found = "bytes that fail authentication"
            raise self._corrupt(head, path, byte_position, found) from error
        body_crc = plain[: _CRC.size]
        if length > MAX_COPIED_BYTES:
            plain = memoryview(plain)
        fields = _PLAIN.pack(magic, body_crc, length, place, kind, codec, flags ^ ENCRYPTED, rest)
        return fields + _CRC.pack(crc32c(fields)), plain[_CRC.size :]

    def _corrupt(self, head: bytes, path: str, byte_position: int, found: str) -> Corrupt:
        expected = f"batch {verified_header(head).index}, encrypted with key {self.key_id!r}"
        return Corrupt(path, byte_position, expected, found)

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
        view = memoryview(sealed)
        try:
            return self._aead.decrypt(view[:NONCE_BYTES], view[NONCE_BYTES:], place)
        except _invalid_tag() as error:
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


def next_generation(ring: "KeyRing | None", header: SegmentHeader) -> SegmentHeader:
    """The header for a changed copy of a segment, whose batches stay encrypted as they are.

    Raises:
        WrongKey: the ring does not have the key of the segment.
    """
    changed, stamp = replace(header, generation=header.generation + 1), header.key
    if stamp is None:
        return changed
    for key in [] if ring is None else ring._keys_named(stamp.key_id):
        if _derived(key, header)[1] == stamp.tag:
            return replace(changed, key=replace(stamp, tag=_derived(key, changed)[1]))
    raise WrongKey(f"the key ring lacks the key {stamp.key_id!r} of segment {header.first_index}")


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


def _invalid_tag() -> type[Exception]:
    # Not at the top of the file, because most logs are not encrypted.
    from cryptography.exceptions import InvalidTag

    return InvalidTag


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


def _associated(head: bytes) -> bytes:
    """Return the part of the stored header that is authenticated with the body.

    The two checksums are left out, because they are computed from the result of the encryption.
    """
    return head[:_BODY_CRC_AT] + head[_BODY_LENGTH_AT:_HEADER_CRC_AT]


def _finished(head: bytearray, body_crc: int) -> bytes:
    """``head`` with its checksums."""
    _CRC.pack_into(head, _BODY_CRC_AT, body_crc)
    _CRC.pack_into(head, _HEADER_CRC_AT, crc32c(memoryview(head)[:_HEADER_CRC_AT]))
    return bytes(head)
