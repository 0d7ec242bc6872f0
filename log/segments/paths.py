"""The names of the files in a log directory."""

from collections.abc import Callable, Sequence
from typing import Final, cast

from quorumlog.types import Index

SEGMENT_SUFFIX: Final = ".log"
INDEX_SUFFIX: Final = ".index"
TIMES_SUFFIX: Final = ".times"
POSITIONS_SUFFIX: Final = ".positions"
COMPACTED_SUFFIX: Final = ".compacted"
REMADE_SUFFIX: Final = ".remade"
LIST_NAME: Final = "segments.list"
"""The list of the segments, see :mod:`quorumlog.log.opening.segment_list`."""

LOCK_NAME: Final = "lock"
"""The owner of the log, see :mod:`quorumlog.log.ownership`."""

KEY_INDEXES: Final = "key-indexes"
"""The directory with the key indexes of all replicas, in the data directory of a node."""
KEY_INDEX_NAME: Final = "keys.sqlite"
"""The key index of an embedded log up to release 0.6, see :mod:`quorumlog.log.key_index.files`."""
CONVERSION_NAME: Final = "keys.converted-from"
"""During an unfinished conversion: the size and the time of the SQLite file."""
UNFINISHED_RUN_SUFFIX: Final = ".new"

MANIFEST_NAME: Final = "backup.json"
"""It describes a backup."""
RESTORED_NAME: Final = "restored"
"""It marks a restored log, for its retention (``cleaning/record_ages.py``)."""
AGGREGATES_NAME: Final = "aggregates"
"""The snapshots of an embedded event store, see :mod:`quorumlog.eventstore.aggregates.files`."""

QUARANTINE_INFIX: Final = ".damaged-"
"""Follows the name of a damaged segment, or of the directory of a damaged log, that was
quarantined. A number comes after it."""

_DIGITS = 20
_index = cast(Callable[[str], Index], int)


def parent_of(path: str) -> str:
    """The directory that contains ``path``."""
    parent, slash, _ = path.rpartition("/")
    if not slash:
        return "."
    return parent or "/"


def name_of(path: str) -> str:
    """The last part of ``path``."""
    return path.rpartition("/")[2]


def run_name(flushes: range) -> str:
    """The name of a run of a key index."""
    return f"keys-{flushes.start}-{flushes.stop}.run"


def flushes_of(name: str) -> range | None:
    """The inverse of :func:`run_name`. None: it is another name."""
    start, _, stop = name.removeprefix("keys-").removesuffix(".run").partition("-")
    if not (start.isdecimal() and stop.isdecimal()):
        return None
    flushes = range(int(start), int(stop))
    return flushes if flushes and run_name(flushes) == name else None


def is_run_name(name: str) -> bool:
    """Whether it is a run of a key index, finished or not."""
    return flushes_of(name.removesuffix(UNFINISHED_RUN_SUFFIX)) is not None


def is_key_index_name(name: str) -> bool:
    """Whether it is a file of the key index of an embedded log, of any release."""
    return is_run_name(name) or name == CONVERSION_NAME or name.startswith(KEY_INDEX_NAME)


def segment_name(first_index: int) -> str:
    return f"{first_index:0{_DIGITS}d}{SEGMENT_SUFFIX}"


def segment_paths(directory: str, firsts: Sequence[int], names: Sequence[str] = ()) -> list[str]:
    """The paths of the segments that begin with ``firsts``.

    If ``names`` contains exactly the names of these files, they need not be formatted again.
    """
    paths = [f"{directory}/{name}" for name in names if name[_DIGITS:] == SEGMENT_SUFFIX]
    if len(paths) == len(firsts) and paths and paths[-1].endswith(segment_name(firsts[-1])):
        return paths
    return [f"{directory}/{first:0{_DIGITS}d}{SEGMENT_SUFFIX}" for first in firsts]


def first_index_of(name: str) -> Index | None:
    """The first index in the name of a segment, or None if ``name`` is not one."""
    return _number(name[: -len(SEGMENT_SUFFIX)]) if name.endswith(SEGMENT_SUFFIX) else None


def index_path_of(segment_path: str) -> str:
    """The path of the index file of the segment at ``segment_path``."""
    return segment_path.removesuffix(SEGMENT_SUFFIX) + INDEX_SUFFIX


def first_index_of_index(name: str) -> Index | None:
    """The first index in the name of an index file, or None if ``name`` is not one."""
    return _number(name[: -len(INDEX_SUFFIX)]) if name.endswith(INDEX_SUFFIX) else None


def times_path_of(segment_path: str) -> str:
    """The path of the time index of the segment at ``segment_path``."""
    return segment_path.removesuffix(SEGMENT_SUFFIX) + TIMES_SUFFIX


def is_times_name(name: str) -> bool:
    return name.endswith(TIMES_SUFFIX) and _number(name.removesuffix(TIMES_SUFFIX)) is not None


def lone_time_indexes(names: Sequence[str]) -> list[str]:
    """The time indexes among ``names`` whose segment is not among them."""
    expected = set(map(times_path_of, names))
    return [name for name in names if is_times_name(name) and name not in expected]


def positions_path_of(segment_path: str) -> str:
    """The path of the position file of the segment at ``segment_path``."""
    return segment_path.removesuffix(SEGMENT_SUFFIX) + POSITIONS_SUFFIX


def is_positions_name(name: str) -> bool:
    return name[_DIGITS:] == POSITIONS_SUFFIX and _are_digits(name[:_DIGITS])


def lone_position_files(names: Sequence[str]) -> list[str]:
    """The position files among ``names`` whose segment is not among them."""
    expected = set(map(positions_path_of, names))
    return [name for name in names if is_positions_name(name) and name not in expected]


def compacted_name(first_index: int, next_index: int) -> str:
    """The name of the file that will replace all segments from ``first_index`` to
    ``next_index``."""
    return f"{first_index:0{_DIGITS}d}.{next_index:0{_DIGITS}d}{COMPACTED_SUFFIX}"


def compacted_range_of(name: str) -> tuple[Index, Index] | None:
    """First and next index in the name of a compacted file, or None if ``name`` is not one."""
    if not name.endswith(COMPACTED_SUFFIX):
        return None
    first, _, behind = name.removesuffix(COMPACTED_SUFFIX).partition(".")
    first_index, next_index = _number(first), _number(behind)
    if first_index is None or next_index is None or next_index <= first_index:
        return None
    return first_index, next_index


def remade_name(first_index: int) -> str:
    """The name of the file that will replace the empty segment ``first_index``."""
    return f"{first_index:0{_DIGITS}d}{REMADE_SUFFIX}"


def is_remade_name(name: str) -> bool:
    return name.endswith(REMADE_SUFFIX) and _number(name.removesuffix(REMADE_SUFFIX)) is not None


def first_indexes_of(names: Sequence[str]) -> list[Index]:
    """The first indexes of the segments among ``names``, in their order."""
    digits = [name[:_DIGITS] for name in names if name[_DIGITS:] == SEGMENT_SUFFIX]
    # All names at once if possible, because this takes most of the time of opening a log with many
    # segments.
    if not _are_digits("".join(digits)):
        digits = [each for each in digits if _are_digits(each)]
    return list(map(_index, digits))


def count_without_index(names: Sequence[str], last_first_index: int) -> int:
    """The number of segments in ``names`` without an index file, except the last one."""
    indexed = [name[:_DIGITS] for name in names if name[_DIGITS:] == INDEX_SUFFIX]
    segments = [name[:_DIGITS] for name in names if name[_DIGITS:] == SEGMENT_SUFFIX]
    if indexed == segments:
        return 0
    bare = {*segments} - {*indexed, f"{last_first_index:0{_DIGITS}d}"}
    return sum(map(_are_digits, bare))


def _are_digits(text: str) -> bool:
    return text.isascii() and text.isdigit()


def _number(digits: str) -> Index | None:
    if len(digits) != _DIGITS or not _are_digits(digits):
        return None
    return Index(int(digits))
