"""The *manifest*: the description of one backup of a cluster, and the names of its objects.

A backup writes its manifest last, and a restore or the next backup begins by reading it. It names
everything that the backup needs, also what earlier backups have written::

    Manifest
      LogEntry           one for the log of each Raft group
        chunks           Stored: consecutive batches
        state            Stored: a snapshot of the state machine
        Uploaded         the older records, which were in object storage
          ObjectList     Stored: a list of up to 512 copies
            ObjectCopy   Stored: the copy of one object

A *part* is what one :class:`Stored` names: a whole object in the backup's location, or a range of a
*pack*, which joins many small parts. A *chunk* is a part with consecutive batches of one log.

A manifest is stored as JSON in gzip, whose checksum covers it. The fields of the dataclasses become
keys, and the named tuples become arrays. So the names of the first and the order of the second are
a part of the format, which docs/reference/format.md describes.
"""

import gzip
import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import takewhile
from random import Random
from typing import Any, Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.quoting import command_line
from quorumlog.errors import Corrupt, UnusableDirectory
from quorumlog.log.format.batch import BatchHeader
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot
from quorumlog.protocol.releases import release_of
from quorumlog.server.partition.bucket.objects import Extent
from quorumlog.types import Index, Offset, RaftGroupId, Term

FORMAT: Final = 3
_READ_FORMATS: Final = (1, 2, FORMAT)
"""Each format has only added fields, which have defaults."""

_ID: Final = re.compile(r"\d{8}T\d{6}Z-[0-9a-f]{6}", re.ASCII)
_ID_TIME: Final = "%Y%m%dT%H%M%SZ"
_OBJECT: Final = re.compile(rf"logs/({_ID.pattern})/(\d+|pack)-\d+(\.\w+\.partial)?", re.ASCII)
"""The suffix is that of the draft which a killed backup leaves in a folder. It is dropped with the
other objects of that backup."""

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
"""The folder with the marks of damaged parts."""


def another_backup(location: str = "LOCATION") -> str:
    """Return the advice for a backup that is damaged."""
    command = command_line("quorumlog cluster backups {} --verify", location)
    return f"Choose another one with --backup: `{command}` shows which are intact"


class Boundary(NamedTuple):
    """The place between two batches of a log. The default is the beginning of an empty log.

    Boundaries of one log compare by their order in it, because the index is the first field.

    Attributes:
        next_index, next_offset: those of the batch after the boundary.
        term, timestamp_ms: those of the batch before it.
    """

    next_index: int = 1
    next_offset: int = 0
    term: int = 0
    timestamp_ms: int = 0

    @staticmethod
    def after(header: BatchHeader) -> "Boundary":
        return Boundary(header.next_index, header.next_offset, header.term, header.timestamp_ms)

    @staticmethod
    def after_state(state: StateSnapshot) -> "Boundary":
        """Return the boundary after the last batch that a snapshot includes."""
        return Boundary(state.index + 1, state.next_offset, state.term, state.timestamp_ms)

    @staticmethod
    def after_object(extent: Extent) -> "Boundary":
        """Return the boundary after an object of a bucket. Its extent has no term, so that is 0."""
        return Boundary(extent.next_index, extent.next_offset, 0, extent.last_timestamp_ms)

    @property
    def origin(self) -> LogOrigin:
        """The origin of a log that begins here."""
        index, offset = Index(self.next_index), Offset(self.next_offset)
        return LogOrigin(index, offset, Term(self.term), self.timestamp_ms, offset)


class Stored(NamedTuple):
    """The reference to one part of a backup: where its bytes are, and how to check them.

    Attributes:
        name: the name of the object in the backup's location.
        size_bytes, crc: the size and the CRC-32C of the part.
        end: the place in the log at which the part ends.
        byte_position: where the part begins in the pack ``name``. None: it is the whole object.
    """

    name: str
    size_bytes: int
    crc: int
    end: Boundary
    byte_position: int | None = None

    @staticmethod
    def of(name: str, data: bytes, end: Boundary, byte_position: int | None = None) -> "Stored":
        return Stored(name, len(data), crc32c(data), end, byte_position)

    @property
    def mark(self) -> str:
        """The name of the empty object which says that this part is damaged."""
        name = f"{DAMAGED}/{self.name.removeprefix('logs/')}"
        return name if self.byte_position is None else f"{name}.{self.byte_position}"

    def fits_into(self, object_bytes: int | None) -> bool:
        """Whether an object of this size can contain the part. None: the object is missing."""
        if object_bytes is None or self.byte_position is None:
            return object_bytes == self.size_bytes
        return self.byte_position + self.size_bytes <= object_bytes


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
    holes = []
    offset = wanted.start
    # The empty range at the end makes the loop find a hole after the last present range.
    for each in (*present, Offsets(wanted.end, wanted.end)):
        if offset < min(each.start, wanted.end):
            holes.append(Offsets(offset, min(each.start, wanted.end)))
        offset = max(offset, each.end)
    return holes


def lacking_text(partition: str, holes: Sequence[Offsets]) -> str:
    """Return the line with which all commands name the records that a backup lacks."""
    named = ", ".join(
        f"{each} (commands, such as truncations of streams)" if each.is_empty else str(each)
        for each in holes[:_MAX_NAMED_HOLES]
    )
    if len(holes) > _MAX_NAMED_HOLES:
        named += f" and {len(holes) - _MAX_NAMED_HOLES} more ranges up to {holes[-1].end}"
    return f"{partition}: lacks the offsets {named}, which were in object storage"


def unavailable_text(partition: str, end: Boundary, backup: str) -> str:
    """Return the line with which all commands name a copy that has ``was_unavailable``."""
    cause = f"it was unavailable during backup {backup}"
    if end == Boundary():
        return f"{partition}: lacks all its records, because {cause}. An earlier one may have some"
    time = datetime.fromtimestamp(end.timestamp_ms // 1000, UTC)
    return (
        f"{partition}: may lack the records from offset {end.next_offset} on, and all changes "
        f"after {time:%Y-%m-%dT%H:%M:%SZ}, because {cause}"
    )


class ObjectCopy(NamedTuple):
    """The reference to a backup's copy of one object from the nodes' object storage.

    Attributes:
        base_offset: the first offset in it. ``stored.end`` has its end.
        head_bytes, head_crc: the size and the checksum of the copy's head, which a reader needs
            (:mod:`quorumlog.server.partition.bucket.objects`).
        original_number, original_crc: identify the original in the catalog of the partition. The
            next backup uses this copy again if they are still the same.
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
    """A part of a backup that lists copies of objects. The manifest names only such lists, so it
    stays small however long the history of a partition is.

    Attributes:
        stored: the list itself.
        size_bytes: the size of all copies in it.
        copies: empty until :meth:`Archive.with_copies` has read them.
    """

    stored: Stored
    size_bytes: int
    copies: tuple[ObjectCopy, ...] = ()


@dataclass(frozen=True, slots=True)
class Uploaded:
    """The part of a backup with the records that one partition had in object storage. They come
    before the copy of its log.

    Attributes:
        start_offset: the records before it were deleted.
        generation: the copies have the objects of this generation of the catalog, or later ones.
            A new generation begins when an erasure rewrites objects.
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
    """The description of the copy of one log in a backup.

    Attributes:
        start: where the copy begins.
        chunks: consecutive batches. The first one may begin before ``start``.
        state: a snapshot of the state machine, or None.
        horizon_offset: the copy has no older records for the tombstones before this offset. So it
            does no harm if compaction removes those tombstones from the original.
        exact_ms: a restore to an earlier time cannot begin with the copy, which is too compacted
            for that time, or begins too late.
        point_index: the last batch that was copied before the last pass of the backup.
        kept_until_ms: for a deleted topic that was copied completely, the time until which the
            cluster keeps it. Otherwise 0.
        uploaded: None: no records before ``start`` were in object storage, or release 0.3 has
            written the backup.
        purged_to: the copy has no batch of the aborted transactions that end up to this offset.
        was_unavailable: no leader could be read, so the copy may end before the backup's point. It
            has only committed batches, from another replica or from the previous backup.
    """

    start: Boundary
    chunks: tuple[Stored, ...] = ()
    state: Stored | None = None
    horizon_offset: int = 0
    exact_ms: int = 0
    point_index: int = 0
    kept_until_ms: int = 0
    uploaded: Uploaded | None = None
    purged_to: int = 0
    was_unavailable: bool = False

    @property
    def end(self) -> Boundary:
        return self.chunks[-1].end if self.chunks else self.start

    @property
    def lists(self) -> tuple[ObjectList, ...]:
        return () if self.uploaded is None else self.uploaded.lists

    @property
    def parts(self) -> tuple[Stored, ...]:
        """The parts that the manifest itself names: chunks, state and lists."""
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
        """Return what a new backup can continue from. A log has no holes, so the chunks after the
        first damaged one are left out too.
        """
        if not any(map(is_damaged, self.objects)):
            return self
        chunks = tuple(takewhile(lambda each: not is_damaged(each), self.chunks))
        state = None if self.state is None or is_damaged(self.state) else self.state
        intact = self.with_lists(each for each in self.lists if not is_damaged(each.stored))
        return replace(intact, chunks=chunks, state=state, kept_until_ms=0)

    def moved(self, places: Mapping[Stored, Stored]) -> "LogEntry":
        """Return the entry after some parts have moved to other packs. ``places`` maps the old
        reference of each to the new one.
        """
        chunks = tuple(places.get(each, each) for each in self.chunks)
        state = self.state and places.get(self.state, self.state)
        lists = (each._replace(stored=places.get(each.stored, each.stored)) for each in self.lists)
        return replace(self.with_lists(lists), chunks=chunks, state=state)


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of one backup. Its times are by the clocks of the cluster.

    Attributes:
        previous: the id of the newest complete backup at the start, or empty.
        release: the release of the command that has taken the backup.
        started_ms, created_ms: the start and the end of the backup.
        point_ms: the backup has everything that was committed before this time, at which its last
            pass over the logs began.
        key_check: an object without batches, in hexadecimal. It names the key of all objects, and
            lets a command test a key file without a download.
        topics: the number of topics.
        copied_bytes: what this backup has written. The rest is shared with earlier ones.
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
        """Whether ``LogEntry.uploaded`` tells of all records in object storage. Before release 0.4,
        it was None even for a partition that had such records."""
        return release_of(self.release) >= (0, 4)

    @property
    def unavailable(self) -> list[RaftGroupId]:
        """The logs whose copies may end before ``point_ms``."""
        return [group for group, entry in self.logs.items() if entry.was_unavailable]

    def objects(self) -> Iterator[Stored]:
        """Yield all parts. The copies from object storage are among them only after
        :meth:`Archive.with_copies`.
        """
        return (each for log in self.logs.values() for each in log.objects)

    @property
    def size_bytes(self) -> int:
        return sum(each.size_bytes for each in self.logs.values())

    def encode(self) -> bytes:
        tree: dict[str, Any] = {"format": FORMAT}
        tree |= _fields_of(self)
        tree["logs"] = {group: _entry_tree(entry) for group, entry in self.logs.items()}
        return _compressed(tree)

    @staticmethod
    def decode(encoded: bytes, name: str, advice: str = "") -> "Manifest":
        """Raises Corrupt, and UnusableDirectory for the format of a later release."""
        try:
            tree = json.loads(gzip.decompress(encoded))
            if tree.pop("format") not in _READ_FORMATS:
                raise UnusableDirectory(f"{name} was written by a later release: use that release")
            logs = {RaftGroupId(int(group)): _entry(log) for group, log in tree.pop("logs").items()}
            return Manifest(**tree, logs=logs)
        except _MALFORMED as error:
            raise Corrupt(name, 0, "a manifest", repr(error), advice or another_backup()) from error


def encode_list(copies: Sequence[ObjectCopy]) -> bytes:
    """Return the stored form of an :class:`ObjectList`."""
    rows = [
        [
            _stored_tree(copy.stored),
            copy.base_offset,
            copy.head_bytes,
            copy.head_crc,
            copy.original_number,
            copy.original_crc,
        ]
        for copy in copies
    ]
    return _compressed(rows)


def decode_list(encoded: bytes, name: str) -> tuple[ObjectCopy, ...]:
    """The inverse of :func:`encode_list`. Raises Corrupt."""
    try:
        rows = json.loads(gzip.decompress(encoded))
        return tuple(ObjectCopy(_stored(stored), *_numbers(rest)) for stored, *rest in rows)
    except _MALFORMED as error:
        raise Corrupt(name, 0, "a list of objects", repr(error), another_backup()) from error


def _compressed(tree: object) -> bytes:
    text = json.dumps(tree, separators=(",", ":"))
    return gzip.compress(text.encode(), compresslevel=6, mtime=0)


def _fields_of(value: Manifest | LogEntry | Uploaded) -> dict[str, Any]:
    return {name: getattr(value, name) for name in value.__dataclass_fields__}


def _entry_tree(entry: LogEntry) -> dict[str, Any]:
    """Return the JSON of an entry."""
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
    return fields if stored.byte_position is None else [*fields, stored.byte_position]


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
    # Only a part of a pack has the fifth element.
    name, size_bytes, crc, end, *byte_position = fields
    if not backup_of(name):
        raise ValueError(f"{name!r} is not the name of an object")
    _numbers([size_bytes, crc, *end, *byte_position])
    return Stored(name, size_bytes, crc, Boundary(*end), *byte_position)


def _numbers(values: list[Any]) -> list[int]:
    """Return ``values``. Raises ValueError unless they are whole numbers."""
    if not all(type(each) is int for each in values):
        raise ValueError(f"{values!r:.100} are not whole numbers")
    return values


def new_id(now_ms: int, previous: str, rng: Random) -> str:
    """Return an id such as ``20260131T120000Z-77cefc``. It sorts after ``previous`` whatever the
    clock says, because the order of the ids is taken for the order of the backups.
    """
    # An id has whole seconds, so it must be at least one second later.
    time_ms = max(now_ms, time_of(previous) + 1000) if previous else now_ms
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):{_ID_TIME}}-{rng.getrandbits(24):06x}"


def is_id(text: str) -> bool:
    try:
        return bool(_ID.fullmatch(text) and time_of(text))
    except ValueError:
        return False


def time_of(backup: str) -> int:
    """Return about when the backup with this id has started, in milliseconds since 1970."""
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
    match = _OBJECT.fullmatch(name)
    return match[1] if match else ""
