"""Groups, queues and their acknowledgements, on a node in memory."""

import asyncio
import functools
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar

import pytest
from faststream import AckPolicy, ExceptionMiddleware
from faststream.exceptions import NackMessage, RejectMessage, SetupError, SkipMessage, StopConsume

from quorumlog import RetryLater, UnknownTopic
from quorumlog.testing import MemoryNode
from quorumlog_faststream import (
    QuorumlogBroker,
    QuorumlogMessage,
    QuorumlogRouter,
    TestQuorumlogBroker,
)


@pytest.fixture
def broker():
    return QuorumlogBroker(logger=None, graceful_timeout=0.2)


async def until(condition):
    while not condition():  # noqa: ASYNC110  # the conditions have no events
        await asyncio.sleep(0.005)


async def dead_letters(broker, count):
    while True:
        found = [each async for each in broker.client.group("q").dead_letters("t")]
        if len(found) >= count:
            return found
        await asyncio.sleep(0.01)


async def lag(broker, group):
    return (await broker.client.group(group).describe()).lag


async def test_members_of_a_group_share_records_and_other_subscribers_get_all(broker) -> None:
    seen = {name: [] for name in ("first", "second", "other", "plain")}
    for name, group in zip(seen, ("g", "g", "other", None), strict=True):

        def handler_of(numbers):
            async def handle(number: int) -> None:
                numbers.append(number)

            return handle

        broker.subscriber("t", group=group)(handler_of(seen[name]))
    async with TestQuorumlogBroker(broker, partitions=2):
        count = 0
        while not (seen["first"] and seen["second"]):
            await broker.publish(count, "t", partition=count % 2)
            count += 1
    assert sorted(seen["first"] + seen["second"]) == list(range(count))
    assert seen["other"] == seen["plain"] == list(range(count))


@pytest.mark.parametrize("options", [{"group": "g"}, {}], ids=["group", "plain"])
@pytest.mark.parametrize(
    "policy", [{}, {"ack_policy": AckPolicy.MANUAL}], ids=["default", "manual"]
)
async def test_a_failure_repeats_the_record_before_the_next_one(broker, options, policy) -> None:
    seen = []

    @broker.subscriber("t", retry_delay_s=0.01, **options, **policy)
    async def handle(body: str, message: QuorumlogMessage) -> None:
        seen.append((body, message.attempt))
        if body == "a" and message.attempt < 3:
            raise OSError
        await message.ack()

    async with TestQuorumlogBroker(broker, raise_errors=False):
        await broker.publish_batch("a", "b", topic="t")
    assert seen == [("a", 1), ("a", 2), ("a", 3), ("b", 1)]


async def test_a_record_whose_parser_fails_comes_again() -> None:
    async def parser(delivery, original):
        if delivery.record.offset == 0 and delivery.attempt == 1:
            raise ConnectionError("the schema registry is down")
        return await original(delivery)

    broker, seen = QuorumlogBroker(logger=None, parser=parser), []

    @broker.subscriber("t", group="g", retry_delay_s=0.01)
    async def handle(body: str) -> None:
        seen.append(body)

    async with TestQuorumlogBroker(broker, raise_errors=False):
        await broker.publish_batch("a", "b", topic="t")
    assert seen == ["a", "b"]


@pytest.mark.parametrize(
    ("policy", "error", "expected_lag"),
    [
        (AckPolicy.REJECT_ON_ERROR, OSError(), 0),
        (AckPolicy.ACK, OSError(), 0),
        (AckPolicy.ACK_FIRST, None, 0),
        (AckPolicy.NACK_ON_ERROR, OSError(), 1),
        (AckPolicy.NACK_ON_ERROR, None, 1),
        (AckPolicy.NACK_ON_ERROR, asyncio.CancelledError(), 1),
        (AckPolicy.MANUAL, OSError(), 1),
    ],
)
@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_stop_stores_only_what_is_finished(broker, kind, policy, error, expected_lag):
    """Without an error, the handler never ends, and is cancelled."""
    began = asyncio.Event()
    subscriber = broker.subscriber("t", ack_policy=policy, retry_delay_s=60, **{kind: "g"})

    @subscriber
    async def handle(body: str) -> None:
        began.set()
        if error is None:
            await asyncio.Event().wait()
        raise error

    async with TestQuorumlogBroker(broker, wait_s=None):
        await broker.publish("a", "t")
        await began.wait()
        await subscriber.stop()
        assert await lag(broker, "g") == expected_lag


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_stop_waits_for_the_handler_and_a_restart_continues_after_it(kind) -> None:
    broker, seen = QuorumlogBroker(logger=None), []
    subscriber = broker.subscriber("t", **{kind: "g"})
    may_end = asyncio.Event()

    @subscriber
    async def handle(body: str, message: QuorumlogMessage) -> None:
        seen.append((body, message.attempt))
        await may_end.wait()

    async with TestQuorumlogBroker(broker, wait_s=None):
        await broker.publish_batch("a", "b", topic="t")
        await until(lambda: seen)
        stopping = asyncio.create_task(subscriber.stop())
        await until(lambda: not subscriber.running)
        may_end.set()
        await stopping
        assert seen == [("a", 1)]
        await subscriber.start()
        await until(lambda: len(seen) == 2)
    assert seen == [("a", 1), ("b", 1)]


async def test_a_queue_retries_and_keeps_dead_letters_with_their_reasons(broker) -> None:
    errors = {
        "fails": ValueError("no such user"),
        "rejected": RejectMessage(reason="spam"),
        "nacked": NackMessage(delay_s=0, reason="busy"),
        "skipped": SkipMessage(),
    }

    @broker.subscriber("t", queue="q", max_attempts=2, retry_delay_s=0.01)
    async def handle(body: str) -> None:
        if body in errors:
            raise errors[body]

    async with TestQuorumlogBroker(broker, raise_errors=False):
        await broker.publish_batch(*errors, "good", topic="t")
        found = await dead_letters(broker, 4)
        assert handle.mock.call_count == 8
    assert {each.record.value: (each.attempts, each.reason) for each in found} == {
        b"fails": (2, "ValueError: no such user"),
        b"rejected": (1, "spam"),
        b"nacked": (2, "busy"),
        b"skipped": (2, "the handler has not acknowledged the message"),
    }


async def test_a_message_that_cannot_be_decoded_becomes_a_dead_letter(broker) -> None:
    @broker.subscriber("t", queue="q", ack_policy=AckPolicy.REJECT_ON_ERROR)
    async def handle(body: int) -> None: ...

    async with TestQuorumlogBroker(broker, raise_errors=False):
        await broker.publish(b"{", "t", headers={"content-type": "application/json", "h": b"\xff"})
        assert "JSONDecodeError" in (await dead_letters(broker, 1))[0].reason


async def test_workers_of_a_queue_run_at_once_on_one_partition(broker) -> None:
    barrier = asyncio.Barrier(3)

    @broker.subscriber("t", queue="q", max_workers=3)
    async def handle(body: int) -> None:
        await barrier.wait()

    async with TestQuorumlogBroker(broker):
        await broker.publish(0, "t", delay_s=60)
        await broker.publish_batch(1, 2, 3, topic="t")
        assert await lag(broker, "q") == 1


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_router_gets_the_manual_policy_of_its_broker(kind) -> None:
    router = QuorumlogRouter()

    @router.subscriber("t", **{kind: "g"})
    async def handle(body: str, message: QuorumlogMessage) -> None:
        if body == "ack":
            await message.ack()
            await message.nack()

    broker = QuorumlogBroker(logger=None, ack_policy=AckPolicy.MANUAL, routers=[router])
    async with TestQuorumlogBroker(broker):
        await broker.publish_batch("ack", "no ack", topic="t")
        assert await lag(broker, "g") == 1


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_handler_includes_the_task_that_it_returns(broker, kind) -> None:
    began = asyncio.Event()

    async def store() -> None:
        began.set()
        raise OSError("the database is down")

    subscriber = broker.subscriber("t", retry_delay_s=60, **{kind: "g"})

    @subscriber
    async def handle(body: str):
        return asyncio.create_task(store())

    async with TestQuorumlogBroker(broker, wait_s=None):
        await broker.publish("a", "t")
        await began.wait()
        await subscriber.stop()
        assert await lag(broker, "g") == 1


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_subscriber_without_a_handler_returns_its_messages(broker, kind) -> None:
    subscriber = broker.subscriber("t", **{kind: "g"})
    async with TestQuorumlogBroker(broker):
        assert await subscriber.get_one(timeout=0.01) is None
        await broker.publish({"n": 1}, "t")
        await (await subscriber.get_one()).nack(delay_s=0)
        async for message in subscriber:
            assert (await message.decode(), message.attempt) == ({"n": 1}, 2)
            await message.ack()
            await subscriber.stop()
        assert await lag(broker, "g") == 0


async def test_a_handler_can_stop_its_subscriber(broker) -> None:
    @broker.subscriber("t", queue="q")
    async def handle(body: int) -> None:
        raise StopConsume

    async with TestQuorumlogBroker(broker):
        with pytest.raises(StopConsume):
            await broker.publish_batch(1, 2, topic="t")
        handle.mock.assert_called_once_with(1)


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_subscriber_needs_its_topic_and_follows_a_new_one(kind, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog_faststream.subscriber._REOPEN_S", 0.01)
    async with MemoryNode() as node:
        broker, seen = QuorumlogBroker(node.address, logger=None), []

        @broker.subscriber("t", **{kind: "g"})
        async def handle(body: str) -> None:
            seen.append(body)

        with pytest.raises(UnknownTopic):
            await broker.start()
        assert not await broker.ping()
        async with broker:
            await broker.client.create_topic("t")
            await broker.start()
            assert await broker.ping()
            await broker.publish("old", "t")
            await until(lambda: seen)
            await broker.client.delete_topic("t")
            with pytest.raises(UnknownTopic):
                await broker.publish("lost", "t")
            await broker.client.create_topic("t")
            await broker.publish("new", "t")
            await until(lambda: "new" in seen)


@pytest.mark.parametrize(
    "options",
    [
        {"group": "g", "queue": "q"},
        {"group": "g", "max_workers": 2},
        {"max_attempts": 3},
        {"queue": "q", "max_workers": 0},
    ],
)
def test_options_that_do_not_fit_are_refused(broker, options) -> None:
    with pytest.raises(SetupError):
        broker.subscriber("t", **options)


def decorated(function, then=lambda result: result):
    return functools.wraps(function)(lambda body: then(function(body)))


async def test_variables_and_unusual_errors_of_a_handler_do_not_reach_the_next(broker) -> None:
    class Panic(BaseException):
        pass

    seen, tenant = [], ContextVar("tenant", default=None)

    @broker.subscriber("t", queue="q", max_attempts=1)
    async def handle(body: "int") -> None:
        seen.append(tenant.get())
        tenant.set(body)
        if body == 0:
            raise Panic("index out of range")
        if body == 1:
            asyncio.current_task().cancel()
            await asyncio.sleep(0)

    async with TestQuorumlogBroker(broker):
        await broker.publish_batch(0, 1, 2, topic="t")
        reasons = [each.reason for each in await dead_letters(broker, 2)]
    assert (seen, reasons) == ([None] * 3, ["Panic: index out of range", "CancelledError"])


async def test_an_attempt_that_a_stop_cuts_off_does_not_count(broker) -> None:
    attempts, subscriber = [], broker.subscriber("t", queue="q")

    @subscriber
    async def handle(body: str, message: QuorumlogMessage) -> None:
        attempts.append(message.attempt)
        await asyncio.Event().wait()

    async with TestQuorumlogBroker(broker, wait_s=None):
        await broker.publish("a", "t")
        await until(lambda: attempts)
        await subscriber.stop()
        await subscriber.start()
        await until(lambda: attempts[1:])
    assert attempts == [1, 1]


@pytest.mark.parametrize("then", [lambda result: result, asyncio.run], ids=["returns", "runs"])
async def test_a_handler_behind_a_plain_decorator_runs(broker, then) -> None:
    async def handle(body: "int") -> None:
        seen.append(body)

    seen = []
    broker.subscriber("t", queue="q")(decorated(handle, then))
    async with TestQuorumlogBroker(broker):
        await broker.publish("1", "t")
    assert seen == [1]


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_message_waits_for_the_executor_of_its_decorator(broker, is_async) -> None:
    def fail(body: "int") -> None:
        raise OSError("in the pool")

    async def fail_async(body: "int") -> None:
        fail(body)

    with ThreadPoolExecutor() as pool:
        handler = functools.wraps(fail)(lambda body: pool.submit(fail, body))
        if is_async:
            handler = decorated(fail_async, functools.partial(pool.submit, asyncio.run))
        broker.subscriber("t", queue="q", max_attempts=1)(handler)
        async with TestQuorumlogBroker(broker, raise_errors=False):
            await broker.publish(1, "t")
            assert [each.reason for each in await dead_letters(broker, 1)] == [
                "OSError: in the pool"
            ]


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_handler_that_does_not_run_is_refused_and_its_record_remains(broker, kind) -> None:
    def generator(body):
        yield

    subscriber = broker.subscriber("t", ack_policy=AckPolicy.ACK, **{kind: "g"})
    subscriber(decorated(generator))
    async with TestQuorumlogBroker(broker, raise_errors=False):
        await broker.publish(1, "t")
        assert not subscriber.running
        await subscriber.stop()
        assert await lag(broker, "g") == 1
        (other := broker.subscriber("t"))(generator)
        with pytest.raises(SetupError, match="the handler generator is a generator"):
            await other.start()


@pytest.mark.parametrize("kind", ["group", "queue"])
async def test_a_refused_output_without_the_handlers_context_repeats_the_message(broker, kind):
    producers = []

    @broker.subscriber("t", **{kind: "g"})
    async def handle(body: str) -> None:
        producer = broker.client.producer("out", fencing_token=len(producers) + 1)
        await asyncio.create_task(producer.produce(b""), context=Context())
        producers.append(producer)

    async with TestQuorumlogBroker(broker, raise_errors=False):
        await broker.client.create_topic("out")
        await broker.client.fence("out", 0, 2)
        await broker.publish("a", "t")
        await until(lambda: len(producers) == 2)
        producers[0].abort()
        await producers[1].close()
        assert await broker.client.offset("out", 0, "latest") == 1


@pytest.mark.parametrize("policy", sorted(set(AckPolicy) - {AckPolicy.ACK_FIRST}))
@pytest.mark.parametrize(
    "options", [{"group": "g"}, {"queue": "q", "max_attempts": 1, "ordered": True}, {}], ids=str
)
async def test_retry_later_uses_no_attempt_and_keeps_the_order(broker, options, policy) -> None:
    seen = []

    @broker.subscriber("t", ack_policy=policy, retry_delay_s=3600, **options)
    async def handle(body: str, message: QuorumlogMessage) -> None:
        seen.append((body, message.attempt))
        if len(seen) < 3:
            raise RetryLater("the database is down", delay_s=0.01)
        await message.ack()

    async with TestQuorumlogBroker(broker):
        for body in "ab":
            await broker.publish(body, "t", key=b"k")
    assert seen == [("a", 1)] * 3 + [("b", 1)]


@pytest.mark.parametrize("raised", [OSError, RetryLater])
async def test_a_middleware_may_raise_or_suppress_retry_later(raised) -> None:
    async def on_error(error: Exception) -> None:
        if isinstance(error, OSError):
            raise RetryLater

    seen = []
    broker = QuorumlogBroker(logger=None, middlewares=[ExceptionMiddleware({Exception: on_error})])

    @broker.subscriber("t", group="g", retry_delay_s=0.01)
    async def handle(body: str) -> None:
        seen.append(body)
        if len(seen) == 1:
            raise raised

    async with TestQuorumlogBroker(broker):
        await broker.publish_batch("a", "b", topic="t")
    assert seen == ["a", "a", "b"]


async def test_a_refused_output_of_one_subscriber_repeats_no_message_of_another(broker) -> None:
    seen, has_begun, is_refused = [], asyncio.Event(), asyncio.Event()

    @broker.subscriber("t", group="writer")
    async def write(body: str) -> None:
        await has_begun.wait()
        if not is_refused.is_set():
            producer = broker.client.producer("out", fencing_token=1)
            await producer.produce(b"", lambda _: is_refused.set())

    @broker.subscriber("t", group="reader")
    async def read(body: str) -> None:
        seen.append(body)
        has_begun.set()
        await is_refused.wait()

    async with TestQuorumlogBroker(broker, raise_errors=False):
        await broker.client.create_topic("out")
        await broker.client.fence("out", 0, 2)
        await broker.publish("a", "t")
        await broker.publish("b", "t")
        await until(lambda: "b" in seen)
    assert seen == ["a", "b"]
