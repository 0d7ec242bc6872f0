"""The numbers of embedded tables. Tokens begin with them, and transactions name tables by them.

A directory has the log of each table in ``NUMBER-NAME``, and the file ``NUMBER.used`` for each
number that was given out. In a cluster, the number of a table is that of its Raft group.

A *token* is a fencing token. Those of a table begin at its number times ``TOKENS_PER_TABLE``.

``quorumlog import`` (``backups/log_import.py``) turns embedded tables into those of a cluster. If
it imports several directories, their numbers would collide, so it calls :func:`renumber` for the
tables of each further directory.
"""

import re
from collections.abc import Sequence
from typing import Final

from quorumlog._shared.tables._pb import stored_pb2 as stored
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.rows import DELIVERED, PARTS, decode_rows, number_in, numbered
from quorumlog._shared.tables.state import TableState
from quorumlog.log.log import Log

_TABLE: Final = re.compile(r"([1-9][0-9]*)-(.+)")
_USED_NUMBER: Final = re.compile(r"([1-9][0-9]*)\.used")


def numbers_of(names: Sequence[str]) -> tuple[dict[str, int], int]:
    """The number of each table in a directory with these ``names``, and the last used number."""
    tables: dict[str, int] = {}
    used: list[int] = []
    for name in sorted(names):
        if match := _TABLE.fullmatch(name):
            number, table = match.groups()
            tables[table] = int(number)
        elif match := _USED_NUMBER.fullmatch(name):
            used.append(int(match[1]))
    return tables, max([0, *used, *tables.values()])


def renumber(log: Log, shift: int) -> None:
    """Append rows that add ``shift`` to the numbers by which this table knows other tables.

    When tables get new numbers, two kinds of rows would be wrong: the undelivered *parts* of this
    table's transactions name their targets, and the notes of what was *delivered* here name their
    sources. A part is what one transaction writes to one of its targets.

    With the shift, unfinished transactions are still delivered exactly once. No new number may be
    one of the old ones.
    """
    state = TableState()
    time_ms = 0
    for batches in log.stream(log.start_index):
        for stored_row in (row for batch in batches for row in decode_rows(batch, 0)):
            time_ms = stored_row.time_ms
            if stored_row.key.startswith((PARTS, DELIVERED)):
                state.set(stored_row.key, stored_row.row)
    state.end = log.end_offset
    for key, row in list(state.rows.items()):
        changes = Changes(state, time_ms)
        changes.begin()
        if key.startswith(DELIVERED):
            changes.write(numbered(DELIVERED, number_in(key[len(DELIVERED) :]) + shift), row.value)
        else:
            transaction = stored.Parts.FromString(row.value or b"")
            for part in transaction.parts:
                part.topic_id += shift
            changes.write(key, transaction.SerializeToString())
        place = log.next_index, log.last_term, log.end_offset, log.last_timestamp_ms
        log.append([changes.take_draft().stamp(*place)])
