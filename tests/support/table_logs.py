"""A log in a list for the engine of tables, and short forms of commands."""

import asyncio
from collections.abc import Callable, Iterable
from copy import deepcopy
from typing import Any

from quorumlog._base.runtime.scheduler import Work
from quorumlog._shared.tables.rows import StoredRow
from quorumlog._shared.tables.server import TableServer
from quorumlog._shared.tables.state import TableState
from quorumlog.errors import NotLeader, QuorumlogError
from quorumlog.log.format.batch import Batch, Draft
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.replication.watermark import Watermark
from sim.clock import SimClock


class ListLog:
    """Implements ``TableLog``. While ``holds`` is set, appends are not committed."""

    compacted_to = tombstones_before = 0
    is_alone = False

    def __init__(self) -> None:
        self.term = 1
        self.holds = False
        self.on_change: Callable[[], None] = lambda: None
        self.batches: list[Batch] = []
        self._held: list[tuple[Batch, asyncio.Future[None]]] = []
        self._committed = Watermark(0)

    @property
    def end(self) -> int:
        return self._committed.value

    @property
    def appended_end(self) -> int:
        return self._held[-1][0].header.next_offset if self._held else self.end

    async def read(self, offset: int, max_bytes: int, work: Work) -> tuple[list[Batch], int]:
        batch = next(each for each in self.batches if each.header.next_offset > offset)
        return [batch], batch.header.next_offset

    def append(self, draft: Draft, *, uses_reserve: bool = False) -> "asyncio.Future[None]":
        index = len(self.batches) + len(self._held) + 1
        batch = draft.stamp(index, self.term, self.appended_end, 0)
        outcome = asyncio.get_running_loop().create_future()
        self._held.append((batch, outcome))
        if not self.holds:
            self.commit()
        return outcome

    def commit(self) -> None:
        self.holds, held, self._held = False, self._held, []
        for batch, outcome in held:
            self.batches.append(batch)
            self._committed.advance(batch.header.next_offset)
            outcome.set_result(None)
            self.on_change()

    def lose(self, error: QuorumlogError) -> None:
        """Drop the appends that are not committed, and begin the next term."""
        self.term += 1
        self.holds, held, self._held = False, self._held, []
        for _, outcome in held:
            outcome.set_exception(error)
        self.on_change()

    async def confirm(self) -> None:
        if not self.term:
            raise self.not_leader()

    def not_leader(self) -> NotLeader:
        return NotLeader()

    async def wait_above(self, offset: int, timeout_s: float) -> object:
        return await self._committed.wait_above(offset, timeout_s)


class StuckTargets:
    """Implements ``Targets``. No delivery ends."""

    def resolve(self, part: pb.Part) -> None:
        part.topic_id = part.topic_id or 1

    async def deliver(self, request: pb.DeliverRequest) -> bool:
        return await asyncio.Event().wait()


def server_of(log: ListLog, group: int = 1, targets: Any = None) -> TableServer:
    clock = SimClock(asyncio.get_running_loop())
    server = TableServer("t", group, log, targets or StuckTargets(), clock)
    log.on_change = server.replica.log_changed
    return server


def transaction(*changes: pb.Change, **fields: Any) -> pb.Command:
    return pb.Command(transaction=pb.Transaction(changes=changes, **fields))


def put(key: str, value: bytes | None = b"", **fields: Any) -> pb.Command:
    return transaction(pb.Change(key=key, value=value, **fields))


def grant(lock: str = "", ttl_ms: int = 60_000, **fields: Any) -> pb.Command:
    return pb.Command(grant=pb.Grant(ttl_ms=ttl_ms, lock=lock, **fields))


def replayed(rows: Iterable[StoredRow]) -> TableState:
    state = TableState()
    for each in rows:
        state.set(each.key, each.row)
    return state


def contents(state: TableState) -> dict[str, Any]:
    """All that the answers of a table depend on."""
    return {
        "rows": dict(state.rows),
        "size_bytes": state.size_bytes,
        "keys": state.keys.page(b"", b"", len(state.rows) + 1),
        "leases": dict(state.leases),
        "lease_keys": {lease: set(keys) for lease, keys in state.lease_keys.items()},
        "queues": deepcopy(state.queues),
        "locks": state.locks.page(b"", b"", len(state.queues) + 1),
        "parts": dict(state.parts),
        "deadline": state.next_deadline(),
    }
