"""Tracks the operations that gRPC has started for a channel, so that closing can wait for them.

``grpc.aio`` reports a cancelled call as ended at once, but its core completes the sends, the
receives and the status of that call later, in other threads. If their event loop has been closed by
then, the next loop that uses gRPC gets these completions, and logs "Event loop is closed".

gRPC has no API to wait for them. But it creates a future for each operation, and keeps that future
until the completion, even if it is cancelled. So a channel gets a proxy of its event loop, which
keeps weak references to the futures that it creates.
"""

import asyncio
from collections.abc import Callable
from functools import cache
from typing import Any, Final
from weakref import WeakSet

import grpc.aio

_COMPLETION_S: Final = 1.0
"""Timeout for the completions of cancelled calls. They do not depend on the network, and usually
arrive within a millisecond."""

_POLL_S: Final = 0.001


class PendingOperations:
    """The operations of the channels that :meth:`open_channel` has returned."""

    def __init__(self) -> None:
        self._futures: WeakSet[asyncio.Future[Any]] = WeakSet()

    def open_channel(self, target: str, options: Any, credentials: Any) -> Any | None:
        """Return a ``grpc.aio.Channel``, with clear text if ``credentials`` is None.

        This needs a private class of gRPC, because the loop of an existing channel cannot be
        replaced. The result is None if a release of gRPC has changed that class, or if a tool such
        as OpenTelemetry has wrapped gRPC's public functions. The caller then opens a channel with
        these functions, and it is not tracked.
        """
        try:
            if _is_instrumented():
                return None
            core_credentials = None if credentials is None else credentials._credentials
            return _tracked_channel_type()(self._futures, target, options, core_credentials)
        except (AttributeError, TypeError):
            return None

    async def wait(self) -> None:
        """Wait until all operations are complete, or for ``_COMPLETION_S``. Close the channels
        first."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + _COMPLETION_S
        await asyncio.sleep(0)  # a task of gRPC may be about to start an operation
        # This polls, because no event tells that gRPC has released a cancelled future.
        while self._has_pending() and loop.time() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    def _has_pending(self) -> bool:
        return any(future.cancelled() or not future.done() for future in self._futures)


class _LoopProxy:
    """The event loop as one channel and its calls see it."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, futures: WeakSet[asyncio.Future[Any]]
    ) -> None:
        self._loop = loop
        self._futures = futures
        self.create_task = loop.create_task

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    def create_future(self) -> asyncio.Future[Any]:
        future: Any = self._loop.create_future()
        # An operation has only a borrowed pointer to its loop, and relies on its future to keep
        # that loop alive. Without this reference, a late completion would crash the process.
        future.loop_proxy = self
        self._futures.add(future)
        return future  # type: ignore[no-any-return]

    def call_soon_threadsafe(self, complete: Callable[..., object], *arguments: object) -> None:
        """gRPC passes each completion here, because it takes the proxy for another loop. In the
        loop itself, complete it at once, as gRPC would: that saves a loop iteration."""
        if asyncio._get_running_loop() is self._loop:
            complete(*arguments)
        else:
            self._loop.call_soon_threadsafe(complete, *arguments)


def _is_instrumented() -> bool:
    public, private = grpc.aio, grpc.aio._channel
    return (
        public.insecure_channel is not private.insecure_channel
        or public.secure_channel is not private.secure_channel
    )


@cache
def _tracked_channel_type() -> Any:
    class TrackedChannel(grpc.aio._channel.Channel):  # type: ignore[misc]  # grpc has no types
        """``Channel.__init__`` assigns ``_loop``, and then passes it to the core."""

        def __init__(
            self, futures: WeakSet[asyncio.Future[Any]], target: str, options: Any, credentials: Any
        ) -> None:
            self._futures = futures
            super().__init__(
                target=target,
                options=options,
                credentials=credentials,
                compression=None,
                interceptors=None,
            )

        @property
        def _loop(self) -> _LoopProxy:
            return self._proxy

        @_loop.setter
        def _loop(self, loop: asyncio.AbstractEventLoop) -> None:
            self._proxy = _LoopProxy(loop, self._futures)

    return TrackedChannel
