"""Brings copies of logs that have different key files under one of them.

Each node or log may have a key file of its own, and two files may have different keys of the same
name. A node has one file. So the copies that this file cannot read are encrypted again.
"""

from collections.abc import Mapping
from contextlib import closing
from typing import Final

from quorumlog.errors import ConfigError, KeyMissing, WrongKey
from quorumlog.log.following.follower import segments_among
from quorumlog.log.format.batch import HEADER_SIZE, Batch
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.scan import Scan
from quorumlog.log.segments.segment import DATA_START, header_before
from quorumlog.log.segments.segment_header import HEADER_BYTES, SegmentHeader, decode_segment_header
from quorumlog.ports import Disk


class KeyFiles(KeyRing):
    """Reads with the keys of all files, and writes with the active key of the last one."""

    __slots__ = ("_files", "_last")

    def __init__(self, files: Mapping[str, KeyRing]) -> None:
        """``files`` has at least one ring, by the name that errors use for it."""
        self._files: Final = files
        *_, last = files.values()
        self._last: Final = last
        self._active, self._keys, self._random_bytes = last._active, last._keys, last._random_bytes

    def _keys_named(self, name: str) -> list[bytes]:
        return [key for ring in self._files.values() for key in ring._keys_named(name)]

    def __str__(self) -> str:
        return " or ".join(self._files)

    @property
    def last(self) -> KeyRing:
        """The keys of the last file, which are all that a restored node gets."""
        return self._last

    def adopt(self, disk: Disk, directory: str) -> None:
        """Encrypt the segments with the active key that only the earlier files can read.

        The log must be a closed copy that a crash discards, because it is changed in place. The
        changes are durable on return.

        Raises:
            ConfigError: the last file has no active key.
        """
        for path, header in _segments(disk, directory):
            if _opens(self, header) and not _opens(self._last, header):
                self._encrypt_again(disk, path, header)

    def _encrypt_again(self, disk: Disk, path: str, header: SegmentHeader) -> None:
        old = SegmentCipher.open(self, header, path)
        new, stamped = SegmentCipher.create(self._last, header)
        if old is None or new is None:
            raise ConfigError(
                f"{[*self._files][-1]} has no active key for the data of the other key files: "
                "name a file with an active key last"
            )
        with closing(disk.open(path)) as file:
            # Each batch keeps its size, so the marks and the index remain valid.
            for byte_position, found in Scan(file, DATA_START, header_before(header)):
                raw = file.read_at(byte_position, found.size_bytes)
                stored = Batch(found, raw[:HEADER_SIZE], raw[HEADER_SIZE:])
                batch = new.encrypt(old.decrypt(stored, path, byte_position))
                file.write_at(byte_position, [batch.head, batch.body])
            file.write_at(0, [stamped.encode()])
            file.sync()


def check_keys(
    disk: Disk, directory: str, keys: KeyFiles | None, *, only_last: bool = False
) -> None:
    """Raise KeyMissing or WrongKey unless ``keys`` can read each segment of the log, or with
    ``only_last``, the one without which the log does not open."""
    segments = _segments(disk, directory)
    for path, header in segments[-1:] if only_last else segments:
        if header.key is None or _opens(keys, header):
            continue
        name, advice = (
            header.key.key_id,
            "add the key file that it was written with, as --keys FILE",
        )
        if keys is not None and keys._keys_named(name):
            raise WrongKey(
                f"{path} was encrypted with another key than {name!r} in {keys}: {advice}"
            )
        place = "and no key file was given" if keys is None else f"which is not in {keys}"
        raise KeyMissing(f"{path} is encrypted with key {name!r}, {place}: {advice}")


def _segments(disk: Disk, directory: str) -> list[tuple[str, SegmentHeader]]:
    paths, _ = segments_among(disk, directory, disk.list_directory(directory))
    found = []
    for _, path in sorted(paths.items()):
        with closing(disk.open_readonly(path)) as file:
            found.append((path, decode_segment_header(file.read_at(0, HEADER_BYTES), path)))
    return found


def _opens(ring: KeyRing | None, header: SegmentHeader) -> bool:
    try:
        SegmentCipher.open(ring, header, "")
    except (KeyMissing, WrongKey):
        return False
    return True
