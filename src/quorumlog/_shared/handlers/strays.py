"""*Strays*: the records that a client's producers accept outside the context of a running handler.

A stray may come from a handler's thread pool, or from an unrelated thread, and nothing tells which.
So it counts for each handler that was running (docs/design/handlers.md). The first loss repeats the
handler's input without using an attempt. A later one fails it, as an output of the handler would.

A task that a handler has started may serve other handlers too, so its records are outputs of the
first and strays for the others.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakSet

_CHECK_S: Final = 0.05
_MAX_ENTRIES: Final = 10_000


class StrayProducer(Protocol):
    """The part of a producer that ``Strays`` needs. Each stray sets ``has_strays``."""

    @property
    def has_strays(self) -> bool: ...

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...

    def clear_strays(self) -> None: ...

    def send_now(self) -> "list[asyncio.Future[None]]": ...

    def has_unawaited(self) -> bool: ...


class FailedStray(Protocol):
    """``is_lost``: the program has not taken the error."""

    error: BaseException | None

    @property
    def is_lost(self) -> bool: ...


class Verdict(NamedTuple):
    """Why an input is not finished. ``is_own``: the loss counts as an output of its handler."""

    error: BaseException
    is_own: bool


class Watch:
    """One call of a handler.

    Attributes:
        failures: for each producer that has accepted strays during the call, its failed ones.
    """

    __slots__ = ("__weakref__", "failures")

    def __init__(self) -> None:
        self.failures: dict[StrayProducer, deque[FailedStray]] = {}


class Strays:
    """The strays and the running handlers of one client. Any thread may use it: handler threads
    begin and end watches, and the ``work`` of a synchronous subscription has its own event loop."""

    def __init__(self, producers: Mapping[Any, None]) -> None:
        """``producers`` always has the open producers of the client."""
        self._producers: Mapping[StrayProducer, None] = producers
        self._lock = threading.RLock()
        self._running: set[Watch] = set()
        self._unjudged: WeakSet[Watch] = WeakSet()
        self._repeated: dict[Hashable, None] = {}
        """The inputs whose last call has lost a stray."""

    # -- for producers -------------------------------------------------------------------------

    @property
    def has_concurrent_handlers(self) -> bool:
        return len(self._running) > 1

    def note_failed(self, producer: StrayProducer, strays: Sequence[FailedStray]) -> None:
        """A batch has failed, which had these strays."""
        with self._lock:
            self._collect()
            for watch in self._unjudged:
                if (failures := watch.failures.get(producer)) is not None:
                    failures.extend(strays)
                    while len(failures) > _MAX_ENTRIES:
                        del failures[-1 if failures[0].is_lost else 0]  # one loss is enough

    def note_raised(self, producer: StrayProducer, watch: Watch) -> None:
        """A ``flush`` has raised the failures of ``producer`` in the handler of ``watch``."""
        with self._lock:
            if producer in watch.failures:
                watch.failures[producer].clear()

    # -- for handlers --------------------------------------------------------------------------

    def begin(self) -> Watch:
        watch = Watch()
        with self._lock:
            self._collect()
            self._running.add(watch)
        return watch

    def end(self, watch: Watch) -> None:
        """Later strays do not concern this handler. Can be called again, also by another thread."""
        if watch in self._running:
            with self._lock:
                self._collect()
                self._running.discard(watch)

    def concern(self, watch: Watch) -> bool:
        """Whether the input of ``watch`` needs :meth:`judge` before it is finished."""
        with self._lock:
            self._collect()
        return bool(watch.failures)

    async def judge(self, watch: Watch, input_id: Hashable) -> Verdict | None:
        """Wait for the strays of a watch that has ended. None: its input may be finished."""
        for producer in watch.failures:
            await self._settle(producer)
        with self._lock:
            self._unjudged.discard(watch)
            was_repeated = input_id in self._repeated
            self._repeated.pop(input_id, None)
            for failures in watch.failures.values():
                for each in failures:
                    if each.error is not None and each.is_lost:
                        self._repeated[input_id] = None
                        if len(self._repeated) > _MAX_ENTRIES:
                            del self._repeated[next(iter(self._repeated))]
                        return Verdict(each.error, is_own=was_repeated)
        return None

    # -- inside --------------------------------------------------------------------------------

    def _collect(self) -> None:
        """Assign the strays since the last call. Call this before the running handlers change."""
        for producer in list(self._producers):
            if not producer.has_strays:
                continue
            producer.clear_strays()
            for watch in list(self._running):
                if producer not in watch.failures:
                    watch.failures[producer] = deque()
                    self._unjudged.add(watch)

    async def _settle(self, producer: StrayProducer) -> None:
        if producer not in self._producers:
            return
        if producer.loop is asyncio.get_running_loop():
            # A handler that has ended does not wait in a `send`, so that call is another's.
            pending = producer.send_now()
            if pending and producer.has_unawaited():
                await asyncio.wait(pending)
            return
        with suppress(RuntimeError):  # its client is closed, so each record has an outcome
            settling = asyncio.run_coroutine_threadsafe(self._settle(producer), producer.loop)
            settled = asyncio.wrap_future(settling)
            while not settled.done() and producer in self._producers:
                await asyncio.wait([settled], timeout=_CHECK_S)
            settled.cancel()
