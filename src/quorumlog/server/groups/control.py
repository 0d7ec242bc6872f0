"""Runs a duty of a consumer group's or a queue's leader whenever its table has changed.

The node that leads the table of a group acts for that group. A *duty* is something that it does
without a request, such as assigning partitions. The loop for a duty runs at every replica, so a new
leader continues by itself. The functions at the end read the keys of a whole table.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.scheduler import Work, defer
from quorumlog._shared.tables.replica import TableReplica
from quorumlog._shared.tables.rows import Row
from quorumlog._shared.tables.state import TableState
from quorumlog.errors import Closed, InvariantViolation, QuorumlogError, Unavailable

_log = get_logger(__name__)

_IDLE_S: Final = 30.0
"""A leader in a cluster makes a step at least this often, for work that only time makes due, such
as packing idle transactional ids."""
POLL_S: Final = 0.1
_REST_S: Final = 0.02
"""Between two steps, so that one step covers many changes of a busy table."""
_RETRY_S: Final = 0.5
_WARNING_INTERVAL_S: Final = 10.0
_PAGE_KEYS: Final = 64


async def control(
    table: str,
    replica: TableReplica,
    step: Callable[[], Awaitable[float | None]],
    follow: Callable[[], None] = lambda: None,
) -> None:
    """Call ``step`` while ``replica`` leads, and ``follow`` otherwise, until this is cancelled.

    ``step`` returns the time after which it is due again, unless the duties of the table are woken
    before. None: nothing is due until then. ``broker/tables.py`` wakes them when the table, its
    leader or a topic has changed, so an idle duty need not poll.
    """
    log = replica.log
    warnings = RateLimit(_WARNING_INTERVAL_S)
    woken = replica.add_duty()
    while True:
        try:
            if log.term:
                await defer(Work.MAINTENANCE)  # one change of a topic can wake thousands of duties
            # Cleared before the step, so that a change during the step ends the wait below.
            woken.clear()
            # This node leads, and its state has caught up with the log.
            if log.term and await replica.advance() and replica.term:
                due_s = await step()
                if due_s is None and not log.is_alone:
                    due_s = _IDLE_S
            else:
                follow()
                due_s = POLL_S if log.term else None
            with suppress(TimeoutError):
                async with asyncio.timeout(due_s):
                    await woken.wait()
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


def rows_in_pages(state: TableState, prefix: str) -> Iterator[tuple[str, Row]]:
    """As :func:`rows_of`, but ``state`` may change between two rows."""
    after = b""
    while page := state.keys.page(prefix.encode(), after, _PAGE_KEYS):
        for key in page:
            if (row := state.rows.get(key)) is not None:
                yield key.decode(), row
        after = page[-1]


def value_of(state: TableState, key: str) -> bytes | None:
    row = state.rows.get(key.encode())
    return None if row is None else row.value
