"""Copies the objects that one partition has in object storage into a backup.

Each pass of a backup calls :meth:`ObjectCopies.update` after it has copied the partition's log. The
*originals* are the objects that the partition's catalog lists.

The manifest of a backup does not name each copy, but *lists* of copies, which
:meth:`ObjectCopies.save` writes.

A copy has the format of the bucket, and the encryption key of the backup. If the original has that
key too, a node checks it, and the store (the service that has the bucket) copies it. Otherwise a
node decrypts it, and this process, which takes the backup, encrypts it. Later backups use the same
copy, until the partition deletes or rewrites the original.

A backup that copies everything again takes an object whose original is lost from the last backup.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final, NamedTuple

from quorumlog._base.ports import Bucket
from quorumlog._base.runtime.tasks import for_each
from quorumlog.backups.cluster.calls import ClusterCalls, Read
from quorumlog.backups.cluster.catalogs import catalog_at_node
from quorumlog.backups.cluster.stored.archive import Archive
from quorumlog.backups.cluster.stored.manifest import (
    Boundary,
    ObjectCopy,
    ObjectList,
    Offsets,
    Stored,
    Uploaded,
    encode_list,
    holes_in,
)
from quorumlog.backups.cluster.stored.objects import has_active_key
from quorumlog.backups.cluster.stored.pieces import piece_of
from quorumlog.errors import ConfigError, StorageError
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.protocol._pb import backup_pb2 as pb
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.objects import (
    Block,
    Extent,
    decode_extents,
    encode_blocks,
    encode_extents,
)
from quorumlog.types import RaftGroupId

LIST_OBJECTS: Final = 512
"""The most objects in one list. An unchanged list is used again, so a backup that continues another
usually writes only the first and the last list of a partition."""

_OBJECTS_AT_ONCE: Final = 4

OpenBucket = Callable[[str], Bucket]
"""Opens the location that a node names. Raises ConfigError."""


@dataclass(slots=True)
class Copying:
    """The connections, keys and limits that all partitions of one backup share.

    Attributes:
        new_name: returns an unused name for an object of a Raft group.
        store: writes a list of copies as a part of the backup.
        open_bucket: opens the nodes' bucket. None: objects are not copied inside the store.
        copied_bytes: the size of the objects that this backup has copied.
        slots: limits the objects that are copied at a time, because each may be in memory.
    """

    calls: ClusterCalls
    archive: Archive
    keys: KeyRing | None
    new_name: Callable[[RaftGroupId], str]
    store: Callable[[RaftGroupId, bytes, Boundary], Awaitable[Stored]]
    open_bucket: OpenBucket | None
    copied_bytes: int = 0
    slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_OBJECTS_AT_ONCE))


class _Original(NamedTuple):
    """An object in the nodes' bucket: the catalog that lists it, and its number and
    extent there."""

    catalog: Catalog
    number: int
    extent: Extent


class ObjectCopies:
    """The copies of the objects of one partition, during one backup.

    Attributes:
        saved: the result of the last :meth:`save`. None: the bucket has no records.
        failure: why the last object or page that no node can read is not copied.
    """

    def __init__(self, copying: Copying, group: RaftGroupId, last: Uploaded | None) -> None:
        """``last`` is what the last complete backup has, whether this one continues it or not."""
        self.saved: Uploaded | None = None
        self.failure = ""
        self._copying = copying
        self._group = group
        self._last = last
        self._start_offset: int | None = None
        """The records before it are deleted. None: the partition has no catalog."""
        self._generation = 0
        self._copies: dict[int, ObjectCopy] = {}
        """By the index at which they end. An object may have only commands, and so no offset."""
        self._unreadable: set[tuple[int, int]] = set()
        """The number and the checksum of each original that no node could read."""
        self._lost_commands: list[Offsets] = []
        """The places of the objects with only commands that have no copy."""
        self._updated_for: int | None = None
        """The ``end_offset`` of the last update. A pass with the same one has nothing to copy."""
        self._has_other_key = False
        """An original has another key than the backup, so the store cannot copy it."""
        self._saving = asyncio.Lock()

    def continue_from(self, previous: Uploaded, is_damaged: Callable[[Stored], bool]) -> None:
        """Use the intact copies of an earlier backup, whose lists have been read."""
        self.saved = previous
        self._start_offset, self._generation = previous.start_offset, previous.generation
        self._lost_commands = [each for each in previous.lacking if each.is_empty]
        intact = (each for each in previous.copies if not is_damaged(each.stored))
        self._copies = {each.stored.end.next_index: each for each in intact}

    def lacking(self, end_offset: int) -> list[Offsets]:
        """The records before ``end_offset`` that are neither deleted nor copied."""
        if self._start_offset is None:
            return []
        copied = sorted(each.offsets for each in self._copies.values())
        commands = (
            place for place in self._lost_commands if self._start_offset < place.end <= end_offset
        )
        return sorted([*holes_in(Offsets(self._start_offset, end_offset), copied), *commands])

    async def update(self, read: Read, end_offset: int) -> None:
        """Copy the objects that precede a copy of the log which begins at ``end_offset``. Those
        that no node can read stay :meth:`lacking`. ``read`` asks a node for the partition's state,
        which has the catalog.

        Raises:
            Unavailable: the nodes or a bucket were away for too long.
            NotFound: the topic was deleted or purged.
        """
        # A log that begins at offset 0 has no objects before it.
        if end_offset in (0, self._updated_for):
            return
        catalog = await catalog_at_node(read)
        while catalog is not None:
            self.failure = ""
            self._lost_commands = []
            self._forget_before(catalog.start_offset)
            if not self._copies:
                self._generation = catalog.generation.number
            await self._copy_pages(catalog, end_offset)
            if not self.failure:
                self._generation = catalog.generation.number
                break
            # Retention may have removed what is missing, or an erasure may have rewritten it.
            newer = await catalog_at_node(read) or catalog
            self._forget_before(newer.start_offset)
            if newer.generation == catalog.generation:
                # Nothing was rewritten, so what is still missing is really lost.
                await self._copy_from_last_backup(catalog, end_offset)
                break
            catalog = newer
        self._updated_for = end_offset

    async def save(self, end_offset: int) -> None:
        """Write the lists that have changed, and set ``saved``."""
        async with self._saving:
            if self._start_offset is None or self._start_offset >= end_offset:
                self.saved = None
                return
            # These are read before the first write, because an update may run meanwhile.
            start_offset = self._start_offset
            generation = self._generation
            lacking = tuple(self.lacking(end_offset))
            lists = []
            written = {each.copies: each for each in self.saved.lists} if self.saved else {}
            for copies in _in_lists(self._copies[end] for end in sorted(self._copies)):
                lists.append(written.get(copies) or await self._write_list(copies))
            self.saved = Uploaded(start_offset, generation, tuple(lists), lacking)

    async def _write_list(self, copies: tuple[ObjectCopy, ...]) -> ObjectList:
        stored = await self._copying.store(self._group, encode_list(copies), copies[-1].stored.end)
        return ObjectList(stored, sum(each.stored.size_bytes for each in copies), copies)

    def _forget_before(self, offset: int) -> None:
        """Drop the copies whose records are all deleted."""
        self._start_offset = offset
        self._copies = {
            end: copy for end, copy in self._copies.items() if copy.offsets.end > offset
        }

    # -- which objects -------------------------------------------------------------------------

    async def _copy_pages(self, catalog: Catalog, end_offset: int) -> None:
        """Copy the wanted objects, page by page from the newest. It stops when all earlier objects
        have a current copy. So a backup usually needs only the page that is in the catalog itself.
        """
        is_rewritten = catalog.generation.number != self._generation
        copied_numbers = {each.original_number for each in self._copies.values()}
        for page in reversed(catalog.pages):
            try:
                originals = await self._list(catalog, page)
            except StorageError as error:
                self.failure = str(error)
                continue
            wanted = [each for each in originals if self._is_wanted(each, end_offset)]
            await for_each(wanted, self._update_object, _OBJECTS_AT_ONCE)
            earlier = range(catalog.first_number, page * catalog.page_objects)
            if not is_rewritten and copied_numbers.issuperset(earlier):
                return

    def _is_wanted(self, original: _Original, end_offset: int) -> bool:
        """Whether the object has batches that are neither deleted nor in the copy of the log."""
        extent = original.extent
        if extent.next_offset <= original.catalog.start_offset:
            return False
        # The object that begins at `end_offset` may have commands from before the log's start.
        # A later one has a copy if another leader's log began later, and that must be current too.
        return extent.base_offset <= end_offset or extent.next_index in self._copies

    async def _list(self, catalog: Catalog, page: int) -> list[_Original]:
        """Return the objects of one page. A node reads the page if it is in the bucket."""
        first_number = max(page * catalog.page_objects, catalog.first_number)
        if page == catalog.recent_page:
            extents = catalog.recent[first_number - page * catalog.page_objects :]
        else:
            request = pb.ListObjectsRequest(group=self._group, catalog=catalog.encode(), page=page)
            extents = decode_extents((await self._copying.calls.list_objects(request)).extents)
        return [
            _Original(catalog, number, extent)
            for number, extent in enumerate(extents, first_number)
        ]

    async def _update_object(self, original: _Original) -> None:
        """Copy one object unless its copy is current, or note that it cannot be read."""
        end = original.extent.next_index
        known = self._copies.get(end)
        if known is not None and known.original_crc == original.extent.crc:
            return
        # The earlier content may have records that were erased since.
        self._copies.pop(end, None)
        async with self._copying.slots:
            copy = await self._copy(original)
        if copy is None:
            self._unreadable.add((original.number, original.extent.crc))
            offsets = Offsets(original.extent.base_offset, original.extent.next_offset)
            if offsets.is_empty:
                self._lost_commands.append(offsets)
        else:
            self._add(copy)

    def _add(self, copy: ObjectCopy) -> None:
        self._copies[copy.stored.end.next_index] = copy
        self._copying.copied_bytes += copy.stored.size_bytes

    async def _copy_from_last_backup(self, catalog: Catalog, end_offset: int) -> None:
        """Copy the lacking objects that the last backup has, unless an erasure has rewritten them.
        Otherwise their only copies would be dropped with that backup."""
        last, copying = self._last, self._copying
        if last is None:
            return
        holes = [each for each in self.lacking(end_offset) if each not in last.lacking]

        def fills_a_hole(copy: ObjectCopy) -> bool:
            is_same = (copy.original_number, copy.original_crc) in self._unreadable
            # Of the objects in a lost page, only the generation is known.
            is_same = is_same or last.generation == catalog.generation.number
            is_lacking = copy.offsets in holes or any(map(copy.offsets.overlaps, holes))
            return is_same and is_lacking and copy.stored.end.next_index not in self._copies

        async def copy_again(copy: ObjectCopy) -> None:
            # It may be damaged too, or have a key that this backup was not given.
            with suppress(StorageError):
                async with copying.slots:
                    blocks = await piece_of(copy, copying.archive, copying.keys).blocks()
                    self._add(await self._write(blocks, copy.original_number, copy.original_crc))
                if copy.offsets in self._lost_commands:
                    self._lost_commands.remove(copy.offsets)

        for listed in last.lists if holes else ():
            with suppress(StorageError):
                copies = await copying.archive.copies_in(listed)
                await for_each(filter(fills_a_hole, copies), copy_again, _OBJECTS_AT_ONCE)

    # -- one object ----------------------------------------------------------------------------

    async def _copy(self, original: _Original) -> ObjectCopy | None:
        """Copy one object: inside the store if possible, and otherwise through this process. Return
        None if no node can read it.
        """
        number, crc = original.number, original.extent.crc
        if self._copying.open_bucket is not None and not self._has_other_key:
            # A copy inside the store checks nothing, so a node reads the object first.
            checked = await self._read(original, check=True)
            if checked is None:
                return None
            name = self._copying.new_name(self._group)
            if await self._copy_in_store(original, checked, name):
                return _copy_of(name, checked.crc, original.extent, number, crc)
        blocks = await self._read_blocks(original)
        return None if blocks is None else await self._write(blocks, number, crc)

    async def _write(
        self, blocks: Sequence[Block], original_number: int, original_crc: int
    ) -> ObjectCopy:
        name = self._copying.new_name(self._group)
        data, extent = encode_blocks(blocks, self._copying.keys)
        stored = await self._copying.archive.put(name, data, Boundary())
        return _copy_of(name, stored.crc, extent, original_number, original_crc)

    async def _copy_in_store(
        self, original: _Original, checked: pb.ReadObjectResponse, name: str
    ) -> bool:
        """Let the store copy an object to ``name``, and return whether it did. After one refusal
        this is not tried again, because the check before each attempt costs the node a download.
        """
        copying = self._copying
        if not has_active_key(checked.head, copying.keys):
            self._has_other_key = True
            return False
        if copying.open_bucket is None:
            return False
        source_name = original.catalog.object_name(original.number, original.extent)
        try:
            source = copying.open_bucket(checked.object_storage)
        except ConfigError:
            is_copied = False
        else:
            is_copied = await copying.archive.copy_from(source, source_name, name)
        if not is_copied:
            copying.open_bucket = None
        return is_copied

    async def _read_blocks(self, original: _Original) -> list[Block] | None:
        blocks: list[Block] = []
        while True:
            response = await self._read(original, block=len(blocks))
            if response is None:
                return None
            blocks += map(Block, decode_extents(response.extents), response.blocks)
            if response.is_last:
                return blocks

    async def _read(
        self, original: _Original, *, block: int = 0, check: bool = False
    ) -> pb.ReadObjectResponse | None:
        """Let a node return the decrypted blocks from number ``block`` on, or with ``check`` only
        verify the object. Return None, and set ``failure``, if no node can.
        """
        request = pb.ReadObjectRequest(
            group=self._group,
            catalog=original.catalog.encode(),
            number=original.number,
            extent=encode_extents([original.extent]),
            block=block,
            check=check,
        )
        try:
            return await self._copying.calls.read_object(request)
        except StorageError as error:
            self.failure = str(error)
            return None


def _copy_of(
    name: str, crc: int, extent: Extent, original_number: int, original_crc: int
) -> ObjectCopy:
    """``name``, ``crc`` and ``extent`` are those of the copy."""
    end = Boundary.after_object(extent)
    return ObjectCopy(
        Stored(name, extent.size_bytes, crc, end),
        base_offset=extent.base_offset,
        head_bytes=extent.head_bytes,
        head_crc=extent.crc,
        original_number=original_number,
        original_crc=original_crc,
    )


def _in_lists(copies: Iterable[ObjectCopy]) -> Sequence[tuple[ObjectCopy, ...]]:
    """Divide ``copies`` into lists by the numbers of their originals. So a deletion at the start,
    or an upload at the end, does not change the other lists.
    """
    runs = groupby(copies, lambda each: each.original_number // LIST_OBJECTS)
    return [tuple(run) for _, run in runs]
