"""Ends calls with typed errors. ``quorumlog.net.rpc_status`` has their status codes."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Final, NoReturn, Protocol, TypeVar

import grpc

from quorumlog.errors import QuorumlogError
from quorumlog.net.rpc_status import REASON_KEY, TrailingMetadata, status_of

CANCELLED: Final = "CANCELLED"

Service = TypeVar("Service")
Request = TypeVar("Request")
Response = TypeVar("Response")


class CallContext(Protocol):
    """The part of gRPC's context that handlers use, so that a simulator can implement it."""

    async def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: TrailingMetadata = ()
    ) -> NoReturn:
        """End the call with this status by raising an exception."""
        ...


async def abort(
    context: CallContext, error: QuorumlogError, localized: str | None = None
) -> NoReturn:
    """End the call with the status and details of ``error``. :func:`status_of` describes
    ``localized``."""
    code, message, metadata = status_of(error, localized)
    await context.abort(code, message, metadata)


def reason_of(error: BaseException, context: Any) -> str:
    """The reason with which a call has ended, if its handler raised ``error``."""
    for key, value in context.trailing_metadata() or ():
        if key == REASON_KEY:
            return str(value)
    if isinstance(error, grpc.aio.AbortError):
        return str(context.code().name)
    # gRPC raises its own errors when a handler writes to a caller that has gone.
    is_gone = isinstance(error, asyncio.CancelledError | grpc.aio.BaseError)
    return CANCELLED if is_gone else QuorumlogError.reason


UnaryHandler = Callable[[Service, Request, CallContext], Coroutine[Any, Any, Response]]


def aborting(
    handler: UnaryHandler[Service, Request, Response],
) -> UnaryHandler[Service, Request, Response]:
    """Decorate a unary handler: its errors of ``quorumlog.errors`` become statuses.

    Any other exception is a bug. gRPC logs it and returns the status UNKNOWN, which clients treat
    as ``OutcomeUnknown``.
    """

    @wraps(handler)
    async def answer(service: Service, request: Request, context: CallContext) -> Response:
        try:
            return await handler(service, request, context)
        except QuorumlogError as error:
            await abort(context, error)

    return answer
