"""The batch queue: sequence numbers, order, and outcomes in doubt."""

import asyncio
from collections.abc import Iterator
from unittest.mock import patch

import pytest

from quorumlog.client.models import RunMetadata
from quorumlog.client.producing import accumulator
from quorumlog.client.producing.accumulator import ProducerBatch, ProducerIdentity
from quorumlog.client.producing.batch_queue import MAX_IN_FLIGHT, BatchQueue
from quorumlog.errors import InvalidBatch, OutcomeUnknown, QuorumlogError, Unavailable

ERROR = InvalidBatch("refused")


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


def queue_of(loop: asyncio.AbstractEventLoop, counts: list[int]) -> BatchQueue:
    queue = BatchQueue()
    queue.adopt(ProducerIdentity(7, 0))
    for count in counts:
        queue.open = ProducerBatch(deadline_s=10.0, limit_bytes=100, number=1)
        future: asyncio.Future[RunMetadata] = loop.create_future()
        queue.open.add_chunk(b"x" * count, count, future)
        queue.seal()
    return queue


def take_all(queue: BatchQueue) -> list[ProducerBatch]:
    batches = []
    while (batch := queue.next_batch()) is not None:
        queue.take(batch)
        batches.append(batch)
    return batches


def kinds(lost: list[tuple[ProducerBatch, QuorumlogError]]) -> list[tuple[int, type]]:
    return [(batch.record_count, type(error)) for batch, error in lost]


def test_sequences_count_records_and_at_most_five_batches_are_in_flight(
    loop: asyncio.AbstractEventLoop,
) -> None:
    queue = queue_of(loop, [3, 1, 2, 4, 5, 6, 7])
    batches = take_all(queue)
    assert [batch.sequence for batch in batches] == [0, 3, 4, 6, 10]
    assert len(batches) == MAX_IN_FLIGHT


def test_rewind_keeps_the_order_and_marks_batches_without_response_as_in_doubt(
    loop: asyncio.AbstractEventLoop,
) -> None:
    queue = queue_of(loop, [1, 2, 3])
    batches = take_all(queue)
    batches[0].answer = Unavailable("later")
    attempt = queue.attempt
    queue.rewind()
    assert queue.attempt == attempt + 1
    assert [batch.in_doubt for batch in batches] == [False, True, True]
    assert take_all(queue) == batches
    assert [batch.sequence for batch in batches] == [0, 1, 3]


def test_a_first_batch_that_is_not_in_the_log_fails_alone(
    loop: asyncio.AbstractEventLoop,
) -> None:
    queue = queue_of(loop, [1, 2, 3])
    take_all(queue)[0].answer = ERROR
    queue.rewind()
    assert kinds(queue.give_up_first(ERROR)) == [(1, InvalidBatch)]
    assert queue.identity is None
    queue.adopt(ProducerIdentity(8, 0))
    again = take_all(queue)
    assert [(batch.identity, batch.sequence, batch.in_doubt) for batch in again] == [
        (ProducerIdentity(8, 0), 0, False),
        (ProducerIdentity(8, 0), 2, False),
    ]


def test_a_first_batch_in_doubt_fails_with_all_that_were_sent_after_it(
    loop: asyncio.AbstractEventLoop,
) -> None:
    queue = queue_of(loop, [1, 2, 3, 4, 5, 6])
    take_all(queue)
    queue.rewind()
    assert kinds(queue.give_up_first(ERROR)) == [(n, OutcomeUnknown) for n in (1, 2, 3, 4, 5)]
    assert queue.identity is None
    assert [batch.record_count for batch in queue.waiting] == [6]


def test_a_batch_that_was_never_sent_fails_without_a_new_identity(
    loop: asyncio.AbstractEventLoop,
) -> None:
    queue = queue_of(loop, [1, 2])
    assert kinds(queue.give_up_first(ERROR)) == [(1, InvalidBatch)]
    assert queue.identity == ProducerIdentity(7, 0)


def test_failing_all_batches_distinguishes_those_that_may_be_in_the_log(
    loop: asyncio.AbstractEventLoop,
) -> None:
    queue = queue_of(loop, [1, 2, 3, 4, 5, 6])
    take_all(queue)
    assert kinds(queue.give_up_all(ERROR)) == [
        *((n, OutcomeUnknown) for n in (1, 2, 3, 4, 5)),
        (6, InvalidBatch),
    ]
    assert queue.empty


def test_a_batch_keeps_its_records_if_its_compression_is_interrupted() -> None:
    queue = BatchQueue(compression_level=1)
    batch = queue.open = ProducerBatch(deadline_s=10.0, limit_bytes=100, number=1)
    batch.add_record(b"record", print)
    with (
        patch.object(accumulator, "shrink", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        queue.seal()
    queue.seal()
    assert batch.body == b"record"
