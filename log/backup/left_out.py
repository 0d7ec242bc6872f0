"""Describes records that a backup, a restore or an import does not have."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import UnusableDirectory

_log = get_logger(__name__)

_MAX_NAMED: Final = 10

USE_CLUSTER_BACKUP: Final = "Use `quorumlog cluster backup`, which copies all records"
USE_BUCKET: Final = "Restore the backup of the node with --partition and --object-storage"
USE_ANOTHER_BACKUP: Final = "Restore another backup"


@dataclass(frozen=True, slots=True)
class LeftOut:
    """The records ``[start_offset, end_offset)`` of a partition, which a backup, a restore or an
    import has not copied. Its result lists these as ``left_out``.

    Attributes:
        partition: ``TOPIC/NUMBER``. If that is not known, its Raft group or its directory.
        reason: continues a sentence that begins with the offsets.
    """

    partition: str
    start_offset: int
    end_offset: int
    reason: str

    def __str__(self) -> str:
        return f"{self.partition}: offsets [{self.start_offset}, {self.end_offset}) {self.reason}"


NOT_IN_BACKUP: Final = "were backed up, but the files of the backup no longer have them"


def lost_from_backup(name: str, backed_up: range, found: range) -> list[LeftOut]:
    """Compare the offsets that a manifest names with those that a restore has ``found``."""
    before = LeftOut(name, backed_up.start, min(found.start, backed_up.stop), NOT_IN_BACKUP)
    after = LeftOut(name, max(found.stop, backed_up.start), backed_up.stop, NOT_IN_BACKUP)
    return [each for each in (before, after) if each.start_offset < each.end_offset]


def check_accepted(left_out: Sequence[LeftOut], way_out: str, *, allow_missing: bool) -> None:
    """Raise UnusableDirectory if a copy would lack records, unless the caller has accepted that.
    Call this before the copy gets its name. ``way_out`` tells how to get a complete one."""
    if left_out and not allow_missing:
        raise incomplete([*map(str, left_out)], way_out)
    warn_of(left_out)


def incomplete(lines: Sequence[str], way_out: str) -> UnusableDirectory:
    """Return the error for a copy that would have the faults in ``lines``."""
    more = f"; and {len(lines) - _MAX_NAMED} more" if len(lines) > _MAX_NAMED else ""
    return UnusableDirectory(
        f"nothing was written, because the result would be incomplete: "
        f"{'; '.join(lines[:_MAX_NAMED])}{more}. {way_out}, or accept the loss with "
        "--allow-missing (allow_missing=True in Python)"
    )


def warn_of(left_out: Sequence[LeftOut]) -> None:
    """Log each range whose loss the caller has accepted, or that the result does not need."""
    for each in left_out:
        _log.warning("records_left_out", records=str(each))
