"""Each limit of tables, at its boundary and beyond it."""

import asyncio

import pytest

from quorumlog._shared.tables import server
from quorumlog.errors import InvalidArgument, Overloaded, TableFull
from quorumlog.log.format.batch import MAX_BODY_BYTES
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb
from support.table_logs import ListLog, grant, put, server_of, transaction
from support.virtual_time import simulated

MIB = 1024 * 1024
LONG_KEYS = [f"{number:01024}" for number in range(1000)]


def changes(count, **fields):
    return [pb.Change(key=str(number), **fields) for number in range(count)]


def of_size(size_bytes, keys=("a", "b"), **fields):
    """A transaction with exactly this size."""
    command = transaction(*(pb.Change(key=key, value=b"") for key in keys), **fields)
    command.transaction.changes[0].value = bytes(MIB // 2 if len(keys) > 2 else MIB)
    last = command.transaction.changes[-1]
    for _ in range(3):
        last.value = bytes(len(last.value) + size_bytes - command.transaction.ByteSize())
    assert command.transaction.ByteSize() == size_bytes
    return command


def records(count):
    return pb.Part(topic="topic", records=[pb.Record()] * count)


BOUNDARIES = {
    "key": (1024, lambda n: put("ü" + "k" * (n - 2))),
    "value": (MIB, lambda n: put("k", bytes(n))),
    "time to live": (limits.MAX_TTL_MS, lambda n: put("k", ttl_ms=n)),
    "short lease": (0, lambda n: grant(ttl_ms=100 - n)),
    "long lease": (limits.MAX_TTL_MS, lambda n: grant(ttl_ms=n)),
    "name of a lock": (1024, lambda n: grant("l" * n)),
    "value of a holder": (4096, lambda n: grant("l", value="v" * n)),
    "token": ((1 << 63) - 1, lambda n: transaction(fencing_token=n)),
    "request id": (64, lambda n: pb.Command(request_id=bytes(n), revoke=1)),
    "changes": (
        1000,
        lambda n: transaction(*changes(500), parts=[pb.Part(topic="u", changes=changes(n - 500))]),
    ),
    "records": (100_000, lambda n: transaction(parts=[records(n)])),
    "conditions": (1000, lambda n: transaction(comparisons=[{"key": "k", "revision": 0}] * n)),
    "transaction": (2 * MIB, of_size),
}


@pytest.mark.parametrize("name", BOUNDARIES)
@simulated
async def test_a_command_is_accepted_at_a_limit_and_refused_beyond_it(name):
    limit, command = BOUNDARIES[name]
    refused, accepted = await server_of(ListLog()).write([command(limit + 1), command(limit)])
    assert isinstance(refused, InvalidArgument)
    assert isinstance(accepted, pb.Result)


@pytest.mark.parametrize(
    ("message", "command"),
    [
        ("is empty", pb.Command()),
        ("1 to 1024 bytes", put("")),
        ("only once", transaction(*changes(1), *changes(1))),
        ("not both", put("k", ttl_ms=1, lease=1)),
        ("cannot expire", put("k", None, ttl_ms=1)),
        ("expects nothing", transaction(comparisons=[{"key": "k"}])),
        ("only one part", transaction(parts=[records(1), records(1)])),
        ("either changes or records", transaction(parts=[records(0)])),
        ("have a lease here", transaction(parts=[{"changes": changes(1, value=b"", lease=1)}])),
        ("its own transaction", transaction(parts=[{"topic": "t", "changes": changes(1)}])),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
@simulated
async def test_a_command_that_makes_no_sense_changes_nothing(message, command):
    log = ListLog()
    (refused,) = await server_of(log).write([command])
    assert isinstance(refused, InvalidArgument)
    assert message in str(refused)
    assert log.end == 0


@simulated
async def test_the_largest_commands_fit_into_a_batch_that_is_almost_full():
    log, token = ListLog(), limits.MAX_TOKEN
    table = server_of(log, group=900_000)

    async def after_filling(command):
        command.request_id = b"%64d" % log.end
        before = len(log.batches)
        results = await table.write([put("k", bytes(server._BATCH_BYTES - 100)), command])
        assert len(log.batches) == before + 1
        assert log.batches[-1].header.record_count > 2000
        assert 2.5 * MIB < len(log.batches[-1].body) <= MAX_BODY_BYTES
        return results[1]

    # Each deletion stores the token in a second record, and each write removes that.
    await table.write([transaction(*(pb.Change(key=k) for k in LONG_KEYS), fencing_token=token)])
    lease = (await table.write([grant()]))[0].lease
    largest = of_size(2 * MIB - 12_000, LONG_KEYS, fencing_token=token)
    for change in largest.transaction.changes:
        change.lease = lease
    assert 2 * MIB - 3000 < largest.transaction.ByteSize() <= 2 * MIB
    await after_filling(largest)
    one_more, again = await table.write([put("k", lease=lease), put(LONG_KEYS[1], lease=lease)])
    assert "at most 1000 keys" in str(one_more)
    assert again.revision
    await after_filling(pb.Command(revoke=lease))


@simulated
async def test_a_delivery_has_as_many_parts_as_fit():
    class Targets:
        def resolve(self, part):
            pass

        async def deliver(self, request):
            requests.append(request)
            await target.deliver(request)
            await target.deliver(request)
            return True

    def part(*changes):
        return transaction(parts=[pb.Part(topic="other", changes=changes)])

    requests, log = [], ListLog()
    source, target = server_of(ListLog(), 2, Targets()), server_of(log)
    await target.write([transaction(*(pb.Change(key=k) for k in LONG_KEYS), fencing_token=1)])
    largest = part(*of_size(2 * MIB - 20, LONG_KEYS).transaction.changes)
    small = [part(*changes(count, value=b"")) for count in (1, 500, 500)]
    results = await source.write([*small, largest, small[0]])
    assert not any(each.has_pending_parts for each in results)
    assert [len(each.parts) for each in requests] == [2, 1, 1, 1]
    assert len(log.batches) == 1 + len(requests)
    assert max(each.ByteSize() for each in requests) <= limits.MAX_DELIVERY_BYTES
    assert max(len(each.body) for each in log.batches) <= MAX_BODY_BYTES


@simulated
async def test_reads_and_calls_have_limits(monkeypatch):
    table = server_of(ListLog())
    await table.write([put(str(number), bytes(MIB - 1)) for number in range(9)])
    keys = [str(number) for number in range(1001)]
    assert len((await table.get(pb.GetRequest(keys=keys[1:]))).entries) == 8
    for call, message in [
        (table.get(pb.GetRequest(keys=keys[:9])), "read fewer keys"),
        (table.get(pb.GetRequest(keys=keys)), "at most 1000"),
        (table.write([put("k")] * 1001), "at most 1000"),
        (table.history(pb.HistoryRequest(key="k", cursor=10)), "cursor"),
    ]:
        with pytest.raises(InvalidArgument, match=message):
            await call
    page = await table.list(pb.ListRequest())
    assert (len(page.entries), page.has_more) == (4, True)
    monkeypatch.setattr(server, "_PAGE_ENTRIES", 2)
    for after, has_more in [("5", True), ("6", False)]:
        page = await table.list(pb.ListRequest(after=after, limit=3))
        assert (len(page.entries), page.has_more) == (2, has_more)


@simulated
async def test_a_full_table_accepts_only_what_does_not_make_it_larger(monkeypatch):
    table = server_of(ListLog())
    _, _, granted = await table.write([put("a", b"12"), put("b"), grant()])
    monkeypatch.setattr(limits, "MAX_TABLE_BYTES", 1)
    fenced = transaction(pb.Change(key="absent"), fencing_token=1)
    growing = [put("c"), put("a", b"123"), grant(), transaction(parts=[records(1)]), fenced]
    assert [type(each) for each in await table.write(growing)] == [TableFull] * 5
    others = [put("a", b"21"), put("b", None), pb.Command(renew=granted.lease)]
    assert all(each.revision for each in await table.write(others))


@simulated
async def test_queues_and_pending_transactions_have_limits(monkeypatch):
    monkeypatch.setattr(limits, "MAX_LOCK_QUEUE", 2)
    monkeypatch.setattr(limits, "MAX_PENDING_TRANSACTIONS", 2)
    table = server_of(ListLog())
    running = asyncio.create_task(table.run())
    for command in (grant("l"), transaction(parts=[records(1)])):
        outcomes = await table.write([command] * 3 + [grant(), put("k")])
        assert [isinstance(each, Overloaded) for each in outcomes] == [0, 0, 1, 0, 0]
    assert outcomes[0].has_pending_parts
    running.cancel()


@simulated
async def test_tokens_do_not_exceed_63_bits():
    (last,) = await server_of(ListLog(), group=922_337).write([grant()])
    (refused,) = await server_of(ListLog(), group=922_338).write([grant()])
    assert last.lease <= limits.MAX_TOKEN
    assert isinstance(refused, InvalidArgument)
