"""Reads the objects of partitions: by offset, by time and by index, with read-ahead for replays.

A node uses :class:`BucketReader` when a consumer, a key index or an erasure needs records from
before the start of the local log. The caller passes the partition's catalog. A read takes three
steps, and each download goes through one cache:

1. Find the object. The catalog describes the newest objects itself, and the others in pages in
   the bucket, among which the reader makes a binary search.
2. Download the object's head, which describes its blocks.
3. Download the blocks with the wanted batches.

A cluster that was restored from backups of nodes reads objects in the folder of the old cluster.
That cluster may have rewritten one since, to erase records. So if an object in another cluster's
folder is missing, the reader looks for its *successor*: the rewritten object, whose name differs
only in the checksum at its end.

A *replay* is a series of reads of which each begins where the one before has ended. The reader
downloads ahead only for a replay, with several requests at a time. A small object whose blocks are
all wanted takes one request for steps 2 and 3. A fetch waits only for its first object, and
continues with what the cache has of the next ones.
"""

import asyncio
import re
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import Tasks, gather
from quorumlog.errors import OffsetOutOfRange, QuorumlogError, StorageError
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.log.format.batch import Batch, gap_batch, iterate_batches
from quorumlog.server.partition.bucket.cache import Download, DownloadCache, Sizes
from quorumlog.server.partition.bucket.catalog import Catalog, page_prefix
from quorumlog.server.partition.bucket.objects import (
    EXTENT_BYTES,
    Block,
    Extent,
    Head,
    decode_block,
    decode_blocks,
    decode_head,
    head_size,
    records_in,
)
from quorumlog.server.partition.bucket.storage import MAX_DOWNLOADS, ObjectStorage
from quorumlog.types import Index, Offset, Term

Field = Callable[[Extent], int]
"""Returns the number of an extent by which a search goes. It never decreases along a log."""

BY_OFFSET: Final[Field] = attrgetter("next_offset")
_BY_INDEX: Final[Field] = attrgetter("next_index")
_BY_TIME: Final[Field] = attrgetter("last_timestamp_ms")

_GROUP_BLOCKS: Final = 16
"""The blocks of one request that reads ahead."""
_MAX_AHEAD_BLOCKS: Final = 64
"""How far a replay reads ahead: 16 MiB with blocks of the default size."""
_MAX_AHEAD_REQUESTS: Final = MAX_DOWNLOADS * 3 // 4
"""The requests of all replays that read ahead at once. The rest is for reads that are waiting."""
_MAX_LOST_PAGES: Final = 32
"""A search gives up after this many pages that it cannot read."""
_CRC_DIGITS: Final = 8
"""The name of an object ends with its checksum in hexadecimal."""
_MAX_REPLAYS: Final = 10_000
"""Beyond this number of places at which reads have ended, the oldest one is forgotten."""
_MAX_DAMAGED: Final = 10_000
"""Beyond this number of objects with damaged blocks, the first one is forgotten."""
_DECODED_FACTOR: Final = 6
"""An extent takes this many times its stored size in memory."""


class ListedObject(NamedTuple):
    """An object that a catalog lists. ``name`` is that in the bucket."""

    number: int
    name: str
    extent: Extent


class _Object(NamedTuple):
    """An object whose head has been read, so that its blocks can be found.

    Attributes:
        contents: all decrypted blocks if they were downloaded with the head, or else none.
    """

    name: str
    extent: Extent
    head: Head
    contents: Sequence[bytes]

    @property
    def blocks(self) -> Sequence[Extent]:
        return self.head.extents

    def place_of(self, field: Field, value: int) -> int:
        """The number of the first block whose ``field`` is above ``value``."""
        return bisect_right(self.blocks, value, key=field)


class _CachedHead(NamedTuple):
    """What the cache has under the name of an object or a page, with fields as in ``_Object``."""

    head: Head
    contents: Sequence[bytes] = ()


class _Replay:
    """How far a replay has read, and what was requested ahead for it.

    Attributes:
        offset: where its last read has ended.
        window: the number of blocks to read ahead.
        ahead: the end offsets of the blocks after ``offset`` that were requested.
    """

    def __init__(self, catalog: Catalog, offset: int) -> None:
        self.catalog = catalog
        self.offset = offset
        self.window = 0
        self.ahead: deque[int] = deque()
        self.task: asyncio.Task[None] | None = None

    def advance(self, catalog: Catalog, offset: int) -> None:
        self.catalog, self.offset = catalog, offset
        while self.ahead and self.ahead[0] <= offset:
            self.ahead.popleft()

    def requested(self, end_offsets: Sequence[int]) -> None:
        # The replay may have passed these blocks while their page or head was downloaded.
        self.ahead += [each for each in end_offsets if each > self.offset]

    @property
    def wanted_offset(self) -> int | None:
        """Where to read ahead next. None: the window is full, or the catalog ends."""
        offset = self.ahead[-1] if self.ahead else self.offset
        has_more = len(self.ahead) < self.window and offset < self.catalog.recent[-1].next_offset
        return offset if has_more else None


class BucketReader:
    """The reader of all partitions in one bucket, with its cache. Each node has one.

    The offsets of reads have to be before the end of the catalog.

    Reads raise:
        Unavailable: the bucket has failed.
        FileNotFoundError: an object is missing. A newer catalog may have removed it.
        OffsetOutOfRange: no object has the offset.
        StorageError, ConfigError: an object is damaged, or the node lacks its key or the bucket.
    """

    def __init__(self, storage: ObjectStorage, cluster_id: Callable[[], str]) -> None:
        self.storage = storage
        self._cluster_id = cluster_id
        self.cache = DownloadCache(storage.config.cache_bytes)
        self._tasks = Tasks()
        self._replays: dict[tuple[str, int], _Replay] = {}
        """By the folder and the offset at which a read has ended."""
        self._ahead_requests = asyncio.Semaphore(_MAX_AHEAD_REQUESTS)
        self._damaged: dict[str, Extent] = {}
        """By the name of an object: its last block that a read has found damaged."""

    async def close(self) -> None:
        await self._tasks.close()
        await self.cache.close()

    async def fetch(self, catalog: Catalog, offset: int, max_bytes: int) -> tuple[bytes, int]:
        """Return the encoded RECORDS batches from ``offset`` on, and the offset at which the next
        read continues, as ``Log.fetch`` does."""
        later = await self._objects_from(catalog, offset)
        _, name, extent = next(later)
        if offset == extent.base_offset and extent.size_bytes <= max_bytes:
            self._start_whole(name, extent)
        opened = await self._open(name, extent)
        numbers = _within(opened.blocks, opened.place_of(BY_OFFSET, offset), max_bytes)
        blocks = await self._blocks(opened, numbers)
        stop: int = opened.blocks[numbers[-1]].next_offset
        if numbers.stop == len(opened.blocks):
            room_bytes = max_bytes - sum(map(len, blocks))
            for block in self._cached_blocks(later, stop, room_bytes):
                blocks.append(block.batches)
                stop = block.extent.next_offset
        parts, unread_offset = records_in(blocks, offset, max_bytes)
        stop = unread_offset or stop
        self._read_on(catalog, offset, stop, len(blocks))
        return b"".join(parts), stop

    async def candidates(
        self, catalog: Catalog, offset: int, wanted: ReadFilter, max_bytes: int
    ) -> tuple[bytes, int]:
        """As :meth:`fetch`, but it may return no batches and a later offset instead, if ``wanted``
        excludes the event times of the objects or blocks in between.
        """

        def skipped(extents: Sequence[Extent]) -> int:
            """Return the end of the excluded ``extents`` that follow ``offset`` without a hole."""
            end = offset
            for each in extents[bisect_right(extents, offset, key=BY_OFFSET) :]:
                if each.base_offset > end or not wanted.excludes(each.min_ms, each.max_ms):
                    break
                end = each.next_offset
            return end

        if wanted.has_times:
            # Whole objects first, because skipping them needs no download of their heads.
            _, objects = await self.page_with(catalog, BY_OFFSET, offset)
            end = skipped(objects)
            if end == offset:
                opened, _ = await self._at(catalog, offset)
                end = skipped(opened.blocks)
            if end > offset:
                return b"", end
        return await self.fetch(catalog, offset, max_bytes)

    async def offset_for_time(self, catalog: Catalog, timestamp_ms: int) -> int | None:
        """As ``Log.offset_for_time``. None: all records in the bucket are older."""
        opened = await self._find(catalog, _BY_TIME, timestamp_ms - 1)
        if opened is None:
            return None
        first = opened.blocks[opened.place_of(_BY_TIME, timestamp_ms - 1)]
        offset: int = max(first.base_offset, catalog.start_offset)
        while offset < catalog.recent[-1].next_offset:
            data, stop = await self.fetch(catalog, offset, self.storage.config.block_bytes)
            for batch in iterate_batches(data):
                if batch.header.timestamp_ms >= timestamp_ms:
                    return max(batch.header.base_offset, offset)
            offset = stop
        return None

    async def batch_at(self, catalog: Catalog, offset: int) -> Batch:
        """The batch with the record at ``offset``, or a GAP if compaction has removed it."""
        opened, number = await self._at(catalog, offset)
        (block,) = await self._blocks(opened, range(number, number + 1))
        parts, _ = records_in([block], offset, max_bytes=1)
        for batch in iterate_batches(b"".join(parts)):
            if batch.header.base_offset <= offset:
                return batch
        return gap_batch(Index(0), 1, Offset(offset), 1, Term(0), 0)

    async def batches_from(self, catalog: Catalog, index: int) -> Iterator[Batch]:
        """Some batches of all kinds from ``index`` on, without those of deleted objects."""
        opened = await self._find(catalog, _BY_INDEX, index)
        if opened is None:
            return iter(())
        first = opened.place_of(_BY_INDEX, index)
        numbers = range(first, min(first + _GROUP_BLOCKS, len(opened.blocks)))
        return (
            batch
            for block in await self._blocks(opened, numbers)
            for batch in iterate_batches(block)
            if batch.header.next_index > index
        )

    async def located(self, listed: ListedObject) -> ListedObject:
        """The object, or what erasure has put in its place. It reads only the head."""
        opened = await self._open(listed.name, listed.extent)
        return ListedObject(listed.number, opened.name, opened.extent)

    async def batches_of(self, listed: ListedObject) -> list[Batch]:
        """All batches of an object. They do not pass through the cache."""
        opened = await self._open(listed.name, listed.extent)
        size_bytes = opened.blocks[-1].next_byte_position
        stored = await self.storage.get(opened.name, opened.extent.head_bytes, size_bytes)
        blocks = decode_blocks(stored, opened.name, opened.head.cipher, opened.blocks)
        return [batch for block in blocks for batch in iterate_batches(block.batches)]

    async def check_known_damage(self, name: str, extent: Extent, head: Head) -> None:
        """If a read has found a block of this object damaged, read that block again. Raises
        StorageError while it is damaged."""
        block = self._damaged.get(name)
        if block is not None:
            byte_position = extent.head_bytes + block.byte_position
            stored = await self.storage.get(name, byte_position, block.size_bytes)
            decode_block(stored, name, head.cipher, block)
            self._damaged.pop(name, None)

    # -- the catalog ---------------------------------------------------------------------------

    async def objects_of(self, catalog: Catalog) -> AsyncIterator[ListedObject]:
        """All objects that may not be removed yet, in the order of their offsets. It reads only the
        pages of the catalog, and raises at the first one that it cannot read."""
        for page in catalog.pages:
            for each in await self.objects_in(catalog, page):
                yield each
            await defer_if_long(Work.MAINTENANCE)  # thousands of pages may be cached

    async def objects_in(self, catalog: Catalog, page: int) -> list[ListedObject]:
        """The objects of one of ``catalog.pages`` that may not be removed yet."""
        extents = catalog.recent if page == catalog.recent_page else await self._page(catalog, page)
        return listed_objects(catalog, page, extents)

    async def page_with(
        self, catalog: Catalog, field: Field, value: int
    ) -> tuple[int, Sequence[Extent]]:
        """The first object whose ``field`` is above ``value``: its number, and the extents from it
        to the end of its page. They are empty if there is no such object.

        The search begins with the newest page, which is in the catalog and needs no download. With
        two objects in a page, a search by offset for 250 goes like this::

            page            0          1          2          3 (recent)
            next_offset     100 200    300 400    500 600    700
            step            -          2          -          1

        Page 3 begins after 250, so the middle one of the pages 0 to 2 is read. That page begins at
        200, so no earlier one can have the offset. The result is object 2, with the extents that
        end at 300 and 400.

        A page that is missing or damaged is *lost*. It must not make the records of other pages
        unreadable, so its error is raised only if the object may be in it, or if too many are lost.
        """
        page_objects = catalog.page_objects
        # The earliest page seen so far that may have the object, and its extents.
        page, extents = catalog.recent_page, catalog.recent
        # The half-open ranges of pages that are left to search. The latest pages are on top.
        ranges = [(catalog.first_number // page_objects, page)]
        lost: dict[int, Exception] = {}

        def is_found() -> bool:
            """Whether no earlier page can have the object."""
            first = extents[0]
            # Only offsets tell where an object begins. With another field, it is certain only if
            # the page's first object is itself too early.
            return (first.base_offset if field is BY_OFFSET else field(first)) <= value

        # A binary search, which continues on both sides of a page that it cannot read.
        while ranges and not is_found():
            low, high = ranges.pop()
            if low >= high:
                continue
            middle = (low + high) // 2
            try:
                middle_extents = await self._page(catalog, middle)
            except (FileNotFoundError, StorageError) as error:
                if len(lost) == _MAX_LOST_PAGES:
                    raise
                lost[middle] = error
                ranges += (low, middle), (middle + 1, high)
                continue
            if field(middle_extents[-1]) > value:
                page, extents = middle, tuple(middle_extents)
                ranges.append((low, middle))
            else:
                # The object is after this page, so the waiting ranges, all earlier, are dropped.
                ranges = [(middle + 1, high)]
        # The object may be in the lost page, and the reader must not skip its records.
        if page - 1 in lost and not is_found():
            raise lost[page - 1]
        # The oldest page may still describe removed objects, those before `first_number`.
        skipped = max(
            bisect_right(extents, value, key=field), catalog.first_number - page * page_objects
        )
        return page * page_objects + skipped, extents[skipped:]

    async def _page(self, catalog: Catalog, page: int) -> Sequence[Extent]:
        name, size_bytes = catalog.page_name(page), catalog.page_objects * EXTENT_BYTES
        try:
            cached = await self._head(name, size_bytes, None)
        except FileNotFoundError:
            successor = await self.successor_of_page(name)
            if successor is None:
                raise
            cached = await self._head(successor, size_bytes, None)
        return cached.head.extents

    async def _find(self, catalog: Catalog, field: Field, value: int) -> _Object | None:
        """Open the first object whose ``field`` is above ``value``, if there is one."""
        number, extents = await self.page_with(catalog, field, value)
        if not extents:
            return None
        return await self._open(catalog.object_name(number, extents[0]), extents[0])

    async def _open(self, name: str, extent: Extent) -> _Object:
        """Read the head of an object, or of its successor if it is missing."""
        try:
            return _Object(name, extent, *await self._head(name, extent.head_bytes, extent))
        except FileNotFoundError:
            successor = await self.successor_of(name, extent)
            if successor is None:
                raise
        name, extent = successor
        return _Object(name, extent, *await self._head(name, extent.head_bytes, extent))

    async def successor_of_page(self, name: str) -> str | None:
        """The page that erasure has put in the place of a missing one of an earlier cluster."""
        return await self._successor(name, page_prefix(name))

    async def successor_of(self, name: str, extent: Extent) -> tuple[str, Extent] | None:
        """The same for an object: its name, and ``extent`` with the fields of its head."""
        prefix = name[:-_CRC_DIGITS]
        successor = await self._successor(name, prefix)
        if successor is None:
            return None
        crc = int(successor.removeprefix(prefix), 16)
        # Erasure adds few blocks, if any, so the new head is in this part.
        raw = await self.storage.get(successor, 0, 2 * extent.head_bytes)
        return successor, extent._replace(head_bytes=head_size(raw, successor, crc), crc=crc)

    async def _successor(self, name: str, prefix: str) -> str | None:
        """What erasure has put in the place of a missing object or page of an earlier cluster.

        That cluster may have erased records after the backup from which this one was restored.
        In the own folder, the newest catalog is right."""
        if name.startswith(f"{self._cluster_id()}/"):
            return None
        names = await self.storage.names_in(name.rpartition("/")[0])
        pattern = re.compile(re.escape(prefix) + "[0-9a-f]+(-[0-9a-f]+)?")
        return max(filter(pattern.fullmatch, names), default=None)

    async def _at(self, catalog: Catalog, offset: int) -> tuple[_Object, int]:
        """The object and the number of the block with ``offset``."""
        listed = next(await self._objects_from(catalog, offset))
        opened = await self._open(listed.name, listed.extent)
        return opened, opened.place_of(BY_OFFSET, offset)

    async def _objects_from(self, catalog: Catalog, offset: int) -> Iterator[ListedObject]:
        """The object with ``offset``, and the later ones of its page that have offsets."""
        first, extents = await self.page_with(catalog, BY_OFFSET, offset)
        if not extents or extents[0].base_offset > offset:
            # `quorumlog log repair` has dropped these records.
            end = catalog.recent[-1].next_offset
            raise OffsetOutOfRange(offset, extents[0].base_offset if extents else end, end)
        return (
            ListedObject(number, catalog.object_name(number, extent), extent)
            for number, extent in enumerate(extents, start=first)
            if extent.base_offset < extent.next_offset
        )

    # -- downloads -----------------------------------------------------------------------------

    async def _head(self, name: str, size_bytes: int, extent: Extent | None) -> _CachedHead:
        """Return a head from the cache or the bucket. Without ``extent``, ``name`` is a page, which
        consists of only a head.
        """

        async def load() -> list[_CachedHead]:
            with self._counting():
                raw = await self.storage.get(name, 0, size_bytes if extent else None)
                crc = extent.crc if extent else None
                return [_CachedHead(decode_head(raw, name, self.storage.config.keys, crc))]

        cached: _CachedHead = await self.cache.get(name, size_bytes * _DECODED_FACTOR, load)
        return cached

    async def _blocks(self, opened: _Object, numbers: range) -> list[bytes]:
        """Return the decrypted blocks with these numbers, from the cache or the bucket."""
        if opened.contents:
            return [opened.contents[number] for number in numbers]
        self._start(opened, numbers)
        return [
            await self.cache.get(
                (opened.name, number),
                opened.blocks[number].size_bytes,
                partial(self._download, opened, [number]),
            )
            for number in numbers
        ]

    def _cached_blocks(
        self, objects: Iterator[ListedObject], offset: int, max_bytes: int
    ) -> Iterator[Block]:
        """The blocks of ``objects`` that continue at ``offset``, as far as the cache has them and
        they fit into ``max_bytes``."""
        for _, name, extent in objects:
            cached: _CachedHead | None = self.cache.peek(name)
            if cached is None or extent.base_offset != offset:
                return
            for number, block in enumerate(cached.head.extents):
                key = (name, number)
                batches = cached.contents[number] if cached.contents else self.cache.peek(key)
                if batches is None or len(batches) > max_bytes:
                    return
                self.cache.mark_read(name)
                self.cache.mark_read(key)
                max_bytes -= len(batches)
                yield Block(block, batches)
            offset = extent.next_offset

    def _start(self, opened: _Object, numbers: range) -> list[Download]:
        """Download the blocks that the cache lacks, with one request for each run of them."""
        downloads = []
        for is_known, run in groupby(numbers, lambda each: (opened.name, each) in self.cache):
            if not is_known:
                missing = list(run)
                sizes: Sizes = {(opened.name, n): opened.blocks[n].size_bytes for n in missing}
                downloads.append(self.cache.start(sizes, partial(self._download, opened, missing)))
        return downloads

    def _start_whole(self, name: str, extent: Extent) -> list[Download]:
        """Download an object with its head and its blocks, unless the cache has the head."""
        if name in self.cache:
            return []
        size_bytes = extent.size_bytes + extent.head_bytes * _DECODED_FACTOR
        return [self.cache.start({name: size_bytes}, partial(self._download_whole, name, extent))]

    async def _download_whole(self, name: str, extent: Extent) -> list[_CachedHead]:
        with self._counting():
            raw = await self.storage.get(name, 0, extent.size_bytes)
            head = decode_head(raw[: extent.head_bytes], name, self.storage.config.keys, extent.crc)
        try:
            blocks = decode_blocks(raw[extent.head_bytes :], name, head.cipher, head.extents)
        except StorageError:
            blocks = []  # the other blocks stay readable, and a read of this one reports it
        return [_CachedHead(head, [each.batches for each in blocks])]

    async def _download(self, opened: _Object, numbers: Sequence[int]) -> list[bytes]:
        """Download consecutive blocks with one request, and check and decrypt them."""
        blocks = [opened.blocks[each] for each in numbers]
        first = blocks[0].byte_position
        size_bytes = blocks[-1].next_byte_position - first
        with self._counting():
            try:
                raw = await self.storage.get(
                    opened.name, opened.extent.head_bytes + first, size_bytes
                )
            except FileNotFoundError:
                self.cache.forget(opened.name)  # so that the next read looks for a successor
                raise
            return [
                self._decode(
                    opened, each, raw[each.byte_position - first : each.next_byte_position - first]
                )
                for each in blocks
            ]

    def _decode(self, opened: _Object, block: Extent, stored: bytes) -> bytes:
        """Decode one block. Damage is remembered for :meth:`check_known_damage`, because the check
        of objects would not find it by itself: it reads only their heads.
        """
        try:
            return decode_block(stored, opened.name, opened.head.cipher, block)
        except StorageError:
            self._damaged[opened.name] = block
            if len(self._damaged) > _MAX_DAMAGED:
                del self._damaged[next(iter(self._damaged))]
            raise

    @contextmanager
    def _counting(self) -> Iterator[None]:
        """Count an unreadable object as a failure of object storage, and raise the error."""
        try:
            yield
        except StorageError as error:
            self.storage.failed(error)
            raise

    # -- reading ahead -------------------------------------------------------------------------

    def _read_on(self, catalog: Catalog, offset: int, stop: int, blocks: int) -> None:
        """Read ahead for a reader that has continued where a read has ended. The distance grows
        with what it has read, so a reader of one page costs no more than that."""
        folder = catalog.folders[-1].name
        replay = self._replays.pop((folder, offset), None)
        if replay is None:
            replay = _Replay(catalog, stop)
        else:
            replay.advance(catalog, stop)
            replay.window = min(replay.window + blocks, _MAX_AHEAD_BLOCKS)
            if replay.task is None or replay.task.done():
                replay.task = self._tasks.start(self._read_ahead(replay), "read ahead")
        self._replays[folder, stop] = replay
        if len(self._replays) > _MAX_REPLAYS:
            del self._replays[next(iter(self._replays))]

    async def _read_ahead(self, replay: _Replay) -> None:
        """Start downloads until the window of ``replay`` is full, or the cache has no more room.
        It waits for one request at a time, so replays take turns."""
        # The read itself reports errors.
        with suppress(QuorumlogError, FileNotFoundError):
            while replay.wanted_offset is not None:
                await self._ahead_requests.acquire()
                downloads: list[Download] | None = None
                try:
                    downloads = await self._request_next(replay)
                finally:
                    ended = gather(*downloads or (), return_exceptions=True)
                    ended.add_done_callback(lambda _: self._ahead_requests.release())
                if downloads is None:
                    return

    async def _request_next(self, replay: _Replay) -> list[Download] | None:
        """Request the next small object or the next blocks of a large one, unless the cache has
        them. None: nothing more is wanted, or the cache has no room."""
        offset = replay.wanted_offset
        if offset is None:
            return None
        _, name, extent = next(await self._objects_from(replay.catalog, offset))
        block_bytes = self.storage.config.block_bytes
        if extent.size_bytes <= _GROUP_BLOCKS * block_bytes and self.cache.peek(name) is None:
            if not self.cache.has_room_ahead(extent.size_bytes):
                return None
            replay.requested([extent.next_offset] * (1 + extent.size_bytes // block_bytes))
            return self._start_whole(name, extent)
        opened = await self._open(name, extent)
        first = opened.place_of(BY_OFFSET, offset)
        # Up to a multiple of the request's size, so that the next call makes a full request.
        end = min((first // _GROUP_BLOCKS + 1) * _GROUP_BLOCKS, len(opened.blocks))
        blocks = opened.blocks[first:end]
        if not self.cache.has_room_ahead(sum(each.size_bytes for each in blocks)):
            return None
        replay.requested([each.next_offset for each in blocks])
        return [] if opened.contents else self._start(opened, range(first, end))


def listed_objects(catalog: Catalog, page: int, extents: Sequence[Extent]) -> list[ListedObject]:
    """Of the ``extents`` of a page, the objects that may not be removed yet."""
    return [
        ListedObject(number, catalog.object_name(number, extent), extent)
        for number, extent in enumerate(extents, start=page * catalog.page_objects)
        if number >= catalog.first_number
    ]


def _within(blocks: Sequence[Extent], first: int, max_bytes: int) -> range:
    """The blocks from ``first`` on that have at most ``max_bytes``, and at least that one."""
    limit = blocks[first].byte_position + max_bytes
    return range(
        first, max(first + 1, bisect_right(blocks, limit, key=attrgetter("next_byte_position")))
    )
