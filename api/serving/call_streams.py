"""Serves a unary method on a stream that stays open.

Starting a gRPC call costs more than sending a message on an open stream. So a client that makes
many small calls keeps a stream (``client/routing/kept_streams.py``), and sends one request at a
time.
"""

from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from time import perf_counter
from typing import TypeVar

from quorumlog._base.runtime.metrics import Histogram
from quorumlog.server.access.callers import Caller

Q = TypeVar("Q")
R = TypeVar("R")


async def one_by_one(
    method: Callable[[Q, Caller], Awaitable[R]],
    requests: AsyncIterable[Q],
    caller: Caller,
    durations: Histogram,
) -> AsyncIterator[R]:
    """Yield the response of ``method`` to each request, and record its duration. An error ends the
    stream."""
    async for request in requests:
        arrived_s = perf_counter()
        try:
            response = await method(request, caller)
        finally:
            durations.observe(perf_counter() - arrived_s)
        del request
        yield response
        del response  # the stream may stay idle
