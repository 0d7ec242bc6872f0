"""Describes records that a backup, a restore or an import does not have."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog.types import subclassable

_log = get_logger(__name__)


@subclassable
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


def warn_of(left_out: Sequence[LeftOut]) -> None:
    """Log a warning for each range. Call this before the result of a backup or restore appears. A
    program that was written for an earlier release does not look for ``left_out`` in the result.
    """
    for each in left_out:
        _log.warning("records_left_out", records=str(each))
