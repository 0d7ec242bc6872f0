"""The test client raises the exceptions of handlers."""

import asyncio

import pytest
from faststream import AckPolicy, ExceptionMiddleware
from faststream.exceptions import AckMessage, RejectMessage, SkipMessage, SubscriberNotFound
from pydantic import ValidationError

from quorumlog_faststream import QuorumlogBroker, TestQuorumlogBroker


@pytest.mark.parametrize("options", [{}, {"group": "g"}, {"queue": "q"}], ids=str)
async def test_publish_raises_what_no_middleware_suppresses(options):
    middleware = ExceptionMiddleware({KeyError: lambda error: None})
    broker = QuorumlogBroker(logger=None, middlewares=[middleware])
    errors = [TimeoutError("late"), KeyError(), AckMessage(), RejectMessage(), SkipMessage()]
    subscriber = broker.subscriber("t", ack_policy=AckPolicy.REJECT_ON_ERROR, **options)

    @subscriber(filter=lambda message: message.body != b"filtered")
    async def handle(number: int) -> None:
        raise errors[number]

    async with TestQuorumlogBroker(broker):
        with pytest.raises(TimeoutError) as raised:
            await broker.publish(0, "t")
        assert raised.value is errors[0]
        with pytest.raises(ValidationError):
            await broker.publish("no number", "t")
        with pytest.raises(SubscriberNotFound):
            await broker.publish("filtered", "t")
        await broker.publish_batch(1, 2, 3, 4, topic="t")


async def test_the_error_of_a_later_handler_reaches_only_the_publish_that_caused_it():
    broker = QuorumlogBroker(logger=None)

    @broker.subscriber("first")
    @broker.publisher("second")
    async def forward(number: int) -> int:
        return number

    @broker.subscriber("second", queue="q")
    def invert(number: int) -> float:
        return 1 / number

    async with TestQuorumlogBroker(broker):
        calls = (broker.publish(number, "first") for number in (1, 0, 2))
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert [isinstance(each, ZeroDivisionError) for each in results] == [False, True, False]


async def test_an_error_that_holds_up_a_group_is_raised_instead_of_the_timeout():
    broker = QuorumlogBroker(logger=None)

    @broker.subscriber("t", group="g")
    async def invert(number: int) -> float:
        return 1 / number

    async with TestQuorumlogBroker(broker, wait_s=3):
        with pytest.raises(ZeroDivisionError):
            await broker.publish_batch(0, 1, topic="t")
