"""The content of files and directories after a power cut."""

from dataclasses import dataclass, field
from random import Random

from quorumlog.types import Buffer

SECTOR_BYTES = 512


@dataclass(slots=True)
class Overwrite:
    """The old data at ``position``, and the old file size, before a change that is not synced."""

    position: int
    old: bytes
    size_before: int
    end: int
    is_write: bool = True
    """False if only the length changed. Then a sector has old data or zeros, and is not torn."""


class Inode:
    """The present data of a file, and the changes since its durable state."""

    __slots__ = ("bad_pages", "changed", "data", "durable_size", "lost", "overwrites")

    def __init__(self, created: int = 0) -> None:
        """``created`` is the version of the directory when the file was created."""
        self.changed = created << 32
        """Replaces the modification time. Each change increases it."""
        self.data = bytearray()
        self.durable_size = 0
        self.overwrites: list[Overwrite] = []
        self.lost: dict[int, bytes] = {}
        """The durable data of sectors whose newer data was dropped by a failed sync."""
        self.bad_pages: set[int] = set()
        """The numbers of the pages that give an error, until all of their bytes are written."""

    def write(self, position: int, buffer: Buffer) -> None:
        self.changed += 1
        data = self.data
        end = position + len(buffer)
        self.overwrites.append(Overwrite(position, bytes(data[position:end]), len(data), end))
        if position > len(data):
            data.extend(bytes(position - len(data)))
        data[position:end] = buffer

    def resize(self, size_bytes: int) -> None:
        self.changed += 1
        data = self.data
        if size_bytes < len(data):
            old = bytes(data[size_bytes:])
            self.overwrites.append(Overwrite(size_bytes, old, len(data), len(data), False))
            del data[size_bytes:]
        elif size_bytes > len(data):
            self.overwrites.append(Overwrite(len(data), b"", len(data), len(data), False))
            data.extend(bytes(size_bytes - len(data)))

    def sync(self) -> None:
        if self.lost:
            for sector in self._dirty_sectors():
                self.lost.pop(sector, None)
        self.overwrites.clear()
        self.durable_size = len(self.data)

    def copy(self) -> "Inode":
        twin = Inode()
        twin.data = bytearray(self.data)
        twin.changed = self.changed
        twin.durable_size = len(twin.data)
        return twin

    def drop_sync(self) -> None:
        """Apply a failed sync: the data counts as synced, but is not on the disk."""
        durable = self._durable_image()
        for sector in self._dirty_sectors():
            begin = sector * SECTOR_BYTES
            content = durable[begin : begin + SECTOR_BYTES].ljust(SECTOR_BYTES, b"\0")
            self.lost.setdefault(sector, bytes(content))
        self.overwrites.clear()
        self.durable_size = len(self.data)

    def crash(self, rng: Random) -> None:
        """Change the data to a random state that is possible after a power cut."""
        if not self.overwrites and not self.lost:
            return
        self.changed += 1
        durable = self._durable_image()
        dirty = self._dirty_sectors()
        written = set(self._dirty_sectors(writes_only=True))
        size_bytes = rng.choice((self.durable_size, len(self.data)))
        length = max(len(durable), len(self.data))
        durable.extend(bytes(length - len(durable)))
        current = self.data
        current.extend(bytes(length - len(current)))
        weights = rng.choice(((1, 0, 0), (0, 1, 0), (1, 1, 0), (2, 2, 1), (8, 1, 1), (1, 8, 1)))
        for sector in dirty:
            begin = sector * SECTOR_BYTES
            end = min(begin + SECTOR_BYTES, length)
            fate = rng.choices(("kept", "lost", "garbled"), weights)[0]
            if fate == "kept":
                durable[begin:end] = current[begin:end]
                self.lost.pop(sector, None)
            elif fate == "garbled" and sector in written:
                durable[begin:end] = _garble(durable[begin:end], current[begin:end], rng)
        for sector in sorted(self.lost):
            begin = sector * SECTOR_BYTES
            end = min(begin + SECTOR_BYTES, length)
            durable[begin:end] = self.lost[sector][: end - begin]
        del durable[size_bytes:]
        self.data = durable
        self.durable_size = len(durable)
        self.overwrites.clear()
        self.lost.clear()

    def durable_content(self) -> bytearray:
        """The data after a power cut that loses all that is not synced."""
        image = self._durable_image()
        for sector, content in self.lost.items():
            begin = sector * SECTOR_BYTES
            image[begin : begin + SECTOR_BYTES] = content[: max(0, len(image) - begin)]
        return image

    def _durable_image(self) -> bytearray:
        image = bytearray(self.data)
        for change in reversed(self.overwrites):
            if len(image) < change.size_before:
                image.extend(bytes(change.size_before - len(image)))
            image[change.position : change.position + len(change.old)] = change.old
            del image[change.size_before :]
        return image

    def _dirty_sectors(self, *, writes_only: bool = False) -> list[int]:
        sectors: set[int] = set()
        for change in self.overwrites:
            if change.is_write or not writes_only:
                begin = change.position // SECTOR_BYTES
                sectors.update(range(begin, -(-change.end // SECTOR_BYTES)))
        return sorted(sectors)


def _garble(old: bytearray, new: bytearray, rng: Random) -> bytearray:
    """Return a sector with the start of the new data and the end of the old, or with random bytes
    where they differ.

    Bytes that are equal in both never change. Disks guarantee this for each sector (SQLite calls it
    powersafe overwrite), and every log relies on it when it appends.
    """
    differing = [at for at, (one, other) in enumerate(zip(old, new, strict=True)) if one != other]
    if not differing:
        return new
    cut = rng.randrange(differing[0], differing[-1] + 2)
    if rng.random() < 0.5:
        return new[:cut] + old[cut:]
    noise = rng.randbytes(min(32, differing[-1] + 1 - cut))
    return new[:cut] + noise + old[cut + len(noise) :]


@dataclass(slots=True)
class Directory:
    """The present names, the durable names, and the changes between them."""

    names: dict[str, "Inode | Directory"] = field(default_factory=dict)
    durable: dict[str, "Inode | Directory"] = field(default_factory=dict)
    changes: list[dict[str, "Inode | Directory | None"]] = field(default_factory=list)
    version: int = 0
    """The number of changes of ``names``."""

    def change(self, change: dict[str, "Inode | Directory | None"]) -> None:
        _apply(self.names, change)
        self.changes.append(change)
        self.version += 1

    def copy(self) -> "Directory":
        names = {name: entry.copy() for name, entry in self.names.items()}
        return Directory(names, dict(names), version=self.version)

    def sync(self) -> None:
        self.durable = dict(self.names)
        self.changes.clear()

    def crash(self, rng: Random) -> None:
        survivors = rng.randrange(len(self.changes) + 1)
        for change in self.changes[:survivors]:
            _apply(self.durable, change)
        self.names = dict(self.durable)
        self.version += 1
        self.changes.clear()
        for _, entry in sorted(self.names.items()):
            entry.crash(rng)


def _apply(
    names: dict[str, Inode | Directory], change: dict[str, Inode | Directory | None]
) -> None:
    for name, entry in change.items():
        if entry is None:
            names.pop(name, None)
        else:
            names[name] = entry
