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
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from quorumlog.broker.tiering.objects import Extent, decode_extents, encode_extents
from quorumlog.errors import ProtocolError
from quorumlog.types import Buffer, Offset

_NUMBERS: Final = struct.Struct("<6QH")
_FOLDER: Final = struct.Struct("<QH")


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
        extent = extent._replace(position=recent[-1].next_position if recent else 0)
        recent = (extent,) if len(recent) == self.page_objects else (*recent, extent)
        return self._replace(next_number=self.next_number + 1, folders=folders, recent=recent)

    def merged(self, other: "Catalog | None") -> "Catalog":
        """The later value of each field. So a command cannot undo one that was proposed before it
        and not applied yet."""
        if other is None:
            return self
        newer = other if other.next_number > self.next_number else self
        return Catalog._make((*map(max, self[:4], other[:4]), *newer[4:]))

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
        return f"{page_folder(self.folder_of((page + 1) * self.page_objects), page)}/catalog"

    def is_removable(self, name: str, page: int) -> bool:
        """Whether an object in the folder of ``page`` concerns only deleted records. That includes
        uploads that were never committed."""
        number = name.rpartition("/")[2].partition("-")[0]
        if number == "catalog":
            return (page + 1) * self.page_objects <= self.first_number
        return number.isascii() and number.isdigit() and int(number) < self.first_number

    # -- bytes ---------------------------------------------------------------------------------

    def encode(self) -> bytes:
        parts = [_NUMBERS.pack(*self[:6], len(self.folders))]
        for first, name in self.folders:
            parts += _FOLDER.pack(first, len(name.encode())), name.encode()
        return b"".join((*parts, encode_extents(self.recent)))

    @staticmethod
    def decode(encoded: Buffer) -> "Catalog":
        """Raises ProtocolError."""
        try:
            *numbers, count = _NUMBERS.unpack_from(encoded)
            at, folders = _NUMBERS.size, []
            for _ in range(count):
                first, length = _FOLDER.unpack_from(encoded, at)
                at += _FOLDER.size + length
                folders.append((first, str(encoded[at - length : at], "utf-8")))
            catalog = Catalog._make((*numbers, tuple(folders), decode_extents(encoded[at:])))
        except (struct.error, UnicodeDecodeError) as error:
            raise ProtocolError(f"the catalog of a partition is malformed: {error}") from error
        if not _is_valid(catalog, folders):
            raise ProtocolError("the catalog of a partition contradicts itself")
        return catalog


def partition_folder(cluster_id: str, group: int) -> str:
    return f"{cluster_id}/{group}"


def page_folder(folder: str, page: int) -> str:
    return f"{folder}/{page:08d}"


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
