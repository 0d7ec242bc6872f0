"""Joins the small parts of a backup into few objects, the packs (docs/design/backups.md).

A backup has a part for each partition that has changed. With an object for each of them, the
requests to the bucket would grow with partitions and time, however little was written.

A backup also refers to the parts of earlier backups, so a pack stays as long as one of its parts is
in use. ``backup.py`` has one :class:`Packer` for each backup, and calls :func:`repack` before it
copies new batches.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.manifest import Boundary, Stored, backup_of, time_of
from quorumlog.errors import Corrupt, QuorumlogError

PACK_BYTES: Final = 8 * 1024 * 1024
"""A pack ends with the part that reaches this size."""

REPACK_MS: Final = 7 * 86_400_000
"""A pack of this age is replaced if it has parts that are no longer needed. Most packs are out of
use sooner, because the small parts of a partition that keeps changing are copied again as one."""


class Packer:
    """A buffer that collects the small parts of one backup, and writes them as packs.

    :meth:`add` returns the reference to a part at once, but the part is certain to be in the bucket
    only after :meth:`flush`. So flush before writing a manifest.
    """

    def __init__(self, archive: Archive, new_name: Callable[[], str]) -> None:
        self._archive = archive
        self._new_name = new_name
        self._name = ""
        self._pack = bytearray()
        self._unwritten: dict[str, bytes] = {}
        """Packs that have ended. One stays here if its request fails, because the copies of other
        logs refer to it, and the backup may continue."""
        self._writing = asyncio.Lock()

    async def add(self, data: bytes, end: Boundary) -> Stored:
        """Add a part that ends at ``end`` in its log, and return its place in the pack."""
        if not self._pack:
            self._name = self._new_name()
        stored = Stored.of(self._name, data, end, byte_position=len(self._pack))
        self._pack += data
        if len(self._pack) >= PACK_BYTES:
            await self.flush()
        return stored

    async def flush(self) -> None:
        """Write all parts that were added before the call. Raises Unavailable."""
        if self._pack:
            self._unwritten[self._name] = bytes(self._pack)
            self._pack.clear()
        async with self._writing:
            for name, data in list(self._unwritten.items()):
                await self._archive.write(name, data)
                del self._unwritten[name]


async def repack(
    archive: Archive, packer: Packer, used: Iterable[Stored], sizes: Mapping[str, int], now_ms: int
) -> dict[Stored, Stored]:
    """Move the ``used`` parts out of old packs that also have other parts. Otherwise an idle
    partition would keep the records of purged topics in the bucket for ever.

    Args:
        used: the parts of the previous backup that the new one continues to use.
        sizes: the size of each object in the location of the backups, by name.

    Returns:
        The new place of each part that was moved. One that is damaged stays where it is.
    """
    packs = defaultdict[str, list[Stored]](list)
    # Only a part in a pack has a byte position. The name of a pack tells which backup wrote it.
    for stored in used:
        if (
            stored.byte_position is not None
            and now_ms - time_of(backup_of(stored.name)) >= REPACK_MS
        ):
            packs[stored.name].append(stored)
    moved: dict[Stored, Stored] = {}
    for name, parts in packs.items():
        # All of this pack is still in use.
        if sum(each.size_bytes for each in parts) == sizes[name]:
            continue
        try:
            contents = await archive.get_parts(parts)
        except QuorumlogError:
            break  # new records matter more, and the next backup tries again
        for stored, data in contents.items():
            if not isinstance(data, Corrupt):
                moved[stored] = await packer.add(data, stored.end)
    # These parts rarely change. In a pack with new ones, they would have to move again soon.
    await packer.flush()
    return moved
