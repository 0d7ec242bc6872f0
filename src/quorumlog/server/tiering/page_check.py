"""Checks that the objects of one page of a catalog exist, and finds their folders and keys.

It lists their folder for the sizes, and reads the head of each object, whose checksum is in the
catalog. Of the records, it reads only those that a reader has found damaged.

Each cluster has a *folder* in the bucket, and a restored cluster can also list objects in that of
an earlier one. A *key* here is the name of an encryption key.

A node calls :func:`check_page` one page at a time (``tiering/object_check.py``), in its
background check and for ``quorumlog cluster check-objects``.

A *successor* is an object or a page that an erasure has written in the place of another one. A
restored cluster may find only the successors of what its catalog lists, and these count as present.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog._base.ports import ObjectArchived
from quorumlog._base.runtime.tasks import for_each
from quorumlog.errors import KeyMissing, StorageError, WrongKey
from quorumlog.protocol.names import ARCHIVED
from quorumlog.server.partition.bucket.catalog import Catalog, cluster_of
from quorumlog.server.partition.bucket.objects import Extent, decode_head, key_name_of
from quorumlog.server.partition.bucket.reader import BucketReader, ListedObject, listed_objects

_HEADS_AT_ONCE: Final = 8
"""Half of a node's downloads, so that readers get the others."""


@dataclass(frozen=True, slots=True)
class LostObject:
    """An object, or a page of the catalog, that is missing, damaged or archived. An archived one
    exists, but an operator has to restore it in the store before it can be read.

    Attributes:
        next_offset: the offset after its records. 0: unknown, because this page and the next one
            are lost.
    """

    name: str
    cause: str
    next_offset: int


@dataclass(slots=True)
class PageFindings:
    """The result of the check of one page.

    ``folders`` and ``keys`` count the stored page itself too, and ``objects`` does not.

    Attributes:
        folders: the number of objects in the folder of each cluster.
        keys: the number of objects with each key. The key of those without encryption is empty.
        key_ends: for each key, the offset after the last record that needs it.
        missing_keys: those of ``keys`` that this node lacks, or has with other bytes.
        requests: the number of requests that the check has taken.
    """

    objects: int = 0
    size_bytes: int = 0
    folders: Counter[str] = field(default_factory=Counter)
    keys: Counter[str] = field(default_factory=Counter)
    key_ends: dict[str, int] = field(default_factory=dict)
    missing_keys: set[str] = field(default_factory=set)
    lost: list[LostObject] = field(default_factory=list)
    requests: int = 0


async def check_page(reader: BucketReader, catalog: Catalog, page: int) -> PageFindings:
    """Check one of ``catalog.pages``. Objects whose records are all deleted are left out.

    An object that seems lost may have been removed by a newer catalog, so the caller compares the
    newest catalog before it reports a loss. Raises Unavailable.
    """
    findings = PageFindings()
    storage = reader.storage
    extents: Sequence[Extent] = catalog.recent
    if page != catalog.recent_page:
        extents = await _check_stored_page(reader, catalog, page, findings)
    listed = listed_objects(catalog, page, extents)
    needed = [each for each in listed if each.extent.next_offset > catalog.start_offset]
    sizes: dict[str, int] = {}
    for folder in sorted({each.name.rpartition("/")[0] for each in needed}):
        findings.requests += 1
        sizes |= await storage.sizes_in(folder)
    await for_each(needed, partial(_check_object, reader, sizes, findings), _HEADS_AT_ONCE)
    findings.lost.sort(key=lambda each: each.next_offset)
    return findings


async def _check_stored_page(
    reader: BucketReader, catalog: Catalog, page: int, findings: PageFindings
) -> Sequence[Extent]:
    """Read a page from the bucket, add it to ``findings``, and return its extents. If it cannot be
    read, there are none.
    """
    name = catalog.page_name(page)
    findings.requests += 1
    try:
        head = await _read_page(reader, name)
        extents = decode_head(head, name, reader.storage.config.keys).extents
    except (KeyMissing, WrongKey):
        key = key_name_of(head, name)
        findings.missing_keys.add(key)
        _count(findings, name, key, catalog.recent[0].base_offset)
        return ()
    except (FileNotFoundError, StorageError) as error:
        findings.requests += 1
        # Only the next page tells where the lost one ends, and so whether its records are needed.
        next_offset = await _first_offset_of(reader, catalog, page + 1)
        if next_offset is None or next_offset > catalog.start_offset:
            findings.lost.append(LostObject(name, _cause_of(error), next_offset or 0))
        return ()
    if extents[-1].next_offset > catalog.start_offset:
        _count(findings, name, key_name_of(head, name), extents[-1].next_offset)
    return extents


async def _read_page(reader: BucketReader, name: str) -> bytes:
    """From the bucket, because the reader's cache would hide a loss."""
    try:
        return await reader.storage.get(name)
    except FileNotFoundError:
        successor = await reader.successor_of_page(name)
        if successor is None:
            raise
    return await reader.storage.get(successor)


async def _first_offset_of(reader: BucketReader, catalog: Catalog, page: int) -> int | None:
    """Return the first offset of the objects in ``page``, or None if the page cannot be read."""
    if page == catalog.recent_page:
        return catalog.recent[0].base_offset
    name = catalog.page_name(page)
    try:
        head = decode_head(await _read_page(reader, name), name, reader.storage.config.keys)
        return head.extents[0].base_offset
    except (FileNotFoundError, StorageError):
        return None


async def _check_object(
    reader: BucketReader, sizes: Mapping[str, int], findings: PageFindings, listed: ListedObject
) -> None:
    """Check the size and the head of one object. ``sizes`` is the listing of its folder."""
    name = listed.name
    extent = listed.extent
    storage = reader.storage
    findings.objects += 1
    findings.size_bytes += extent.size_bytes
    size_bytes = sizes.get(name, extent.size_bytes)
    if size_bytes != extent.size_bytes:
        cause = f"damaged: it has {size_bytes:,} bytes instead of {extent.size_bytes:,}"
        findings.lost.append(LostObject(name, cause, extent.next_offset))
        return
    findings.requests += 1
    try:
        if name not in sizes:
            successor = await reader.successor_of(name, extent)
            if successor is None:
                raise FileNotFoundError(name)
            name, extent = successor
        head = await storage.get(name, 0, extent.head_bytes)
        decoded = decode_head(head, name, storage.config.keys, extent.crc)
        await reader.check_known_damage(name, extent, decoded)
    except (KeyMissing, WrongKey):
        findings.missing_keys.add(key_name_of(head, name))
    except (FileNotFoundError, StorageError) as error:
        findings.lost.append(LostObject(name, _cause_of(error), extent.next_offset))
        return
    _count(findings, name, key_name_of(head, name), extent.next_offset)


def _count(findings: PageFindings, name: str, key: str, next_offset: int) -> None:
    findings.folders[cluster_of(name)] += 1
    findings.keys[key] += 1
    findings.key_ends[key] = max(next_offset, findings.key_ends.get(key, 0))


def _cause_of(error: Exception) -> str:
    if isinstance(error, ObjectArchived):
        return ARCHIVED
    return "missing" if isinstance(error, FileNotFoundError) else f"unreadable: {error}"
