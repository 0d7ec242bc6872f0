"""Call handlers of services without gRPC."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Any

import grpc
import pytest

from quorumlog._shared.net.rpc_status import TrailingMetadata, error_from_rpc, status_of
from quorumlog.api.serving.duplex import AwaitedMessages, Duplex
from quorumlog.errors import QuorumlogError
from sim.loop import SimLoop


class Aborted(grpc.RpcError):
    """The status with which a handler ended its call. It has the methods of the error of a real
    call."""

    def __init__(self, code: grpc.StatusCode, details: str, metadata: TrailingMetadata) -> None:
        super().__init__(f"{code.name}: {details}")
        self._status = (code, details, metadata)

    def code(self) -> grpc.StatusCode:
        return self._status[0]

    def details(self) -> str:
        return self._status[1]

    def trailing_metadata(self) -> TrailingMetadata:
        return self._status[2]


def as_received(error: QuorumlogError) -> QuorumlogError:
    return error_from_rpc(Aborted(*status_of(error)))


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
    return Aborted(*status_of(raised.value))


async def failure(call: Awaitable[object] | AsyncIterator[object]) -> QuorumlogError:
    """Return the typed error of a failed call, as a client decodes it."""
    return error_from_rpc(await aborted(call))


def duplex_of(requests: AsyncIterator[Any]) -> Duplex[Any]:
    """The argument for a handler that has its requests delivered. It yields all responses."""

    async def receive() -> bytes | None:
        nonlocal request
        request = await anext(requests, None)
        return None if request is None else b""

    request = None
    return Duplex(AwaitedMessages(receive, None), lambda _: request)


async def settle() -> None:
    """Run all tasks until they wait for something else."""
    if isinstance(asyncio.get_running_loop(), SimLoop):
        await asyncio.sleep(0.001)
    for _ in range(20):
        await asyncio.sleep(0)
