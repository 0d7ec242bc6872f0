"""Reads the bucket of the cluster whose backup is restored, or whose node is recovered.

The backup of a node lacks the records in object storage. It has only the catalog of each partition.
With ``--object-storage``, a restore of the cluster checks that these objects can still be read, and
the restore of one partition downloads them. Both are blocking functions, so :class:`OldBucket` runs
an event loop of its own for each call.

A ``LeftOut`` is a range of offsets that the result of the restore lacks, with the reason for the
user. ``name`` is that of a partition.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, TypeVar

from quorumlog._base.runtime.system import SystemDisk, ThreadExecutor
from quorumlog._base.runtime.tasks import for_each
from quorumlog._base.runtime.threads import ThreadPool
from quorumlog._shared.net.buckets.locations import open_bucket, resolved_location
from quorumlog.backups.uploads import Uploads
from quorumlog.errors import StorageError, Unavailable
from quorumlog.log.backup.left_out import LeftOut
from quorumlog.log.format.batch import Batch
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.reader import BucketReader, ListedObject
from quorumlog.server.partition.bucket.storage import ObjectStorage, TieringConfig

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

T = TypeVar("T")

_CHECKS_AT_ONCE: Final = 16
_FOLDER_THREADS: Final = 4

_UNREADABLE: Final = (FileNotFoundError, StorageError)
"""An object is missing, damaged or archived, or its key is missing."""


@dataclass(frozen=True, slots=True)
class _Checked:
    """The objects of one partition that can be read, and the records of all others."""

    objects: Sequence[ListedObject]
    left_out: Sequence[LeftOut]


class OldBucket:
    """A reader of the old cluster's bucket. All calls block, and write nothing to the bucket.

    Raises:
        ConfigError: ``location`` is invalid, or needs a library that is not installed.
    """

    def __init__(self, location: str, keys: "KeyRing | None") -> None:
        self.location = resolved_location("object_storage", location)
        self._keys = keys

    def find_unreadable(self, catalogs: Mapping[str, Catalog]) -> list[LeftOut]:
        """The records of these partitions that a node with the same keys could not read.

        If the bucket fails, the records that were not checked yet count as unreadable. A recovery
        must be possible while the bucket is away."""

        async def check_all(reader: BucketReader) -> list[LeftOut]:
            left_out: list[LeftOut] = []
            outage = ""
            for name, catalog in catalogs.items():
                if not outage:
                    try:
                        left_out += (await _check(reader, name, catalog)).left_out
                    except Unavailable as error:
                        outage = f"could not be checked in object storage: {error}"
                if outage:
                    listed = Uploads(catalog).listed(name)
                    left_out += (replace(each, reason=outage) for each in listed)
            return left_out

        return self._run(check_all)

    def download(
        self,
        name: str,
        catalog: Catalog,
        on_batches: Callable[[Sequence[Batch]], None],
        on_left_out: Callable[[Sequence[LeftOut]], None],
    ) -> None:
        """Pass the batches of each object of a partition to ``on_batches``, in their order.

        ``on_left_out`` gets what cannot be read, and may raise. It gets all that a check finds
        before the first download.

        Raises:
            Unavailable: the bucket fails.
        """

        async def download_all(reader: BucketReader) -> None:
            checked = await _check(reader, name, catalog)
            on_left_out(checked.left_out)
            for each in checked.objects:
                try:
                    batches = await reader.batches_of(each)
                except _UNREADABLE as error:
                    start_offset = max(each.extent.base_offset, catalog.start_offset)
                    end_offset = each.extent.next_offset
                    on_left_out([LeftOut(name, start_offset, end_offset, _reason_of(error))])
                else:
                    on_batches(batches)

        self._run(download_all)

    def _run(self, work: Callable[[BucketReader], Awaitable[T]]) -> T:
        """Open the bucket, and run ``work`` with a reader of it in a new event loop."""

        async def with_reader() -> T:
            with closing(ThreadExecutor(_FOLDER_THREADS)) as executor:
                bucket = open_bucket("object_storage", self.location, SystemDisk(), executor)
                config = TieringConfig(bucket, self._keys, location=self.location)
                # As for a restored cluster, no folder is the reader's own.
                reader = BucketReader(ObjectStorage(config), cluster_id=lambda: "")
                try:
                    return await work(reader)
                finally:
                    await reader.close()

        if not _has_running_loop():
            return asyncio.run(with_reader())
        # A program may call the blocking restore from a coroutine, where `asyncio.run` refuses.
        with ThreadPool(1) as thread:
            return thread.submit(asyncio.run, with_reader()).result()


async def _check(reader: BucketReader, name: str, catalog: Catalog) -> _Checked:
    """Read the head and the last block of each object of a partition. Raises Unavailable.

    That shows that the object is the one in the catalog, that it is not truncated, and that the
    keys fit. All offsets between the objects that pass are left out. This covers the objects of a
    lost page too, whose offsets are not known.
    """
    objects: list[ListedObject] = []
    left_out: list[LeftOut] = []
    next_offset: int = catalog.start_offset  # the end of the last readable object
    first_error: Exception | None = None
    """Of the pages and objects after the last readable object."""

    def leave_out_before(end_offset: int) -> None:
        if next_offset < end_offset:
            left_out.append(LeftOut(name, next_offset, end_offset, _reason_of(first_error)))

    for page in catalog.pages:
        try:
            listed = await reader.objects_in(catalog, page)
        except _UNREADABLE as error:
            first_error = first_error or error
            continue
        needed = [each for each in listed if each.extent.next_offset > catalog.start_offset]
        errors = await _errors_of(reader, catalog, needed)
        for each in needed:
            if each.number in errors:
                first_error = first_error or errors[each.number]
                continue
            leave_out_before(each.extent.base_offset)
            objects.append(each)
            next_offset = each.extent.next_offset
            first_error = None
    leave_out_before(catalog.recent[-1].next_offset)
    return _Checked(objects, left_out)


async def _errors_of(
    reader: BucketReader, catalog: Catalog, objects: Sequence[ListedObject]
) -> dict[int, Exception]:
    """Read the last record of each object. Return the errors, by the number of the object."""
    errors: dict[int, Exception] = {}

    async def read_end(listed: ListedObject) -> None:
        extent = listed.extent
        try:
            if extent.base_offset < extent.next_offset:
                await reader.fetch(catalog, extent.next_offset - 1, max_bytes=1)
        except _UNREADABLE as error:
            errors[listed.number] = error

    await for_each(objects, read_end, _CHECKS_AT_ONCE)
    return errors


def _reason_of(error: Exception | None) -> str:
    if error is None:
        return "are in no object of the partition's catalog"
    return f"cannot be read from object storage ({error})"


def _has_running_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
