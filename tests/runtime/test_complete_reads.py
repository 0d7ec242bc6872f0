"""The ends of reads. ``tests/interruptions`` has the reads that are interrupted."""

import pytest

from quorumlog.errors import Closed
from quorumlog.runtime.complete_reads import complete_read
from support.swept_calls import done, take


@complete_read
def _quotients(divisors):
    for divisor in divisors:
        yield 6 // divisor


@complete_read
async def _async_quotients(divisors):
    for divisor in divisors:
        yield 6 // divisor


pytestmark = pytest.mark.parametrize("read", [_quotients, _async_quotients])


async def test_a_complete_read_stays_at_its_end(read):
    items = read([1, 2])
    assert await take(items, []) == [6, 3]
    assert await take(items, []) == []


async def test_a_failed_read_raises_until_it_is_closed(read):
    items = read([0, 1])
    for error in (ZeroDivisionError, Closed, Closed):
        with pytest.raises(error):
            await take(items, [])
    await done(items.close() if read is _quotients else items.aclose())
    assert await take(items, []) == []
