"""The *catalog* of a partition: the list of its objects in the bucket, and their names.

The catalog is a part of the partition's replicated state. The leader changes it by a command in the
log, after an upload, a deletion or an erasure. Every replica uses it to find old records.

Objects are numbered from 0, and an *extent* describes one of them. Each command that moves the
start of the log repeats the whole catalog, so it has to stay small. It therefore has the extents of
only the newest objects. The older extents are in *pages*, which are in the bucket too. With four
objects to a page::

    object     0   1   2   3 | 4   5   6   7 | 8   9 |   the local log
    extents    in page 0     | in page 1     | recent|
                       ^           ^                 ^
          removed_number           first_number      next_number

Objects 0 and 1 are removed from the bucket. Objects 2 to 4 have only deleted records, and wait for
their first or second removal. Objects 5 to 9 can be read.

An erasure writes some objects again without their deleted records. The catalog that lists the new
objects is of the next *generation*.

A *byte position* here counts through all objects of the partition, as if they were one file. So the
difference of two is the size of the objects between them.

A catalog is stored like this:

======  ====  ============  ====================================================================
offset  size  field         meaning (little-endian)
======  ====  ============  ====================================================================
0       48    numbers       ``start_offset``, ``first_number``, ``first_byte_position``,
                            ``removed_number``, ``next_number``, ``page_objects``
48      2     folder count
50      n     folders       each: its first number (8), the length of its name (2), the name
50+n    68m   recent        :class:`~quorumlog.server.partition.bucket.objects.Extent`
======  ====  ============  ====================================================================

Only a catalog of a later generation, or one from which records were erased, has these fields before
the others:

======  ====  ============  ====================================================================
0       8     magic         ``QLG``, 1, and four bytes 0xFF, so that it is no offset
8       16    generation    ``number``, ``attempt``
24      32    erasure       ``step``, ``next_offset``, ``next_index``, ``complete_to``
56      2     folder count
58      n     folders       ``Erasure.former_folders``. Each: the length of its name (2), the name
======  ====  ============  ====================================================================
"""

import re
import struct
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from quorumlog.errors import ProtocolError
from quorumlog.server.partition.bucket.objects import Extent, decode_extents, encode_extents
from quorumlog.types import Buffer, Index, Offset

_NUMBERS: Final = struct.Struct("<6QH")
_FOLDER: Final = struct.Struct("<QH")
_WITH_GENERATION: Final = b"QLG\x01\xff\xff\xff\xff"
_GENERATION_AND_ERASURE: Final = struct.Struct("<6QH")
_NAME_LENGTH: Final = struct.Struct("<H")
_PAGE: Final = "catalog"


class Folder(NamedTuple):
    """A folder of the bucket, which has the objects from ``first_number`` up to the next folder."""

    first_number: int
    name: str


class Generation(NamedTuple):
    """The version of a catalog's list of objects. It changes when an erasure replaces objects.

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
    """The progress of cleanup ``scavenge`` in the bucket, which removes the records of deleted and
    truncated streams from the objects (docs/design/backups.md).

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

    def later_of(self, other: "Erasure") -> "Erasure":
        """Return the value with the higher step. The other fields only break a tie."""

        def rank(erasure: Erasure) -> tuple[int, tuple[int, int], int, tuple[str, ...]]:
            place = (erasure.next_offset, erasure.next_index)
            return (erasure.step, place, erasure.complete_to, erasure.former_folders)

        return other if rank(other) > rank(self) else self


FIRST_GENERATION: Final = Generation()
NOT_ERASED: Final = Erasure()


class Catalog(NamedTuple):
    """The list of the objects of one partition. It is immutable: methods return a new one.

    The objects have the records from ``start_offset`` up to the start of the local log.

    Attributes:
        start_offset: the records before it are deleted. It may be inside an object.
        first_number: the objects before it have only deleted records, and may be removed.
        first_byte_position: the size of all objects before ``first_number``.
        removed_number: the objects before it are removed from the bucket, late uploads included.
        next_number: the number that the next uploaded object gets.
        page_objects: the number of objects in a page.
        folders: where the objects are, the oldest first. Each cluster writes to a folder of its
            own, so a cluster that was restored from backups of nodes has several.
        recent: the objects that are in no page yet: at least one, at most ``page_objects``.
    """

    start_offset: Offset
    first_number: int
    first_byte_position: int
    removed_number: int
    next_number: int
    page_objects: int
    folders: tuple[Folder, ...]
    recent: tuple[Extent, ...]
    generation: Generation = FIRST_GENERATION
    erasure: Erasure = NOT_ERASED

    @staticmethod
    def before_first(start_offset: Offset, page_objects: int) -> "Catalog":
        """Return a catalog without objects. It is valid only after :meth:`with_object`."""
        return Catalog(
            start_offset=start_offset,
            first_number=0,
            first_byte_position=0,
            removed_number=0,
            next_number=0,
            page_objects=page_objects,
            folders=(),
            recent=(),
        )

    @property
    def has_records(self) -> bool:
        """Whether an object has a record that is not deleted."""
        return self.start_offset < self.recent[-1].next_offset

    @property
    def size_bytes(self) -> int:
        """The size of the objects from ``first_number`` on."""
        return self.recent[-1].next_byte_position - self.first_byte_position

    @property
    def recent_page(self) -> int:
        """The number of the page that ``recent`` will become."""
        return (self.next_number - len(self.recent)) // self.page_objects

    @property
    def pages(self) -> range:
        """The numbers of the pages with objects from ``first_number`` on. The last one is
        ``recent_page``, which is not in the bucket.
        """
        return range(self.first_number // self.page_objects, self.recent_page + 1)

    def with_object(self, folder: str, extent: Extent) -> "Catalog":
        """Return the catalog with one more object, which is in ``folder``.

        If ``recent`` is full, the new object begins the next page. The caller then has to store
        the old ``recent`` as a page before it commits the result.
        """
        folders = self.folders
        if not folders or folders[-1].name != folder:
            folders = (*folders, Folder(self.next_number, folder))
        if self.recent:
            extent = extent._replace(byte_position=self.recent[-1].next_byte_position)
        else:
            extent = extent._replace(byte_position=self.first_byte_position)
        is_page_full = len(self.recent) == self.page_objects
        recent = (extent,) if is_page_full else (*self.recent, extent)
        return self._replace(next_number=self.next_number + 1, folders=folders, recent=recent)

    def in_folder(self, folder: str) -> "Catalog":
        """Return the catalog as if all its objects were in ``folder``."""
        return self._replace(folders=(Folder(0, folder),))

    def merged(self, other: "Catalog | None") -> "Catalog":
        """Combine two versions of a catalog, so that no change in either of them is undone.

        A leader may propose a command while an earlier one is not applied yet, such as a deletion
        during an upload. The second command then has an outdated catalog. So each field gets the
        later of its two values.
        """
        if other is None:
            return self

        def version_of(catalog: Catalog) -> tuple[int, int, int]:
            return catalog.generation.number, catalog.generation.attempt, catalog.next_number

        newer = max(self, other, key=version_of)
        # Numbers and sizes of objects can be compared only within one generation.
        if self.generation == other.generation:
            newer = newer._replace(
                first_number=max(self.first_number, other.first_number),
                first_byte_position=max(self.first_byte_position, other.first_byte_position),
                removed_number=max(self.removed_number, other.removed_number),
            )
        return newer._replace(
            start_offset=max(self.start_offset, other.start_offset),
            erasure=self.erasure.later_of(other.erasure),
        )

    def replaced(
        self, folder: str, extents: Sequence[Extent], attempt: int, first_number: int = 0
    ) -> "Replacement":
        """The next generation, which lists only ``extents``.

        Args:
            folder: has all objects and pages of the result.
            extents: at least one, in the order of their offsets. Their byte positions are ignored.
            attempt: as in :class:`Generation`.
            first_number: the number of the first of these objects.
        """
        size = self.page_objects
        removed_count = first_number % size
        catalog = Catalog(
            start_offset=self.start_offset,
            first_number=first_number,
            first_byte_position=self.first_byte_position,
            removed_number=min(self.removed_number, first_number),
            next_number=first_number - removed_count,
            page_objects=size,
            folders=(Folder(0, folder),),
            recent=(),
            generation=self.generation.following(attempt),
            erasure=self.erasure,
        )
        # An object is found by its place in its page, so removed objects keep an empty extent.
        first_offset = extents[0].base_offset
        removed = Extent.unstored(first_offset, first_offset, Index(0), last_timestamp_ms=0)
        pages: dict[str, Sequence[Extent]] = {}
        for extent in [removed] * removed_count + list(extents):
            if len(catalog.recent) == size:
                pages[catalog.page_name(catalog.recent_page)] = catalog.recent
            catalog = catalog.with_object(folder, extent)
        return Replacement(catalog, pages)

    def starting_at(self, offset: int) -> "Catalog":
        """Return the catalog in which the records before ``offset`` are deleted."""
        return self._replace(start_offset=Offset(max(offset, self.start_offset)))

    def outline(self, oldest: Sequence[Extent]) -> list[Extent]:
        """Return extents that cover all records, without a request to the bucket.

        They are ``oldest``, then one made-up extent for all objects in between, and ``recent``.
        The made-up extent has the time of the first recent object. So retention never takes the
        records in it for older than they are.

        Args:
            oldest: the first objects, if the caller has loaded their page. It may be empty.
        """
        first_recent = self.recent[0]
        known = [extent for extent in oldest if extent.byte_position < first_recent.byte_position]
        offset = known[-1].next_offset if known else self.start_offset
        byte_position = known[-1].next_byte_position if known else self.first_byte_position
        if byte_position < first_recent.byte_position:
            between = first_recent._replace(
                base_offset=offset,
                next_offset=first_recent.base_offset,
                size_bytes=first_recent.byte_position - byte_position,
            )
            known.append(between)
        return [*known, *self.recent]

    # -- names ---------------------------------------------------------------------------------

    def folder_of(self, number: int) -> str:
        """Return the folder of the object with this number."""
        return next(
            folder.name for folder in reversed(self.folders) if folder.first_number <= number
        )

    def object_name(self, number: int, extent: Extent) -> str:
        """Return ``CLUSTER/GROUP/PAGE/NUMBER-FIRST_OFFSET-NEXT_OFFSET-CHECKSUM``.

        The checksum keeps a late upload of a deposed leader from replacing another object.
        """
        folder = page_folder(self.folder_of(number), number // self.page_objects)
        return f"{folder}/{number:010d}-{extent.base_offset}-{extent.next_offset}-{extent.crc:08x}"

    def page_name(self, page: int) -> str:
        """Return the name of a page. It is written together with the first object after it, and so
        is in the folder of that object's cluster.

        The name needs no checksum: a page lists committed objects, so all leaders write the same.
        """
        folder = page_folder(self.folder_of((page + 1) * self.page_objects), page)
        if self.generation == FIRST_GENERATION:
            return f"{folder}/{_PAGE}"
        return f"{folder}/{_PAGE}-{self.generation.number:010d}-{self.generation.attempt:x}"

    def is_removable(self, name: str, page: int) -> bool:
        """Whether an object in the folder of ``page`` concerns only deleted records. That includes
        uploads that were never committed, and the temporary files of a bucket that is a folder."""
        number = name.rpartition("/")[2].partition("-")[0]
        if number.partition(".")[0] == _PAGE:
            return (page + 1) * self.page_objects <= self.first_number
        return number.isascii() and number.isdigit() and int(number) < self.first_number

    # -- bytes ---------------------------------------------------------------------------------

    def encode(self) -> bytes:
        """Encode the catalog. The prefix is no choice of the writer: every release refuses one that
        has only its defaults."""
        parts = []
        if self.generation != FIRST_GENERATION or self.erasure != NOT_ERASED:
            parts.append(_encode_prefix(self.generation, self.erasure))
        parts.append(
            _NUMBERS.pack(
                self.start_offset,
                self.first_number,
                self.first_byte_position,
                self.removed_number,
                self.next_number,
                self.page_objects,
                len(self.folders),
            )
        )
        for folder in self.folders:
            name = folder.name.encode()
            parts.append(_FOLDER.pack(folder.first_number, len(name)) + name)
        parts.append(encode_extents(self.recent))
        return b"".join(parts)

    @staticmethod
    def decode(encoded: Buffer) -> "Catalog":
        """The inverse of :meth:`encode`. Raises ProtocolError."""
        try:
            generation, erasure, encoded = _split_prefix(encoded)
            (
                start_offset,
                first_number,
                first_byte_position,
                removed_number,
                next_number,
                page_objects,
                folder_count,
            ) = _NUMBERS.unpack_from(encoded)
            at = _NUMBERS.size
            folders = []
            for _ in range(folder_count):
                first_in_folder, length = _FOLDER.unpack_from(encoded, at)
                at += _FOLDER.size
                folders.append(Folder(first_in_folder, str(encoded[at : at + length], "utf-8")))
                at += length
            recent = decode_extents(encoded[at:])
        except (struct.error, UnicodeDecodeError) as error:
            raise ProtocolError(f"the catalog of a partition is malformed: {error}") from error
        catalog = Catalog(
            start_offset=start_offset,
            first_number=first_number,
            first_byte_position=first_byte_position,
            removed_number=removed_number,
            next_number=next_number,
            page_objects=page_objects,
            folders=tuple(folders),
            recent=recent,
            generation=generation,
            erasure=erasure,
        )
        if not _is_valid(catalog):
            raise ProtocolError("the catalog of a partition contradicts itself")
        return catalog


class Replacement(NamedTuple):
    """A catalog of a new generation, with the extents of each of its pages by the page's name.

    The caller has to store the objects and these pages before it commits the catalog.
    """

    catalog: Catalog
    pages: Mapping[str, Sequence[Extent]]


def partition_folder(cluster_id: str, group: int) -> str:
    """Return the folder to which a cluster uploads the partition with this Raft group."""
    return f"{cluster_id}/{group}"


def is_of_a_catalog(name: str) -> bool:
    """Whether ``name``, in the folder of a partition, is that of a page or of an object with
    records. That includes the temporary files of a bucket that is a folder."""
    return re.fullmatch(rf".*/\d{{8,}}/({_PAGE}|\d{{10,}}-)[^/]*", name) is not None


def page_prefix(name: str) -> str:
    """Return the text with which the page ``name`` begins in all later generations."""
    return f"{name.rpartition('/')[0]}/{_PAGE}-"


def cluster_of(name: str) -> str:
    """The id of the cluster in whose folder an object is."""
    return name.partition("/")[0]


def page_folder(folder: str, page: int) -> str:
    """Return the subfolder for one page and its objects. So they can be listed by themselves."""
    return f"{folder}/{page:08d}"


def _encode_prefix(generation: Generation, erasure: Erasure) -> bytes:
    """Encode the generation and the erasure."""
    numbers = _GENERATION_AND_ERASURE.pack(
        generation.number,
        generation.attempt,
        erasure.step,
        erasure.next_offset,
        erasure.next_index,
        erasure.complete_to,
        len(erasure.former_folders),
    )
    names = [folder.encode() for folder in erasure.former_folders]
    folders = b"".join(_NAME_LENGTH.pack(len(name)) + name for name in names)
    return _WITH_GENERATION + numbers + folders


def _split_prefix(encoded: Buffer) -> tuple[Generation, Erasure, Buffer]:
    """The generation, the erasure, and the bytes after them. Raises struct.error,
    UnicodeDecodeError and ProtocolError."""
    at = len(_WITH_GENERATION)
    if bytes(encoded[:at]) != _WITH_GENERATION:
        return FIRST_GENERATION, NOT_ERASED, encoded
    numbers = _GENERATION_AND_ERASURE.unpack_from(encoded, at)
    number, attempt, step, next_offset, next_index, complete_to, folder_count = numbers
    at += _GENERATION_AND_ERASURE.size
    folders = []
    for _ in range(folder_count):
        (length,) = _NAME_LENGTH.unpack_from(encoded, at)
        at += _NAME_LENGTH.size + length
        folders.append(str(encoded[at - length : at], "utf-8"))
    generation = Generation(number=number, attempt=attempt)
    erasure = Erasure(
        step=step,
        next_offset=next_offset,
        next_index=next_index,
        complete_to=complete_to,
        former_folders=tuple(folders),
    )
    if generation == FIRST_GENERATION and erasure == NOT_ERASED:
        raise ProtocolError("the catalog of a partition has a newer format than it needs")
    return generation, erasure, encoded[at:]


def _is_valid(catalog: Catalog) -> bool:
    """Whether the fields agree. The methods of a catalog rely on that without a check."""
    objects_in_pages = catalog.next_number - len(catalog.recent)
    return (
        0 < len(catalog.recent) <= catalog.page_objects
        and objects_in_pages >= 0
        and objects_in_pages % catalog.page_objects == 0
        and catalog.removed_number <= catalog.first_number <= catalog.next_number
        and bool(catalog.folders)
        and catalog.folders[0].first_number == 0
    )
