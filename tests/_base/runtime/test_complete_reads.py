"""The ends of reads. ``tests/interruptions`` has the reads that are interrupted."""

import pytest

from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog.errors import Closed
from support.swept_calls import done, take


@complete_read
def _quotients(divisors):
    for divisor in divisors:
        yield 6 // divisor


@complete_read
async def _async_quotients(divisors):
    for divisor in divisors:
        yield 6 // divisor


both_kinds = pytest.mark.parametrize("read", [_quotients, _async_quotients])


@both_kinds
async def test_a_complete_read_stays_at_its_end(read):
    items = read([1, 2])
    assert await take(items, []) == [6, 3]
    assert await take(items, []) == []


@both_kinds
async def test_a_failed_read_raises_until_it_is_closed(read):
    items = read([0, 1])
    for error in (ZeroDivisionError, Closed, Closed):
        with pytest.raises(error):
            await take(items, [])
    await done(items.close() if read is _quotients else items.aclose())
    assert await take(items, []) == []


@pytest.mark.parametrize("taken_count", [0, 1, 5])
async def test_an_exception_between_two_items_ends_the_read(taken_count):
    items = _async_quotients([1] * 10)
    for _ in range(taken_count):
        await anext(items)
    with pytest.raises(TimeoutError):
        await items.athrow(TimeoutError())
    with pytest.raises(Closed):
        await anext(items)
