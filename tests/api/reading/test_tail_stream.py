"""Several subscriptions in one Tail stream."""

import asyncio
from contextlib import aclosing
from itertools import product

import pytest

from quorumlog.api.log_service import LogService
from quorumlog.api.reading import tail_encoder, tail_stream
from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.broker.limits import Limits
from quorumlog.types import MAX_PACKED_BYTES
from support.handler_calls import duplex_of, failure, settle
from support.requests import produce, values_of


class Call:
    """The client's side of the call. It reads only when it is told to."""

    def __init__(self, cluster, service=None):
        self.service = service or LogService(cluster.broker)
        self.requests = asyncio.Queue()
        self.duplex = duplex_of(self._requests())
        self.responses = self.service.Tail(self.duplex, LOCAL_CALLER)

    async def _requests(self):
        while (request := await self.requests.get()) is not None:
            yield request

    def subscribe(self, number, partition=0, topic="t", offset=0, follow=True, **fields):
        start = pb.Start(offset=offset)
        consume = pb.ConsumeRequest(
            topic=topic, partition=partition, start=start, follow=follow, **fields
        )
        self.requests.put_nowait(pb.TailRequest(id=number, consume=consume))

    async def append(self, value, partition=0):
        await self.service.Produce(produce(value, partition=partition), LOCAL_CALLER)

    async def read(self):
        """Return the ids and values in the next message. None: the subscription has ended."""
        return deliveries_in(await anext(self.responses))


def deliveries_in(message):
    return [
        (number, values_of(pb.FetchResponse.FromString(encoded)) if encoded else None)
        for delivery in pb.TailResponse.FromString(message.SerializeToString()).deliveries
        for number, encoded in product(delivery.ids, [delivery.response])
    ]


@pytest.fixture
async def call(cluster):
    call = Call(cluster)
    async with aclosing(call.responses):
        yield call


async def test_subscriptions_get_their_own_records_and_share_a_message(call):
    for number, partition in ((7, 0), (8, 1), (9, 0)):
        call.subscribe(number, partition)
    reading = asyncio.create_task(call.read())
    await settle()
    await call.append(b"a")
    assert await reading == [(7, [b"a"]), (9, [b"a"])]
    await call.append(b"b", partition=1)
    assert await call.read() == [(8, [b"b"])]


@pytest.fixture
def reads(cluster):
    """The offsets at which the broker has read."""
    offsets, read = [], cluster.broker.fetcher._range_around

    def listed(replica, offset, isolation):
        offsets.append(offset)
        return read(replica, offset, isolation)

    cluster.broker.fetcher._range_around = listed
    return offsets


async def test_subscriptions_at_one_offset_share_their_reads_until_the_last_one_ends(call, reads):
    await call.append(b"a")
    for number in (1, 2, 3):
        call.subscribe(number)
    assert await call.read() == [(1, [b"a"]), (2, [b"a"]), (3, [b"a"])]
    call.requests.put_nowait(pb.TailRequest(id=1))
    await settle()
    await call.append(b"b")
    assert await call.read() == [(2, [b"b"]), (3, [b"b"])]
    for number in (2, 3):
        call.requests.put_nowait(pb.TailRequest(id=number))
    await settle()
    await call.append(b"c")
    await settle()
    assert sorted(reads) == [0, 0, 0, 1]


@pytest.mark.parametrize("ending", [1, 2])
async def test_a_subscription_that_does_not_follow_shares_no_later_read(call, reads, ending):
    await call.append(b"a")
    for number in (1, 2):
        call.subscribe(number, follow=number != ending)
    assert set(map(str, await call.read())) == {"(1, [b'a'])", "(2, [b'a'])", f"({ending}, None)"}
    await call.append(b"b")
    assert await call.read() == [(3 - ending, [b"b"])]


async def test_an_error_ends_all_subscriptions_that_share_a_read(cluster, call, reads):
    await call.append(b"a")
    for number in (1, 2):
        call.subscribe(number)
    await call.read()
    await call.append(b"b")
    await cluster.lead("t", "b")
    assert await call.read() == [(1, [b"b"]), (2, [b"b"]), (1, None), (2, None)]


async def test_a_cancelled_subscription_gets_nothing_and_frees_its_id(call):
    call.subscribe(1)
    for number in (1, 1, 0):
        call.requests.put_nowait(pb.TailRequest(id=number))
    call.subscribe(1, partition=1)
    reading = asyncio.create_task(call.read())
    await settle()
    await call.append(b"a")
    await call.append(b"b", partition=1)
    assert await reading == [(1, [b"b"])]


@pytest.mark.parametrize("refused", [{"topic": "missing"}, {"partition": 2}, {"offset": 5}])
async def test_an_error_ends_only_its_subscription(call, refused):
    call.subscribe(1)
    call.subscribe(2, **refused)
    assert await call.read() == [(2, None)]
    await call.append(b"a")
    assert await call.read() == [(1, [b"a"])]


async def test_a_subscription_that_does_not_follow_ends_after_its_records(call):
    await call.append(b"a")
    call.subscribe(1, follow=False)
    assert await call.read() == [(1, [b"a"]), (1, None)]


async def test_nothing_is_read_for_a_client_that_does_not_read(cluster, call, monkeypatch):
    monkeypatch.setattr(tail_stream, "MAX_UNSENT_BYTES", MAX_PACKED_BYTES)
    values = [bytes([number]) * MAX_PACKED_BYTES for number in range(10)]
    for value in values:
        await call.append(value)
    call.subscribe(1, max_bytes=1)
    received = await call.read()
    await settle()
    assert len(cluster.fetches) == 1
    while len(received) < len(values):
        received += await call.read()
    assert received == [(1, [value]) for value in values]


async def test_subscriptions_at_the_end_have_no_task_and_share_their_heartbeats(call):
    for partition in (0, 1):
        await call.append(b"a", partition)
    call.subscribe(0, topic="missing")
    await call.read()
    before = asyncio.all_tasks()
    for partition in (0, 1):
        call.subscribe(partition, partition)
    assert await call.read() == [(0, [b"a"]), (1, [b"a"])]
    await settle()
    assert asyncio.all_tasks() == before
    for _ in range(2):
        async with asyncio.timeout(Limits().heartbeat_s + 0.1):  # in virtual time
            assert await call.read() == [(0, []), (1, [])]
    await asyncio.gather(call.append(b"b", 0), call.append(b"c", 1))
    assert await call.read() == [(0, [b"b"]), (1, [b"c"])]
    assert asyncio.all_tasks() == before


async def test_a_pass_sends_at_once_and_never_overtakes_a_message_that_waits(call):
    def send_now(message):
        if is_writable:
            sent.append(deliveries_in(message))
        return is_writable

    sent, is_writable, call.duplex.send_now = [], True, send_now
    for partition in (0, 1):
        await call.append(b"a", partition)
        call.subscribe(partition, partition)
    await call.read()
    waiting = asyncio.create_task(call.read())
    await settle()
    await asyncio.gather(call.append(b"b", 0), call.append(b"c", 1))
    await settle()
    assert sent == [[(0, [b"b"]), (1, [b"c"])]]
    is_writable = False
    await call.append(b"d")
    assert await waiting == [(0, [b"d"])]
    is_writable = True
    await call.append(b"e")
    await settle()
    assert await call.read() == [(0, [b"e"])]
    assert len(sent) == 1


def test_a_message_is_what_protobuf_would_decode():
    deliveries = [([0], b""), ([1, 300, 20_000, (1 << 64) - 1], b"a"), ([2], bytes(20_000))]
    expected = [{"ids": ids, "response": response} for ids, response in deliveries]
    encoded = tail_encoder.TailMessage(deliveries).SerializeToString()
    assert pb.TailResponse.FromString(encoded) == pb.TailResponse(deliveries=expected)


@pytest.mark.long
async def test_heartbeats_do_not_pile_up_for_a_client_that_does_not_read(call, monkeypatch):
    monkeypatch.setattr(tail_stream, "MAX_UNSENT_BYTES", 50)
    await call.append(b"a")
    call.subscribe(1)
    await call.read()
    await asyncio.sleep(6 * Limits().heartbeat_s)
    assert len(await call.read()) <= 3


@pytest.mark.parametrize(("max_lag_bytes", "count"), [(2000, 1), (10_000, 5)])
async def test_a_subscription_ends_if_it_is_further_behind_than_it_allows(
    call, max_lag_bytes, count
):
    for _ in range(5):
        await call.append(b"a" * 1000)
    call.subscribe(1, max_bytes=1, follow=False, max_lag_bytes=max_lag_bytes)
    received = []
    while (1, None) not in received:
        received += await call.read()
    assert len(received) == count + 1


async def test_a_subscription_with_a_backlog_lets_other_tasks_run(cluster, call):
    for _ in range(50):
        await call.append(b"a")
    call.subscribe(1, max_bytes=1)
    reading = asyncio.create_task(call.read())
    while not cluster.fetches:
        await asyncio.sleep(0)
    fetches = len(cluster.fetches)
    received = await reading
    assert fetches == 1
    while len(received) < 50:
        received += await call.read()
    assert received == [(1, [b"a"])] * 50


async def test_failing_subscriptions_of_a_client_that_does_not_read_stop_its_requests(
    call, monkeypatch
):
    monkeypatch.setattr(tail_stream, "MAX_UNSENT_BYTES", 100)
    call.subscribe(0, topic="missing")
    await call.read()
    for number in range(1, 30):
        call.subscribe(number, topic="missing")
        await settle()
    assert call.requests.qsize() > 15


@pytest.mark.parametrize(("ids", "text"), [((1, 1), "exists already"), ((1, 2, 3), "may have 2")])
async def test_a_used_id_and_too_many_subscriptions_are_refused(call, monkeypatch, ids, text):
    monkeypatch.setattr(tail_stream, "MAX_SUBSCRIPTIONS", 2)
    for number in ids:
        call.subscribe(number)
    error = await failure(call.responses)
    assert isinstance(error, InvalidArgument)
    assert text in str(error)


async def test_a_bug_in_the_broker_ends_the_stream(cluster, call):
    cluster.broker.fetch = None
    call.subscribe(1)
    with pytest.raises(TypeError):
        await call.read()


async def test_the_end_of_the_requests_leaves_no_task(call):
    before = asyncio.all_tasks()
    await call.append(b"a")
    call.subscribe(1)
    await call.read()
    call.requests.put_nowait(None)
    assert [each async for each in call.responses] == []
    assert asyncio.all_tasks() == before


@pytest.fixture
async def calls(cluster, call):
    """Three calls of one node that have read the record ``a`` of partition 0."""
    calls = [call, Call(cluster, call.service), Call(cluster, call.service)]
    await call.append(b"a")
    async with aclosing(calls[1].responses), aclosing(calls[2].responses):
        for number, each in enumerate(calls):
            each.subscribe(number)
            assert await each.read() == [(number, [b"a"])]
        await settle()
        yield calls


async def test_calls_share_one_read_after_the_first_has_ended(cluster, reads, calls):
    traffic = cluster.broker._controller.partitions[cluster.group("t")].traffic
    await calls[0].responses.aclose()
    reads.clear()
    await calls[0].append(b"b")
    assert [await each.read() for each in calls[1:]] == [[(1, [b"b"])], [(2, [b"b"])]]
    await settle()
    assert reads == [1]
    assert traffic.fetched_records == 3 + 2


async def test_an_error_ends_the_subscriptions_of_all_calls(cluster, calls):
    await cluster.lead("t", "b")
    assert [await each.read() for each in calls] == [[(number, None)] for number in range(3)]


async def test_a_bug_ends_all_calls_that_share_the_read(cluster, calls):
    cluster.broker.fetcher.read_local = None
    await calls[0].append(b"b")
    await settle()
    for each in calls:
        with pytest.raises(TypeError):
            await each.read()


async def test_a_call_that_does_not_read_stops_no_other_and_misses_nothing(calls, monkeypatch):
    monkeypatch.setattr(tail_stream, "MAX_UNSENT_BYTES", 1500)
    values = [bytes([number]) * 1000 for number in range(6)]
    for value in values:
        await calls[0].append(value)
        assert [await each.read() for each in calls[1:]] == [[(1, [value])], [(2, [value])]]
    received = [value for _, some in await calls[0].read() for value in some]
    assert received == values[:2]
    while len(received) < len(values):
        received += [value for _, some in await calls[0].read() for value in some]
    assert received == values


async def test_calls_within_their_quota_share_a_read(cluster, reads, calls):
    limits = [{"name": "read_bytes_s", "value": 1 << 30}]
    await cluster.propose(set_quota={"subject": "prefix:t", "limits": limits})
    for offset, value in enumerate((b"b", b"c"), 1):
        await calls[0].append(value)
        assert [await each.read() for each in calls] == [[(at, [value])] for at in range(3)]
        await settle()
        assert reads.count(offset) == 1


async def test_calls_beyond_their_quota_wait_and_miss_nothing(cluster, calls):
    limits = [{"name": "read_bytes_s", "value": 1024}]
    await cluster.propose(set_quota={"subject": "prefix:t", "limits": limits})
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    for value in (b"b" * 900, b"c" * 900):
        await calls[0].append(value)
        for each in calls:
            while not (values := [it for _, some in await each.read() for it in some]):
                pass
            assert values == [value]
    assert now_s() - began_s > 3  # in virtual time: five responses, less a burst of one second


async def test_many_calls_get_commits_together_and_a_new_call_joins_them(
    cluster, reads, calls, monkeypatch
):
    monkeypatch.setattr(tail_encoder, "PACED_CALLS", 3)
    monkeypatch.setattr(tail_encoder, "PAUSE_PER_SLOW_CALL_S", 1.0)
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    await calls[0].append(b"b")
    assert [await each.read() for each in calls] == [[(at, [b"b"])] for at in range(3)]
    assert now_s() < began_s + 1
    await calls[0].append(b"c")
    late = Call(cluster, calls[0].service)
    async with aclosing(late.responses):
        late.subscribe(3, offset=2)
        assert await late.read() == [(3, [b"c"])]
        await calls[0].append(b"d")
        assert [await each.read() for each in calls] == [[(at, [b"c", b"d"])] for at in range(3)]
        assert await late.read() == [(3, [b"d"])]
        await calls[0].append(b"e")
        assert await late.read() == [(3, [b"e"])]
        assert reads.count(4) == 1


async def test_the_pause_is_shorter_for_calls_that_send_at_once(calls, monkeypatch):
    async def read_twice(call):
        await call.read()
        return await call.read()

    monkeypatch.setattr(tail_encoder, "PACED_CALLS", 3)
    monkeypatch.setattr(tail_encoder, "PAUSE_PER_CALL_S", 0.1)
    monkeypatch.setattr(tail_encoder, "PAUSE_PER_SLOW_CALL_S", 1.0)
    readers = asyncio.gather(*map(read_twice, calls[1:]))
    await settle()
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    await calls[0].append(b"b")
    await calls[0].append(b"c")
    assert await readers == [[(1, [b"c"])], [(2, [b"c"])]]
    assert now_s() - began_s == pytest.approx(1.2, abs=0.09)  # in virtual time


async def test_paced_calls_share_a_message_only_if_their_ids_are_equal(calls, monkeypatch):
    monkeypatch.setattr(tail_encoder, "PACED_CALLS", 3)
    calls[1].requests.put_nowait(pb.TailRequest(id=1))
    calls[1].subscribe(0, offset=1)
    await settle()
    await calls[0].append(b"b")
    await asyncio.gather(*(each.read() for each in calls))
    messages = asyncio.gather(*(anext(each.responses) for each in calls))
    await settle()
    await calls[0].append(b"c")
    first, same, other = await messages
    assert first is same
    for message, number in ((first, 0), (other, 2)):
        (delivery,) = pb.TailResponse.FromString(message.SerializeToString()).deliveries
        assert delivery.ids == [number]
        assert values_of(pb.FetchResponse.FromString(delivery.response)) == [b"c"]
