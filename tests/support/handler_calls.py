"""Call handlers of services without gRPC."""

import asyncio
from collections.abc import AsyncIterator, Awaitable

import pytest

from quorumlog.api.grpc_handlers import abort
from quorumlog.errors import QuorumlogError
from quorumlog.net.rpc_status import error_from_rpc
from support.fake_context import Aborted, FakeContext


async def aborted(call: Awaitable[object] | AsyncIterator[object]) -> Aborted:
    """Await ``call``, or read it to its end, and return the status with which it failed."""

    async def finish() -> None:
        if isinstance(call, AsyncIterator):
            async for _ in call:
                pass
        else:
            await call

    with pytest.raises(QuorumlogError) as raised:
        await finish()
    with pytest.raises(Aborted) as caught:
        await abort(FakeContext(), raised.value, "/log.v1.Log/")
    return caught.value


async def failure(call: Awaitable[object] | AsyncIterator[object]) -> QuorumlogError:
    """Return the typed error of a failed call, as a client decodes it."""
    return error_from_rpc(await aborted(call))


async def settle() -> None:
    """Run all tasks until they wait for something else."""
    for _ in range(20):
        await asyncio.sleep(0)
