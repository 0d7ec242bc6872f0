"""The objects of one partition, as a part of its replicated state, and their names.

Objects are numbered from 0. The state has the extents of only the newest ones, because every
command that moves the start of the log repeats it. The others are in pages in the bucket.

======  ====  ============  ====================================================================
offset  size  field         meaning (little-endian)
======  ====  ============  ====================================================================
0       48    numbers       the first six fields of :class:`Catalog`
48      2     folder count
50      n     folders       each: its first number (8), the length of its name (2), the name
50+n    68m   recent        :class:`~quorumlog.broker.tiering.objects.Extent`
======  ====  ============  ====================================================================

A catalog that has replaced another one, or from which records were erased, needs feature level 0.4.
It has these fields before the others:

======  ====  ============  ====================================================================
0       8     magic         ``QLG``, 1, and four bytes 0xFF, so that it is no offset
8       16    generation    :class:`Generation`
24      32    erasure       the numbers of :class:`Erasure`
56      2     folder count
58      n     folders       ``Erasure.former_folders``. Each: the length of its name (2), the name
======  ====  ============  ====================================================================
"""

import re
import struct
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from quorumlog.broker.tiering.objects import Extent, decode_extents, encode_extents
from quorumlog.errors import ProtocolError
from quorumlog.log.filtering.matching import NO_TIMES
from quorumlog.types import Buffer, Index, Offset

_NUMBERS: Final = struct.Struct("<6QH")
_FOLDER: Final = struct.Struct("<QH")
_WITH_GENERATION: Final = b"QLG\x01\xff\xff\xff\xff"
_GENERATION_AND_ERASURE: Final = struct.Struct("<6QH")
_NAME_LENGTH: Final = struct.Struct("<H")
_PAGE: Final = "catalog"


class Generation(NamedTuple):
    """Tells a catalog from those that it has replaced.

    Attributes:
        number: a catalog replaces all catalogs with a lower number.
        attempt: differs between all attempts to write this generation into the same folder. So a
            late request of a failed attempt cannot overwrite a page of the committed one.
    """

    number: int = 0
    attempt: int = 0

    def following(self, attempt: int) -> "Generation":
        return Generation(self.number + 1, attempt)


class Erasure(NamedTuple):
    """How far cleanup ``scavenge`` has come in the bucket (decision 0073).

    Attributes:
        step: counts the changes of this value, so that the later of two is known.
        next_offset, next_index: no listed object has a record that a tombstone or a truncation
            before this place in the log has deleted.
        complete_to: the same holds before this offset for all objects in the partition's folder,
            also for those that the catalog does not list.
        former_folders: folders of earlier clusters that may still have erased records. The catalog
            lists none of their objects.
    """

    step: int = 0
    next_offset: Offset = Offset(0)
    next_index: Index = Index(0)
    complete_to: Offset = Offset(0)
    former_folders: tuple[str, ...] = ()


FIRST_GENERATION: Final = Generation()
NOT_ERASED: Final = Erasure()


class Catalog(NamedTuple):
    """The objects have the records from ``start_offset`` up to the start of the local log.

    Attributes:
        start_offset: the records before it are deleted.
        first_number: the objects before it have only deleted records, and may be removed.
        first_position: the size of these objects.
        removed_number: the objects before it are removed.
        page_objects: the number of objects in a page.
        folders: the first number in each folder. A restored cluster continues in another one.
        recent: the objects that are in no page yet: at least one, at most ``page_objects``.
    """

    start_offset: Offset
    first_number: int
    first_position: int
    removed_number: int
    next_number: int
    page_objects: int
    folders: tuple[tuple[int, str], ...]
    recent: tuple[Extent, ...]
    generation: Generation = FIRST_GENERATION
    erasure: Erasure = NOT_ERASED

    @staticmethod
    def before_first(start_offset: Offset, page_objects: int) -> "Catalog":
        """A catalog that is only valid after :meth:`with_object`."""
        return Catalog(start_offset, 0, 0, 0, 0, page_objects, (), ())

    @property
    def has_records(self) -> bool:
        return self.start_offset < self.recent[-1].next_offset

    @property
    def size_bytes(self) -> int:
        """Of the objects that may not be removed yet."""
        return self.recent[-1].next_position - self.first_position

    @property
    def recent_page(self) -> int:
        """The number of the page that ``recent`` will become."""
        return (self.next_number - len(self.recent)) // self.page_objects

    @property
    def pages(self) -> range:
        """The pages with objects that may not be removed yet. ``recent_page`` is not stored."""
        return range(self.first_number // self.page_objects, self.recent_page + 1)

    def with_object(self, folder: str, extent: Extent) -> "Catalog":
        """If ``recent`` is full, its page has to be stored before the result is committed."""
        folders, recent = self.folders, self.recent
        if not folders or folders[-1][1] != folder:
            folders = (*folders, (self.next_number, folder))
        position = recent[-1].next_position if recent else self.first_position
        extent = extent._replace(position=position)
        recent = (extent,) if len(recent) == self.page_objects else (*recent, extent)
        return self._replace(next_number=self.next_number + 1, folders=folders, recent=recent)

    def merged(self, other: "Catalog | None") -> "Catalog":
        """The later value of each field. So a command cannot undo one that was proposed before it
        and not applied yet. Of an earlier generation, only the start and the erasure count."""
        if other is None:
            return self
        newer = max(self, other, key=lambda each: (each.generation, each.next_number))
        if self.generation == other.generation:
            newer = newer._replace(
                first_number=max(self.first_number, other.first_number),
                first_position=max(self.first_position, other.first_position),
                removed_number=max(self.removed_number, other.removed_number),
            )
        return newer._replace(
            start_offset=max(self.start_offset, other.start_offset),
            erasure=max(self.erasure, other.erasure),
        )

    def replaced(
        self, folder: str, extents: Sequence[Extent], attempt: int, first_number: int = 0
    ) -> "Replacement":
        """The next generation, which lists only ``extents``. It needs feature level 0.4.

        Args:
            folder: has all objects and pages of the result.
            extents: at least one, in the order of their offsets. Their positions are ignored.
            attempt: as in :class:`Generation`.
            first_number: the number of the first of these objects.
        """
        size = self.page_objects
        removed_count = first_number % size
        catalog = Catalog(
            start_offset=self.start_offset,
            first_number=first_number,
            first_position=self.first_position,
            removed_number=min(self.removed_number, first_number),
            next_number=first_number - removed_count,
            page_objects=size,
            folders=((0, folder),),
            recent=(),
            generation=self.generation.following(attempt),
            erasure=self.erasure,
        )
        # An object is found by its place in its page, so removed objects keep an empty extent.
        first_offset = extents[0].base_offset
        removed = Extent(first_offset, first_offset, Index(0), 0, *NO_TIMES, 0, 0, 0, 0)
        pages: dict[str, Sequence[Extent]] = {}
        for extent in [removed] * removed_count + list(extents):
            if len(catalog.recent) == size:
                pages[catalog.page_name(catalog.recent_page)] = catalog.recent
            catalog = catalog.with_object(folder, extent)
        return Replacement(catalog, pages)

    def starting_at(self, offset: int) -> "Catalog":
        return self._replace(start_offset=Offset(max(offset, self.start_offset)))

    def outline(self, oldest: Sequence[Extent]) -> list[Extent]:
        """Extents for all records: ``oldest``, which are the first objects or none, ``recent``, and
        one for all objects between them. It counts as no older than the object after it."""
        recent = self.recent[0]
        known = [each for each in oldest if each.position < recent.position]
        offset = known[-1].next_offset if known else self.start_offset
        position = known[-1].next_position if known else self.first_position
        if position < recent.position:
            between = recent._replace(base_offset=offset, next_offset=recent.base_offset)
            known.append(between._replace(size_bytes=recent.position - position))
        return [*known, *self.recent]

    # -- names ---------------------------------------------------------------------------------

    def folder_of(self, number: int) -> str:
        return next(name for first, name in reversed(self.folders) if first <= number)

    def object_name(self, number: int, extent: Extent) -> str:
        """The checksum keeps a late upload of a deposed leader from replacing another object."""
        folder = page_folder(self.folder_of(number), number // self.page_objects)
        return f"{folder}/{number:010d}-{extent.base_offset}-{extent.next_offset}-{extent.crc:08x}"

    def page_name(self, page: int) -> str:
        """A page lists committed objects, so all leaders write the same one. It is written with the
        first object after it."""
        folder = page_folder(self.folder_of((page + 1) * self.page_objects), page)
        if self.generation == FIRST_GENERATION:
            return f"{folder}/{_PAGE}"
        return f"{folder}/{_PAGE}-{self.generation.number:010d}-{self.generation.attempt:x}"

    def is_removable(self, name: str, page: int) -> bool:
        """Whether an object in the folder of ``page`` concerns only deleted records. That includes
        uploads that were never committed."""
        number = name.rpartition("/")[2].partition("-")[0]
        if number == _PAGE:
            return (page + 1) * self.page_objects <= self.first_number
        return number.isascii() and number.isdigit() and int(number) < self.first_number

    # -- bytes ---------------------------------------------------------------------------------

    def encode(self) -> bytes:
        """In the oldest format that can hold it, so that release 0.3 can read it."""
        parts = []
        if self.generation != FIRST_GENERATION or self.erasure != NOT_ERASED:
            parts.append(_encode_prefix(self.generation, self.erasure))
        parts.append(_NUMBERS.pack(*self[:6], len(self.folders)))
        for first, name in self.folders:
            parts += _FOLDER.pack(first, len(name.encode())), name.encode()
        return b"".join((*parts, encode_extents(self.recent)))

    @staticmethod
    def decode(encoded: Buffer) -> "Catalog":
        """Raises ProtocolError."""
        try:
            generation, erasure, encoded = _split_prefix(encoded)
            *numbers, count = _NUMBERS.unpack_from(encoded)
            at, folders = _NUMBERS.size, []
            for _ in range(count):
                first, length = _FOLDER.unpack_from(encoded, at)
                at += _FOLDER.size + length
                folders.append((first, str(encoded[at - length : at], "utf-8")))
            recent = decode_extents(encoded[at:])
            catalog = Catalog._make((*numbers, tuple(folders), recent, generation, erasure))
        except (struct.error, UnicodeDecodeError) as error:
            raise ProtocolError(f"the catalog of a partition is malformed: {error}") from error
        if not _is_valid(catalog, folders):
            raise ProtocolError("the catalog of a partition contradicts itself")
        return catalog


class Replacement(NamedTuple):
    """A new generation. Before it is committed, its objects have to be stored, and each of
    ``pages``, by its name, as ``encode_page`` encodes it."""

    catalog: Catalog
    pages: Mapping[str, Sequence[Extent]]


def partition_folder(cluster_id: str, group: int) -> str:
    return f"{cluster_id}/{group}"


def is_of_a_catalog(name: str) -> bool:
    """Whether ``name``, in the folder of a partition, is that of a page or of an object with
    records. That includes the temporary files of a bucket that is a folder."""
    return re.fullmatch(rf".*/\d{{8,}}/({_PAGE}|\d{{10,}}-)[^/]*", name) is not None


def page_prefix(name: str) -> str:
    """How the names of all later generations of this page begin."""
    return f"{name.rpartition('/')[0]}/{_PAGE}-"


def cluster_of(name: str) -> str:
    """The id of the cluster in whose folder an object is."""
    return name.partition("/")[0]


def page_folder(folder: str, page: int) -> str:
    return f"{folder}/{page:08d}"


def _encode_prefix(generation: Generation, erasure: Erasure) -> bytes:
    numbers = erasure.step, erasure.next_offset, erasure.next_index, erasure.complete_to
    names = [each.encode() for each in erasure.former_folders]
    fields = _GENERATION_AND_ERASURE.pack(*generation, *numbers, len(names))
    return _WITH_GENERATION + fields + b"".join(_NAME_LENGTH.pack(len(it)) + it for it in names)


def _split_prefix(encoded: Buffer) -> tuple[Generation, Erasure, Buffer]:
    """The fields of level 0.4, and the bytes after them. Raises struct.error, UnicodeDecodeError
    and ProtocolError."""
    at = len(_WITH_GENERATION)
    if bytes(encoded[:at]) != _WITH_GENERATION:
        return FIRST_GENERATION, NOT_ERASED, encoded
    number, attempt, *progress, count = _GENERATION_AND_ERASURE.unpack_from(encoded, at)
    at += _GENERATION_AND_ERASURE.size
    folders = []
    for _ in range(count):
        (length,) = _NAME_LENGTH.unpack_from(encoded, at)
        at += _NAME_LENGTH.size + length
        folders.append(str(encoded[at - length : at], "utf-8"))
    generation, erasure = Generation(number, attempt), Erasure._make((*progress, tuple(folders)))
    if generation == FIRST_GENERATION and erasure == NOT_ERASED:
        raise ProtocolError("the catalog of a partition has a newer format than it needs")
    return generation, erasure, encoded[at:]


def _is_valid(catalog: Catalog, folders: Sequence[tuple[int, str]]) -> bool:
    paged = catalog.next_number - len(catalog.recent)
    return (
        0 < len(catalog.recent) <= catalog.page_objects
        and paged >= 0
        and paged % catalog.page_objects == 0
        and catalog.removed_number <= catalog.first_number <= catalog.next_number
        and bool(folders)
        and folders[0][0] == 0
    )
