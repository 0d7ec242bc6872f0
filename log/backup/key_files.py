"""Brings copies of logs that have different key files under one of them.

A *key file* has named encryption keys, one of which is *active*: new segments are encrypted with
it. The header of a segment names its key. Each node or log may have a key file of its own, and two
files may have different keys of the same name.

A restore may take logs from several nodes, but the restored node has one key file. So the operator
names all files, and that of the new node last. The restore reads with all of them, and
:meth:`KeyFiles.adopt` encrypts the copied segments again that the last file cannot read.
"""

from collections.abc import Mapping
from contextlib import closing
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.errors import ConfigError, KeyMissing, WrongKey
from quorumlog.log.following.follower import segments_among
from quorumlog.log.format.batch import HEADER_SIZE, Batch
from quorumlog.log.segments.cipher import SegmentCipher
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.scan import Scan
from quorumlog.log.segments.segment import DATA_START, header_before
from quorumlog.log.segments.segment_header import SegmentHeader, read_header


class KeyFiles(KeyRing):
    """A key ring that is made of several key files. It reads with the keys of all files, and writes
    with the active key of the last one. A plain ``KeyRing`` has the keys of one file."""

    __slots__ = ("_files", "_last")

    def __init__(self, files: Mapping[str, KeyRing]) -> None:
        """``files`` has at least one ring, by the name that errors use for it."""
        self._files: Final = files
        *_, last = files.values()
        self._last: Final = last
        self._active = last._active
        self._keys = last._keys
        self._random_bytes = last._random_bytes

    def _keys_named(self, name: str) -> list[bytes]:
        return [key for ring in self._files.values() for key in ring._keys_named(name)]

    def __str__(self) -> str:
        return " or ".join(self._files)

    @property
    def last(self) -> KeyRing:
        """The keys of the last file, which are all that a restored node gets."""
        return self._last

    def adopt(self, disk: Disk, directory: str) -> None:
        """Find the segments that only the earlier files can read, and encrypt them with the active
        key.

        The log must be a closed copy that a crash discards, because it is changed in place. The
        changes are durable on return.

        Raises:
            ConfigError: the last file has no active key.
        """
        for path, header in _segments(disk, directory):
            if _opens(self, header) and not _opens(self._last, header):
                self._encrypt_again(disk, path, header)

    def _encrypt_again(self, disk: Disk, path: str, header: SegmentHeader) -> None:
        """Rewrite the batches of one segment in place, and then its header, which names the new
        key."""
        old = SegmentCipher.open(self, header, path)
        new, new_header = SegmentCipher.create(self._last, header)
        if old is None or new is None:
            raise ConfigError(
                f"{[*self._files][-1]} has no active key for the data of the other key files: "
                "name a file with an active key last"
            )
        with closing(disk.open(path)) as file:
            # Each batch keeps its size, so the byte positions that the index and the
            # segment's marks have stored remain valid.
            for byte_position, batch_header in Scan(file, DATA_START, header_before(header)):
                raw = file.read_at(byte_position, batch_header.size_bytes)
                stored = Batch(batch_header, raw[:HEADER_SIZE], raw[HEADER_SIZE:])
                batch = new.encrypt(old.decrypt(stored, path, byte_position))
                file.write_at(byte_position, [batch.head, batch.body])
            file.write_at(0, [new_header.encode()])
            file.sync()


def check_keys(
    disk: Disk, directory: str, keys: KeyFiles | None, *, only_last: bool = False
) -> None:
    """Raise KeyMissing or WrongKey unless ``keys`` can read each segment of the log. With
    ``only_last``, check only the last segment, without which the log does not open."""
    segments = _segments(disk, directory)
    for path, header in segments[-1:] if only_last else segments:
        if header.key is None or _opens(keys, header):
            continue
        name = header.key.key_id
        advice = "add the key file that it was written with, as --keys FILE"
        if keys is not None and keys._keys_named(name):
            raise WrongKey(
                f"{path} was encrypted with another key than {name!r} in {keys}: {advice}"
            )
        place = "and no key file was given" if keys is None else f"which is not in {keys}"
        raise KeyMissing(f"{path} is encrypted with key {name!r}, {place}: {advice}")


def _segments(disk: Disk, directory: str) -> list[tuple[str, SegmentHeader]]:
    """The path and the header of each segment, oldest first."""
    paths, _ = segments_among(disk, directory, disk.list_directory(directory))
    return [(path, read_header(disk, path)) for _, path in sorted(paths.items())]


def _opens(ring: KeyRing | None, header: SegmentHeader) -> bool:
    """Whether ``ring`` can read the segment with ``header``. Any ring reads an unencrypted one."""
    try:
        SegmentCipher.open(ring, header, "")
    except (KeyMissing, WrongKey):
        return False
    return True
