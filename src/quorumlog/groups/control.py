"""Runs a duty of a group's leader whenever the group's table has changed."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from quorumlog.errors import Closed, InvariantViolation, QuorumlogError, Unavailable
from quorumlog.logger import get_logger
from quorumlog.rate_limit import RateLimit
from quorumlog.tables.replica import TableReplica
from quorumlog.tables.rows import Row
from quorumlog.tables.state import TableState

_log = get_logger(__name__)

IDLE_S: Final = 30.0
POLL_S: Final = 0.1
_REST_S: Final = 0.02
_RETRY_S: Final = 0.5


async def control(
    table: str,
    replica: TableReplica,
    step: Callable[[], Awaitable[float]],
    follow: Callable[[], None] = lambda: None,
) -> None:
    """Call ``step`` while ``replica`` leads, and ``follow`` otherwise, until its log is closed.

    ``step`` returns the time after which it is due again, unless the table changes before.
    """
    log, warnings = replica.log, RateLimit(10.0)
    while True:
        try:
            end = log.end
            if log.term and replica.advance() and replica.term:
                due_s = await step()
            else:
                follow()
                due_s = POLL_S if log.term or replica.state.leases else IDLE_S
            await log.wait_above(end, due_s)
            await asyncio.sleep(_REST_S)
        except Closed:
            return
        except InvariantViolation:
            raise
        except QuorumlogError as error:
            now_s = asyncio.get_running_loop().time()
            if not isinstance(error, Unavailable) and warnings.allows(now_s):
                _log.warning("group_stalled", table=table, error=str(error))
            await asyncio.sleep(_RETRY_S)


def rows_of(state: TableState, prefix: str, limit: int = 1 << 62) -> Iterator[tuple[str, Row]]:
    """The keys that begin with ``prefix``, sorted, with their rows."""
    for key in state.keys.page(prefix.encode(), b"", limit):
        yield key.decode(), state.rows[key]


def value_of(state: TableState, key: str) -> bytes | None:
    row = state.rows.get(key.encode())
    return None if row is None else row.value
