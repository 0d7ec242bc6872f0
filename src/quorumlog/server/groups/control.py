"""Runs a duty of a consumer group's or a queue's leader whenever its table has changed.

Each group stores its state as keys in a table of its own, and the node that leads this table acts
for the group. A *duty* is something that it does without a request, such as assigning partitions.
The loop for a duty runs at every replica, so a new leader continues by itself.

The functions at the end read the keys of such a table. In the table that groups of Kafka's clients
share, the keys of each group begin with its *scope*.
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
from quorumlog.protocol import group_keys as keys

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


def has_all_positions(state: TableState, source: keys.Source, scope: str = "") -> bool:
    """Whether the partitions without a position in the topic of ``source`` were added later, and
    begin at offset 0. ``client/groups/missing_positions.py`` has the rule."""
    topic = f"{source.topic}/{source.number}/"
    if value_of(state, f"{scope}{keys.POSITION}{topic}0") is None:
        return False
    if any(rows_of(state, scope + keys.KAFKA_COMMIT + topic, 1)):
        return False
    positions = rows_in_pages(state, scope + keys.POSITION + topic)
    return any(row.revision > row.created_revision for _, row in positions)


def scopes_of(state: TableState, after: str = "") -> Iterator[str]:
    """The scopes of the groups in the shared table, sorted, beginning behind the scope ``after``.
    ``state`` may change between two of them."""
    while (key := state.keys.first_from(_end_of(after))) is not None:
        head, slash, _ = key.decode().partition("/")
        after = head + slash
        if slash:
            yield after


def _end_of(head: str) -> bytes:
    """The first key that is greater than all of the scope ``head``, or than the key ``head``."""
    # No key of a program has the byte 0xFF.
    return head.encode() + (b"\xff" if head.endswith("/") else b"\0")


def why_in_use(state: TableState, scope: str = "") -> str | None:
    """Why a group must not be deleted now, as the end of a sentence about it, or None."""
    if any(rows_of(state, scope + keys.MEMBER, 1)):
        return "has members: stop them first"
    if any(rows_of(state, scope + keys.KAFKA_PENDING, 1)):
        return "has offsets of an open transaction: try again when that has ended"
    return None
