"""Calls that overlap at the leader of a table, in an order that simulations rarely reach."""

import asyncio
from types import SimpleNamespace

import pytest

from quorumlog._shared.tables.server import TableServer
from quorumlog.errors import NotLeader, OutcomeUnknown
from quorumlog.log.format.batch import Draft
from quorumlog.protocol._pb import table_pb2 as pb
from sim.clock import SimClock
from support import table_logs
from support.virtual_time import simulated


class HeldLog:
    """The log of a leader, whose batches are committed when the test says so."""

    def __init__(self) -> None:
        self.term = 1
        self.end = self.appended_end = self.compacted_to = self.tombstones_before = 0
        self._outcomes: list[asyncio.Future[None]] = []

    def append(self, draft: Draft, *, uses_reserve: bool = False) -> "asyncio.Future[None]":
        self._outcomes.append(asyncio.get_running_loop().create_future())
        return self._outcomes[-1]

    def commit(self) -> None:
        while self._outcomes:
            self._outcomes.pop(0).set_result(None)

    async def confirm(self) -> None:
        pass

    def not_leader(self) -> NotLeader:
        return NotLeader()


def server_of(log: HeldLog) -> TableServer:
    """Its targets never answer."""
    targets = SimpleNamespace(resolve=lambda part: None, deliver=lambda _: asyncio.Event().wait())
    return TableServer("t", 1, log, targets, SimClock(asyncio.get_running_loop()))


@simulated
async def test_a_command_is_not_refused_if_an_earlier_attempt_succeeds_meanwhile() -> None:
    log = HeldLog()
    server, change = server_of(log), pb.Change(key="k", value=b"v")
    put = pb.Command(transaction=pb.Transaction(changes=[change]))
    delete = pb.Command(transaction=pb.Transaction(changes=[pb.Change(key="k")]))
    absent = pb.Comparison(key="k", present=False)
    create = pb.Command(
        request_id=b"id", transaction=pb.Transaction(comparisons=[absent], changes=[change])
    )
    writes = [asyncio.create_task(server.write([each])) for each in (put, create, delete, create)]
    await asyncio.sleep(0.1)
    log.commit()
    _, repetition, _, delayed = await asyncio.gather(*writes, return_exceptions=True)
    assert delayed[0].revision
    assert isinstance(repetition, OutcomeUnknown)
    assert await server.write([create]) == delayed


@simulated
async def test_parts_are_pending_if_the_leadership_ends_with_their_commit() -> None:
    log = HeldLog()
    server, part = server_of(log), pb.Part(topic="other", records=[pb.Record(value=b"v")])
    write = asyncio.create_task(
        server.write([pb.Command(transaction=pb.Transaction(parts=[part]))])
    )
    await asyncio.sleep(0.1)
    # This read notices the end of the term before the write gets its outcome.
    read = asyncio.create_task(server.get(pb.GetRequest(local=True)))
    log.commit()
    log.term = 0
    await read
    assert (await write)[0].has_pending_parts


@simulated
async def test_a_stopping_node_decides_nothing_before_its_earlier_batches_are_committed() -> None:
    log = table_logs.ListLog()
    server = table_logs.server_of(log)
    running = asyncio.create_task(server.run())
    absent = pb.Comparison(key="k", present=False)
    create = table_logs.transaction(pb.Change(key="k", value=b"v"), comparisons=[absent])
    log.holds = True
    first = asyncio.create_task(server.write([create]))
    await asyncio.sleep(0.1)
    # A node cancels its tasks, and still answers calls while it transfers its leaderships.
    running.cancel()
    await asyncio.wait([running])
    with pytest.raises(NotLeader):
        await server.write([create])
    log.commit()
    assert (await first)[0].revision
    assert (await server.write([create]))[0].failed
