"""Lets a restored table continue above all numbers that its lost history has given out.

A backup does not tell how far the table has come since. But that was less than ``NUMBERS_PER_MS``
in each millisecond. So each restore continues at the number that this rate gives for its time,
counted from a fixed day. A later restore then begins above an earlier one, whichever backups they
use. The log gets a row that says so, and gaps up to that number (docs/design/tables-and-groups.md).

Those numbers are its revisions, and the fencing tokens that are made of them. If a restored table
gave them out again, a holder from the lost history could have a higher token than the present one.
A *gap* is a batch that takes offsets, but has no records.

The *lost history* is what the table did after the backup. Revisions grow with the offsets of the
log, so skipping offsets skips revisions. A restore of nodes (``backups/restore.py``) or of an
embedded log (``embedded/backup.py``) calls :func:`skip_lost_revisions` on the new copy, before the
table is opened.
"""

from typing import Final, NamedTuple

from quorumlog._shared.tables.rows import RESTORED, Row, StoredRow, decode_rows, encode_row
from quorumlog.errors import InvalidArgument, ProtocolError
from quorumlog.log.format.batch import MAX_GAP, Draft, gap_batch
from quorumlog.log.log import Log
from quorumlog.types import Term

NUMBERS_PER_MS: Final = 100
"""The revisions stay below 2^53 for 2,800 years, and the gaps of a table grow by 60 KB a year."""

SKIPPED_GROUPS: Final = 500
"""The tokens of a table grow with the number of its Raft group, so the tables that are created
after a restore skip this many numbers. In a small cluster, their tokens are still below 2^53."""

_FIRST_DAY_MS: Final = 1_767_225_600_000
"""2026-01-01, UTC."""

_READ_BYTES: Final = 64 * 1024


class LostTime(NamedTuple):
    """The wall clock at the backup, and at its restore."""

    backup_ms: int
    restore_ms: int

    def number_after(self, reached: int) -> int:
        """A number above all that followed ``reached``, the last one in the backup."""
        lost_ms = self.restore_ms - self.backup_ms
        # If the restore seems to be the earlier one, a clock is wrong. 2^32 lasts for 12 hours.
        skipped = lost_ms * NUMBERS_PER_MS if lost_ms > 0 else MAX_GAP
        return max((self.restore_ms - _FIRST_DAY_MS) * NUMBERS_PER_MS, reached + skipped)


def is_table(log: Log) -> bool:
    """Whether the newest records of ``log`` are rows of a table."""
    try:
        return _newest_time(log) is not None
    except (ProtocolError, InvalidArgument):
        return False


def skip_lost_revisions(log: Log, term: Term, lost: LostTime) -> None:
    """Append the row ``RESTORED`` and the gaps after it to the log of a table, in ``term``."""
    offset = log.end_offset
    end = lost.number_after(offset + 1)
    row = Row(
        value=b"%d" % end,
        offset=offset,
        revision=offset + 1,
        created_revision=offset + 1,
        previous=0,
        lease=0,
        expires_at_ms=0,
        fencing_token=0,
    )
    newest = _newest_time(log)
    # The clock of the table continues as it would without this row.
    time_ms, stamp = (0, b"") if newest is None else (newest.time_ms, newest.stamp)
    draft = Draft.of(encode_row(RESTORED, row, time_ms, b"", False, stamp), 1)
    now_ms = max(lost.restore_ms, log.last_timestamp_ms)
    log.append([draft.stamp(log.next_index, term, offset, now_ms)])
    while count := min(end - log.end_offset, MAX_GAP):
        log.append([gap_batch(log.next_index, 1, log.end_offset, count, term, now_ms)])


def _newest_time(log: Log) -> StoredRow | None:
    """The row from which a replica takes the time: the first one of the last batch."""
    index = log.next_index
    while batches := log.batches_before(index, _READ_BYTES):
        for batch in reversed(batches):
            row = next(decode_rows(batch, 0), None)
            if row is not None:
                return row
        index = batches[0].header.index
    return None
