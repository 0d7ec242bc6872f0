"""The server of a table, while its log has not committed an append, or loses it."""

import asyncio

import pytest

from quorumlog._shared.tables.events import Events
from quorumlog._shared.tables.lock_queue import LockQueue
from quorumlog.errors import DiskFull, NotLeader, OutcomeUnknown, Unavailable
from quorumlog.protocol._pb import table_pb2 as pb
from support.table_logs import ListLog, StuckTargets, grant, put, server_of, transaction
from support.virtual_time import simulated


async def started(call):
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0.001)
    return task


@pytest.mark.parametrize("error", [OutcomeUnknown("deposed"), DiskFull("rolled back")], ids=str)
@simulated
async def test_no_read_returns_a_change_that_is_not_committed(error):
    log = ListLog()
    table = server_of(log)
    await table.write([put("a", b"1"), put("b", b"1")])
    log.holds = True
    writing = await started(table.write([put("a", b"2"), grant("l")]))
    assert (await table.get(pb.GetRequest(keys=["b"]))).revision == 2
    reads = [
        await started(table.get(pb.GetRequest(keys=["a"]))),
        await started(table.list(pb.ListRequest())),
        await started(table.history(pb.HistoryRequest(key="a"))),
        await started(table.read_lock(pb.ReadLockRequest(lock="l"))),
    ]
    log.lose(error)
    with pytest.raises(type(error)):
        await writing
    for read in reads:
        with pytest.raises(Unavailable):
            await read
    assert (await table.get(pb.GetRequest(keys=["a"]))).entries[0].value == b"1"


@simulated
async def test_a_key_expires_in_time_if_its_deletion_was_lost():
    log = ListLog()
    table = server_of(log)
    await table.write([put("a", ttl_ms=100)])
    log.holds = True
    running = await started(table.run())
    await asyncio.sleep(1)
    log.lose(DiskFull("rolled back"))
    await asyncio.sleep(1)
    assert not (await table.get(pb.GetRequest(keys=["a"]))).entries
    running.cancel()


@simulated
async def test_a_command_that_arrives_after_its_repetition_was_refused_changes_nothing():
    table = server_of(ListLog())
    late = transaction(pb.Change(key="b", value=b""), comparisons=[{"key": "a", "present": True}])
    late.request_id = b"id"
    assert (await table.write([late]))[0].failed
    assert (await table.write([put("a"), late]))[1].failed


@simulated
async def test_a_handover_wakes_only_the_next_waiter_and_the_observers(monkeypatch):
    log = ListLog()
    table = server_of(log)
    running = await started(table.run())
    first, *others = await table.write([grant("l")] * 20)
    waiters = [
        await started(table.read_lock(pb.ReadLockRequest(lock="l", wait_ms=30_000, **waiting)))
        for waiting in [{"known_revision": 1}, *({"lease": each.lease} for each in others)]
    ]
    asked, is_holder = [], LockQueue.is_holder
    monkeypatch.setattr(LockQueue, "is_holder", lambda q, n: asked.append(n) or is_holder(q, n))
    await table.write([pb.Command(revoke=first.lease)])
    await asyncio.sleep(0.001)
    assert [each.done() for each in waiters] == [True] * 2 + [False] * 18
    assert asked == [2]
    log.term = 0
    running.cancel()
    ended = await asyncio.gather(*waiters[2:], return_exceptions=True)
    assert {type(each) for each in ended} == {NotLeader}


@simulated
async def test_a_transaction_does_not_wait_for_deliveries_that_were_stopped():
    table = server_of(ListLog())
    running = await started(table.run())
    command = transaction(parts=[pb.Part(topic="topic", records=[pb.Record()])])
    writing = await started(table.write([command, command]))
    running.cancel()
    async with asyncio.timeout(0.1):
        assert [each.has_pending_parts for each in await writing] == [True, True]


@simulated
async def test_a_result_names_the_partitions_that_lack_their_parts():
    class Targets(StuckTargets):
        async def deliver(self, request):
            return request.parts[0].partition == 0 or await super().deliver(request)

    async def delayed(*partitions):
        parts = [pb.Part(topic="u", partition=each, records=[pb.Record()]) for each in partitions]
        (result,) = await table.write([transaction(parts=parts)])
        return [(part.topic, part.partition, len(part.records)) for part in result.delayed]

    table = server_of(ListLog(), 1, Targets())
    assert await delayed(0, 1) == [("u", 1, 0)]
    assert await delayed(0) == []
    assert await delayed(2, 0) == [("u", 1, 0), ("u", 2, 0)]


@simulated
async def test_a_target_gets_its_parts_in_order_also_if_its_id_has_changed():
    """A cluster that is restored from a backup has other topic ids."""

    class Targets(StuckTargets):
        async def deliver(self, request):
            await asyncio.sleep(1 / request.revisions[0])
            delivered.append([*request.revisions])
            return True

    delivered = []
    parts = [pb.Part(topic="u", topic_id=each, records=[pb.Record()]) for each in (7, 7, 8)]
    await server_of(ListLog(), 1, Targets()).write([transaction(parts=[each]) for each in parts])
    assert delivered == [[1, 2], [3]]


@simulated
async def test_a_history_has_pages():
    table = server_of(ListLog())
    await table.write([put("a")] * 150)
    first = await table.history(pb.HistoryRequest(key="a"))
    last = await table.history(pb.HistoryRequest(key="a", cursor=first.cursor))
    assert [each.revision for each in (*first.events, *last.events)] == list(range(150, 0, -1))
    assert not last.cursor
    assert not (await table.history(pb.HistoryRequest(key="b", cursor=first.cursor))).events


@simulated
async def test_a_write_wakes_only_the_watches_of_its_keys(monkeypatch):
    table, looks, watched = server_of(ListLog()), [], Events.watched

    def noting(events, request, revision):
        looks.append(request.prefix)
        return watched(events, request, revision)

    monkeypatch.setattr(Events, "watched", noting)
    exact, prefixed, idle = [
        await started(table.watch(pb.WatchRequest(prefix=prefix, exact=is_exact, wait_ms=5000)))
        for prefix, is_exact in (("ab", True), ("a", False), ("a", True))
    ]
    for _ in range(20):
        await table.write([put("other", b"")])
        await asyncio.sleep(0.01)
    await table.write([put("ab", b"1")])
    for watch in (exact, prefixed):
        assert [(each.key, each.revision) for each in (await watch).events] == [("ab", 21)]
    assert await idle == pb.WatchResponse(next_revision=22, revision=21)
    assert sorted(looks) == ["a", "ab"]
