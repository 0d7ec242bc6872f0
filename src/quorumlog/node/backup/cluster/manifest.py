"""The description of one backup of a cluster: JSON in gzip, whose checksum covers it.

docs/reference/format.md has the fields.
"""

import gzip
import json
import re
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from random import Random
from typing import Any, Final, NamedTuple

from quorumlog.errors import Corrupt, UnusableDirectory
from quorumlog.log.batch import BatchHeader
from quorumlog.log.state_snapshot import LogOrigin
from quorumlog.types import GroupId, Index, Offset, Term

FORMAT: Final = 1

_ID: Final = re.compile(r"\d{8}T\d{6}Z-[0-9a-f]{6}", re.ASCII)
_ID_TIME: Final = "%Y%m%dT%H%M%SZ"
_OBJECT: Final = re.compile(rf"logs/({_ID.pattern})/\d+-\d+", re.ASCII)

ANOTHER_BACKUP: Final = "Use another backup. `quorumlog cluster backup --full` makes a complete one"


class Position(NamedTuple):
    """The place between two batches: the next index and offset, and the term and time before."""

    next_index: int = 1
    next_offset: int = 0
    term: int = 0
    timestamp_ms: int = 0

    @staticmethod
    def after(header: BatchHeader) -> "Position":
        return Position(header.next_index, header.next_offset, header.term, header.timestamp_ms)

    @property
    def origin(self) -> LogOrigin:
        """Of a log that begins here."""
        index, offset = Index(self.next_index), Offset(self.next_offset)
        return LogOrigin(index, offset, Term(self.term), self.timestamp_ms, offset)


class Stored(NamedTuple):
    """An object with batches or a state, and the place in the log at which it ends."""

    name: str
    size_bytes: int
    crc: int
    end: Position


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
    """

    start: Position
    chunks: tuple[Stored, ...] = ()
    state: Stored | None = None
    horizon_offset: int = 0
    exact_ms: int = 0
    point_index: int = 0
    kept_until_ms: int = 0

    @property
    def end(self) -> Position:
        return self.chunks[-1].end if self.chunks else self.start

    @property
    def objects(self) -> tuple[Stored, ...]:
        return self.chunks if self.state is None else (*self.chunks, self.state)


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
    logs: Mapping[GroupId, LogEntry]

    def objects(self) -> Iterator[Stored]:
        return (each for log in self.logs.values() for each in log.objects)

    @property
    def size_bytes(self) -> int:
        return sum(each.size_bytes for each in self.objects())

    def encode(self) -> bytes:
        text = json.dumps({"format": FORMAT, **asdict(self)}, separators=(",", ":"))
        return gzip.compress(text.encode(), compresslevel=6, mtime=0)

    @staticmethod
    def decode(encoded: bytes, name: str) -> "Manifest":
        """Raises Corrupt, and UnusableDirectory for the format of a later release."""
        try:
            tree = json.loads(gzip.decompress(encoded))
            if tree.pop("format") != FORMAT:
                raise UnusableDirectory(f"{name} was written by a later release: use that release")
            logs = {GroupId(int(group)): _entry(log) for group, log in tree.pop("logs").items()}
            return Manifest(**tree, logs=logs)
        except (
            OSError,
            EOFError,
            zlib.error,
            ValueError,
            LookupError,
            TypeError,
            AttributeError,
        ) as error:
            raise Corrupt(name, 0, "a manifest", repr(error), ANOTHER_BACKUP) from error


def _entry(tree: dict[str, Any]) -> LogEntry:
    start, chunks, state = tree.pop("start"), tree.pop("chunks"), tree.pop("state")
    return LogEntry(Position(*start), tuple(map(_stored, chunks)), state and _stored(state), **tree)


def _stored(fields: list[Any]) -> Stored:
    name, size_bytes, crc, end = fields
    if not backup_of(name):
        raise ValueError(f"{name!r} is not the name of an object")
    return Stored(name, size_bytes, crc, Position(*end))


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


def object_name(backup: str, group: GroupId, number: int) -> str:
    return f"logs/{backup}/{group}-{number}"


def backup_of(name: str) -> str:
    """The id of the backup that has written an object. Empty: none has."""
    found = _OBJECT.fullmatch(name)
    return found[1] if found else ""
