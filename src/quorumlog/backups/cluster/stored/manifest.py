"""The description of one backup of a cluster: JSON in gzip, whose checksum covers it.

docs/reference/format.md has the fields.
"""

import gzip
import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from itertools import takewhile
from random import Random
from typing import Any, Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._dataclasses import dataclass
from quorumlog.broker.metadata.levels import LEVEL_0_4
from quorumlog.errors import Corrupt, UnusableDirectory
from quorumlog.log.format.batch import BatchHeader
from quorumlog.log.state_snapshot import LogOrigin
from quorumlog.protocol.releases import release_of
from quorumlog.types import Index, Offset, RaftGroupId, Term

FORMAT: Final = 2
_FORMAT_OF_0_3: Final = 1
"""A manifest that needs nothing newer has this format, so that release 0.3 can restore it."""

_ID: Final = re.compile(r"\d{8}T\d{6}Z-[0-9a-f]{6}", re.ASCII)
_ID_TIME: Final = "%Y%m%dT%H%M%SZ"
_OBJECT: Final = re.compile(rf"logs/({_ID.pattern})/(\d+|pack)-\d+", re.ASCII)

_MALFORMED: Final = (
    OSError,
    EOFError,
    zlib.error,
    ValueError,
    LookupError,
    TypeError,
    AttributeError,
    RecursionError,
)

_MAX_NAMED_HOLES: Final = 10

DAMAGED: Final = "damaged"

ANOTHER_BACKUP: Final = (
    "Use another backup: `quorumlog cluster backups LOCATION --verify` shows which are intact"
)


class Boundary(NamedTuple):
    """The place between two batches: the next index and offset, and the term and time before."""

    next_index: int = 1
    next_offset: int = 0
    term: int = 0
    timestamp_ms: int = 0

    @staticmethod
    def after(header: BatchHeader) -> "Boundary":
        return Boundary(header.next_index, header.next_offset, header.term, header.timestamp_ms)

    @property
    def origin(self) -> LogOrigin:
        """Of a log that begins here."""
        index, offset = Index(self.next_index), Offset(self.next_offset)
        return LogOrigin(index, offset, Term(self.term), self.timestamp_ms, offset)


class Stored(NamedTuple):
    """A part of a backup, with batches or a state: a whole object, or a range of a pack.

    Attributes:
        end: the place in the log at which it ends.
        position: where it begins in the pack ``name``. None: it is the whole object.
    """

    name: str
    size_bytes: int
    crc: int
    end: Boundary
    position: int | None = None

    @staticmethod
    def of(name: str, data: bytes, end: Boundary, position: int | None = None) -> "Stored":
        return Stored(name, len(data), crc32c(data), end, position)

    @property
    def mark(self) -> str:
        """The name of the empty object which says that this part is damaged."""
        name = f"{DAMAGED}/{self.name.removeprefix('logs/')}"
        return name if self.position is None else f"{name}.{self.position}"

    def fits_into(self, object_bytes: int | None) -> bool:
        """Whether an object of this size can have it. None: there is no object."""
        if object_bytes is None or self.position is None:
            return object_bytes == self.size_bytes
        return self.position + self.size_bytes <= object_bytes


class Offsets(NamedTuple):
    """A half-open range of offsets. An empty one is the place of an object with only commands."""

    start: int
    end: int

    def __str__(self) -> str:
        return f"[{self.start}, {self.end})"

    @property
    def is_empty(self) -> bool:
        return self.start == self.end

    def overlaps(self, other: "Offsets") -> bool:
        return self.start < other.end and other.start < self.end


def holes_in(wanted: Offsets, present: Iterable[Offsets]) -> list[Offsets]:
    """The parts of ``wanted`` that are in none of ``present``, which are sorted."""
    holes, offset = [], wanted.start
    for each in (*present, Offsets(wanted.end, wanted.end)):
        if offset < min(each.start, wanted.end):
            holes.append(Offsets(offset, min(each.start, wanted.end)))
        offset = max(offset, each.end)
    return holes


def lacking_text(partition: str, holes: Sequence[Offsets]) -> str:
    """What all commands say of records that a backup lacks."""
    named = ", ".join(
        f"{each} (commands, such as truncations of streams)" if each.is_empty else str(each)
        for each in holes[:_MAX_NAMED_HOLES]
    )
    if len(holes) > _MAX_NAMED_HOLES:
        named += f" and {len(holes) - _MAX_NAMED_HOLES} more ranges up to {holes[-1].end}"
    return f"{partition}: lacks the offsets {named}, which were in object storage"


class ObjectCopy(NamedTuple):
    """The copy of an object from object storage (:mod:`quorumlog.broker.tiering.objects`).

    Attributes:
        head_bytes, head_crc: as in the extent of the copy.
        original_number, original_crc: as in the catalog of the partition.
    """

    stored: Stored
    base_offset: int
    head_bytes: int
    head_crc: int
    original_number: int
    original_crc: int

    @property
    def offsets(self) -> Offsets:
        return Offsets(self.base_offset, self.stored.end.next_offset)


class ObjectList(NamedTuple):
    """A part that names some copies. So a manifest stays small, however long the history is.

    Attributes:
        size_bytes: of the copies.
        copies: empty until :meth:`Archive.with_copies` has read them.
    """

    stored: Stored
    size_bytes: int
    copies: tuple[ObjectCopy, ...] = ()


@dataclass(frozen=True, slots=True)
class Uploaded:
    """The records before the copy of a log, which the partition had in object storage.

    Attributes:
        start_offset: the records before it were deleted.
        generation: the copies have the objects of this generation of the catalog, or later ones.
        lacking: the records that could not be copied.
    """

    start_offset: int
    generation: int
    lists: tuple[ObjectList, ...]
    lacking: tuple[Offsets, ...]

    @property
    def copies(self) -> Iterator[ObjectCopy]:
        return (copy for each in self.lists for copy in each.copies)


@dataclass(frozen=True, slots=True)
class LogEntry:
    """The copy of one log.

    Attributes:
        chunks: consecutive batches. The first one may begin before ``start``.
        horizon_offset: the copy has no older records for the tombstones before this offset.
        exact_ms: a restore to an earlier time cannot use the copy, which is too compacted for it,
            or begins too late.
        point_index: the last batch before the last pass of the backup.
        kept_until_ms: that of the deleted topic, if the copy has all of it. Otherwise 0.
        uploaded: None: no records before ``start`` were in object storage, or release 0.3 has
            written the backup.
    """

    start: Boundary
    chunks: tuple[Stored, ...] = ()
    state: Stored | None = None
    horizon_offset: int = 0
    exact_ms: int = 0
    point_index: int = 0
    kept_until_ms: int = 0
    uploaded: Uploaded | None = None

    @property
    def end(self) -> Boundary:
        return self.chunks[-1].end if self.chunks else self.start

    @property
    def lists(self) -> tuple[ObjectList, ...]:
        return () if self.uploaded is None else self.uploaded.lists

    @property
    def parts(self) -> tuple[Stored, ...]:
        """Those that the manifest names."""
        states = () if self.state is None else (self.state,)
        return (*self.chunks, *states, *(each.stored for each in self.lists))

    @property
    def objects(self) -> tuple[Stored, ...]:
        """The ``parts``, and the copies in the lists that have been read."""
        return (*self.parts, *(copy.stored for each in self.lists for copy in each.copies))

    @property
    def size_bytes(self) -> int:
        copies_bytes = sum(each.size_bytes for each in self.lists)
        return copies_bytes + sum(each.size_bytes for each in self.parts)

    def with_lists(self, lists: Iterable[ObjectList]) -> "LogEntry":
        if self.uploaded is None:
            return self
        return replace(self, uploaded=replace(self.uploaded, lists=tuple(lists)))

    def without(self, is_damaged: Callable[[Stored], bool]) -> "LogEntry":
        """What a new backup can continue from: the batches before the first damaged part."""
        if not any(map(is_damaged, self.objects)):
            return self
        chunks = tuple(takewhile(lambda each: not is_damaged(each), self.chunks))
        state = None if self.state is None or is_damaged(self.state) else self.state
        intact = self.with_lists(each for each in self.lists if not is_damaged(each.stored))
        return replace(intact, chunks=chunks, state=state, kept_until_ms=0)

    def moved(self, places: Mapping[Stored, Stored]) -> "LogEntry":
        """With the new ``places`` of some parts."""
        chunks = tuple(places.get(each, each) for each in self.chunks)
        state = self.state and places.get(self.state, self.state)
        lists = (each._replace(stored=places.get(each.stored, each.stored)) for each in self.lists)
        return replace(self.with_lists(lists), chunks=chunks, state=state)


@dataclass(frozen=True, slots=True)
class Manifest:
    """Times are those of the cluster.

    Attributes:
        previous: the id of the newest complete backup at the start, or empty.
        point_ms: the backup has everything that was committed before this time.
        key_check: the hexadecimal header of an object, which shows the key of all objects.
    """

    id: str
    previous: str
    cluster_id: str
    release: str
    started_ms: int
    point_ms: int
    created_ms: int
    key_check: str
    topics: int
    copied_bytes: int
    logs: Mapping[RaftGroupId, LogEntry]

    @property
    def knows_uploads(self) -> bool:
        """Whether ``LogEntry.uploaded`` tells of all records in object storage."""
        return release_of(self.release) >= LEVEL_0_4

    def objects(self) -> Iterator[Stored]:
        """With the copies from object storage only after :meth:`Archive.with_copies`."""
        return (each for log in self.logs.values() for each in log.objects)

    @property
    def size_bytes(self) -> int:
        return sum(each.size_bytes for each in self.logs.values())

    def encode(self) -> bytes:
        has_packs = any(each.position is not None for each in self.objects())
        has_uploads = any(each.uploaded is not None for each in self.logs.values())
        tree: dict[str, Any] = {"format": FORMAT if has_packs or has_uploads else _FORMAT_OF_0_3}
        tree |= _fields_of(self)
        tree["logs"] = {group: _entry_tree(entry) for group, entry in self.logs.items()}
        return _compressed(tree)

    @staticmethod
    def decode(encoded: bytes, name: str) -> "Manifest":
        """Raises Corrupt, and UnusableDirectory for the format of a later release."""
        try:
            tree = json.loads(gzip.decompress(encoded))
            if tree.pop("format") not in (_FORMAT_OF_0_3, FORMAT):
                raise UnusableDirectory(f"{name} was written by a later release: use that release")
            logs = {RaftGroupId(int(group)): _entry(log) for group, log in tree.pop("logs").items()}
            return Manifest(**tree, logs=logs)
        except _MALFORMED as error:
            raise Corrupt(name, 0, "a manifest", repr(error), ANOTHER_BACKUP) from error


def encode_list(copies: Sequence[ObjectCopy]) -> bytes:
    return _compressed([[_stored_tree(each.stored), *each[1:]] for each in copies])


def decode_list(encoded: bytes, name: str) -> tuple[ObjectCopy, ...]:
    """Raises Corrupt."""
    try:
        rows = json.loads(gzip.decompress(encoded))
        return tuple(ObjectCopy(_stored(stored), *_numbers(rest)) for stored, *rest in rows)
    except _MALFORMED as error:
        raise Corrupt(name, 0, "a list of objects", repr(error), ANOTHER_BACKUP) from error


def _compressed(tree: object) -> bytes:
    text = json.dumps(tree, separators=(",", ":"))
    return gzip.compress(text.encode(), compresslevel=6, mtime=0)


def _fields_of(value: Manifest | LogEntry | Uploaded) -> dict[str, Any]:
    return {name: getattr(value, name) for name in value.__dataclass_fields__}


def _entry_tree(entry: LogEntry) -> dict[str, Any]:
    chunks = [_stored_tree(each) for each in entry.chunks]
    tree = _fields_of(entry) | {
        "chunks": chunks,
        "state": entry.state and _stored_tree(entry.state),
    }
    if entry.uploaded is None:
        del tree["uploaded"]
    else:
        lists = [[_stored_tree(each.stored), each.size_bytes] for each in entry.lists]
        tree["uploaded"] = _fields_of(entry.uploaded) | {"lists": lists}
    return tree


def _stored_tree(stored: Stored) -> list[Any]:
    fields = [stored.name, stored.size_bytes, stored.crc, stored.end]
    return fields if stored.position is None else [*fields, stored.position]


def _entry(tree: dict[str, Any]) -> LogEntry:
    start, chunks, state = tree.pop("start"), tree.pop("chunks"), tree.pop("state")
    if "uploaded" in tree:
        tree["uploaded"] = _uploaded(tree["uploaded"])
    return LogEntry(Boundary(*start), tuple(map(_stored, chunks)), state and _stored(state), **tree)


def _uploaded(tree: dict[str, Any]) -> Uploaded:
    lists = tuple(ObjectList(_stored(part), size_bytes) for part, size_bytes in tree.pop("lists"))
    lacking = tuple(Offsets(*each) for each in tree.pop("lacking"))
    return Uploaded(**tree, lists=lists, lacking=lacking)


def _stored(fields: list[Any]) -> Stored:
    name, size_bytes, crc, end, *position = fields
    if not backup_of(name):
        raise ValueError(f"{name!r} is not the name of an object")
    _numbers([size_bytes, crc, *end, *position])
    return Stored(name, size_bytes, crc, Boundary(*end), *position)


def _numbers(values: list[Any]) -> list[int]:
    """Return ``values``. Raises ValueError unless they are whole numbers."""
    if not all(type(each) is int for each in values):
        raise ValueError(f"{values!r:.100} are not whole numbers")
    return values


def new_id(now_ms: int, previous: str, rng: Random) -> str:
    """An id that sorts after ``previous``, whatever the clock says."""
    time_ms = max(now_ms, time_of(previous) + 1000) if previous else now_ms
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):{_ID_TIME}}-{rng.getrandbits(24):06x}"


def is_id(text: str) -> bool:
    try:
        return bool(_ID.fullmatch(text) and time_of(text))
    except ValueError:
        return False


def time_of(backup: str) -> int:
    """About when the backup with this id has started."""
    time = datetime.strptime(backup.partition("-")[0], _ID_TIME).replace(tzinfo=UTC)
    return int(time.timestamp()) * 1000


def object_name(backup: str, group: RaftGroupId, number: int) -> str:
    return f"logs/{backup}/{group}-{number}"


def pack_name(backup: str, number: int) -> str:
    return f"logs/{backup}/pack-{number}"


def marked_by(mark: str) -> str:
    """The name of the object with the part whose ``Stored.mark`` this is."""
    return f"logs/{mark.removeprefix(f'{DAMAGED}/').partition('.')[0]}"


def backup_of(name: str) -> str:
    """The id of the backup that has written an object. Empty: none has."""
    found = _OBJECT.fullmatch(name)
    return found[1] if found else ""
