"""A file of blocks, each with a checksum or encrypted. It is written once, from start to end.

    header    ``QLR``, the format version, the byte order, the name of a key or zeros, a salt
    blocks    data and CRC-32C, or AES-256-GCM of the data
    trailer   the byte position and the size of the last block

Both checks include the name of the file and the position, so a block is valid in one place only.
A file has its own key, the HMAC-SHA256 of its header and name. So a position can be a nonce.
"""

import errno
import sys
from contextlib import closing
from struct import Struct
from typing import TYPE_CHECKING, Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import Disk, File
from quorumlog.log.key_index.store import DamagedIndex
from quorumlog.log.segments.cipher import NONCE_BYTES, TAG_BYTES
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.paths import UNFINISHED_RUN_SUFFIX, name_of, parent_of
from quorumlog.log.segments.segment_header import SALT_BYTES

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_MAGIC: Final = b"QLR\x01" + sys.byteorder[:1].encode()
"""Numbers in blocks have the byte order of the machine, so that they are used without decoding."""
_HEADER: Final = Struct(f"5s32s{SALT_BYTES}s")
_TRAILER: Final = Struct("<QQ")
_CRC_MASK: Final = 0xFFFFFFFF
_CRC_RESIDUE: Final = 0x48674BC7
"""The CRC-32C of any bytes that are followed by their own CRC-32C."""

_WRITE_BYTES: Final = 256 * 1024
_SYNC_BYTES: Final = 4 * 1024 * 1024
"""One sync of a whole large file would delay the flushes of the log."""


class LockedRun(DamagedIndex):
    """The key of a run is not in the ring. With that key, the run may be intact."""


def key_for_new_files(keys: "KeyRing | None") -> str:
    """The name of the key, or an empty string. Without an active key, old segments may still be
    encrypted, and the index tells about their records."""
    return "" if keys is None else keys.active or max(keys.names, default="")


class _Checksums:
    overhead_bytes = 4

    def __init__(self, identity: bytes) -> None:
        self._seed = crc32c(identity)

    def seal(self, data: bytes, position: int) -> bytes:
        return data + crc32c(data, (self._seed + position) & _CRC_MASK).to_bytes(4, "little")

    def unseal(self, stored: bytes, position: int) -> bytes | None:
        is_valid = crc32c(stored, (self._seed + position) & _CRC_MASK) == _CRC_RESIDUE
        return stored[:-4] if is_valid else None


class _Cipher:
    overhead_bytes = TAG_BYTES

    def __init__(self, identity: bytes, key: bytes) -> None:
        # Not at the top, because most logs are not encrypted.
        import hmac

        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._aead = AESGCM(hmac.digest(key, identity, "sha256"))
        self._invalid = InvalidTag

    def seal(self, data: bytes, position: int) -> bytes:
        return self._aead.encrypt(position.to_bytes(NONCE_BYTES), data, None)

    def unseal(self, stored: bytes, position: int) -> bytes | None:
        try:
            return self._aead.decrypt(position.to_bytes(NONCE_BYTES), stored, None)
        except self._invalid:
            return None


def _check_of(
    path: str, header: bytes, key_name: str, keys: "KeyRing | None"
) -> _Checksums | _Cipher:
    identity = header + name_of(path).encode()
    if not key_name:
        return _Checksums(identity)
    key = None if keys is None else keys.key(key_name)
    if key is None:
        from quorumlog.log.segments.key_ring import KEY_NAME  # most logs need no key ring

        # Otherwise the header of a file without encryption is corrupt.
        is_encrypted = any(header[-SALT_BYTES:]) and KEY_NAME.fullmatch(key_name)
        error = LockedRun if is_encrypted else DamagedIndex
        raise error(f"{path} is encrypted with key {key_name!r}, which is not in the ring")
    return _Cipher(identity, key)


class BlockReader:
    """A finished file, for any thread. All methods raise DamagedIndex and OSError.

    Attributes:
        last_block: its byte position and size.
        overhead_bytes: what a block takes in the file in addition to its data.
    """

    def __init__(self, disk: Disk, path: str, keys: "KeyRing | None") -> None:
        self.path = path
        self._disk = disk
        self._file: File | None = None
        self.size_bytes, _ = disk.file_stamps([path])
        end = self.size_bytes - _TRAILER.size
        header = self._read_at(0, _HEADER.size)
        if end < _HEADER.size or not header.startswith(_MAGIC):
            raise DamagedIndex(f"{path} is cut off, or has another format")
        self.last_block: tuple[int, ...] = _TRAILER.unpack(self._read_at(end, _TRAILER.size))
        self.key_name: str = _HEADER.unpack(header)[1].rstrip(b"\0").decode(errors="replace")
        self._check = _check_of(path, header, self.key_name, keys)
        self.overhead_bytes = self._check.overhead_bytes
        if sum(self.last_block) + self.overhead_bytes != end:
            raise DamagedIndex(f"{path} has a wrong trailer")

    def keep_open(self) -> None:
        """Take a file descriptor until ``close``. Otherwise each read opens the file."""
        self._file = self._file or self._disk.open_readonly(self.path)

    def read(self, position: int, size_bytes: int) -> bytes:
        """The data of a block, which has this size."""
        stored = self._read_at(position, size_bytes + self.overhead_bytes)
        data = self._check.unseal(stored, position)
        if data is None or len(data) != size_bytes:
            raise DamagedIndex(f"{self.path}: the block at byte {position} fails its check")
        return data

    def _read_at(self, position: int, size_bytes: int) -> bytes:
        try:
            if (file := self._file) is not None:
                return file.read_at(position, size_bytes)
            with closing(self._disk.open_readonly(self.path)) as file:
                return file.read_at(position, size_bytes)
        except OSError as error:
            # A bad block of the disk stays so until the file is written again.
            if error.errno in (errno.EIO, errno.ENOENT):
                raise DamagedIndex(f"{self.path} cannot be read: {error.strerror}") from error
            raise

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with IgnoredOSErrors():
                file.close()


class BlockWriter:
    """A new file. It gets the name ``path`` only when it is complete. Methods raise OSError.

    Attributes:
        position: where the next block begins.
    """

    def __init__(self, disk: Disk, path: str, keys: "KeyRing | None") -> None:
        key_name = key_for_new_files(keys)
        salt = keys.random_bytes(SALT_BYTES) if keys is not None and key_name else b""
        header = _HEADER.pack(_MAGIC, key_name.encode(), salt)
        self.position = len(header)
        self._disk = disk
        self._path = path
        self._check = _check_of(path, header, key_name, keys)
        self._unwritten = [header]
        self._written_bytes = self._synced_bytes = 0
        self._file = disk.open(path + UNFINISHED_RUN_SUFFIX, create=True)

    def add(self, data: bytes) -> None:
        stored = self._check.seal(data, self.position)
        self._unwritten.append(stored)
        self.position += len(stored)
        if self.position - self._written_bytes >= _WRITE_BYTES:
            self._file.write_at(self._written_bytes, self._unwritten)
            self._unwritten, self._written_bytes = [], self.position
        if self._written_bytes - self._synced_bytes >= _SYNC_BYTES:
            self._file.sync()
            self._synced_bytes = self._written_bytes

    def finish(self, last_block: bytes) -> None:
        """Add the last block, and make the file durable under its name."""
        trailer = _TRAILER.pack(self.position, len(last_block))
        self.add(last_block)
        self._file.write_at(self._written_bytes, [*self._unwritten, trailer])
        self._file.truncate(self.position + len(trailer))  # a failed attempt may have left more
        self._file.sync()
        self._disk.rename(self._path + UNFINISHED_RUN_SUFFIX, self._path)
        self._disk.sync_directory(parent_of(self._path))

    def close(self) -> None:
        """Removes the file unless it is finished."""
        with IgnoredOSErrors():
            self._file.close()
            self._disk.remove(self._path + UNFINISHED_RUN_SUFFIX)
