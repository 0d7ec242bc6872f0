"""The *outputs* of a handler: the records that are produced while it runs.

A record that a producer accepts in the context of a handler is an output of that handler. One that
it accepts elsewhere may come from the thread pool of any handler, and is a *shared* output: it
counts for each call of the same client that is in flight.

A producer may belong to another client, and so end its outputs in another thread.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Protocol
from weakref import WeakSet

_CHECK_S: Final = 0.05
_MAX_FAILURES: Final = 10_000


class Output:
    """A record or a chunk on its way to the cluster.

    Attributes:
        input_index: the ``input_index`` of its handler when it was produced.
        was_raised: a ``flush`` has raised the failure in its handler.
        is_shared: it counts for the other calls in flight too. A task that one handler has started
            may serve the others.
    """

    input_index = 0
    is_done = was_raised = is_shared = False
    error: BaseException | None = None
    _wakers: tuple[Callable[[], object], ...] = ()

    def __init__(self, producer: object) -> None:
        self.producer = producer

    @property
    def is_lost(self) -> bool:
        """Whether it has failed, and the handler has not caught the error."""
        return self.error is not None and not self.was_raised

    def end(self, error: BaseException | None) -> None:
        self.error = error
        self.is_done = True
        for wake in self._wakers:
            with suppress(RuntimeError):  # that event loop is closed
                wake()

    async def wait(self) -> None:
        ended = asyncio.Event()
        self._wakers += (partial(asyncio.get_running_loop().call_soon_threadsafe, ended.set),)
        if not self.is_done:
            await ended.wait()


class SharingProducer(Protocol):
    """The part of a producer that ``SharedOutputs`` needs."""

    @property
    def has_shared(self) -> bool:
        """Whether it has accepted a shared output since :meth:`clear_shared`."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...

    def clear_shared(self) -> None: ...

    def send_now(self) -> "list[asyncio.Future[None]]": ...

    def has_unawaited(self) -> bool: ...


class HandlerOutputs:
    """The outputs of one call, for one input or for several in a row.

    Attributes:
        input_index: the number of inputs for which the handler has returned.
        is_open: False once the handler has ended. Tasks that it has left behind add nothing.
        task_id: the ``id`` of the handler's task, unless it runs in a thread.
        uncommitted: the transactions that it has begun and not committed, by their records. Each
            has the exception that has ended it, if there is one.
        shared: the producers whose shared outputs it has to wait for, each with those that have
            failed. Such an output names no input, so none is finished while this has an entry.
    """

    __slots__ = (
        "__weakref__",
        "_client",
        "_own",
        "input_index",
        "is_open",
        "shared",
        "task_id",
        "uncommitted",
    )

    def __init__(self, client: "SharedOutputs") -> None:
        self.input_index = 0
        self.is_open = True
        self.task_id: int | None = None
        self.uncommitted: dict[Hashable, Exception | None] = {}
        self.shared: dict[SharingProducer, deque[Output]] = {}
        self._client = client
        self._own: list[Output] = []

    @property
    def is_empty(self) -> bool:
        return not (self._own or self.shared)

    def add(self, output: Output) -> None:
        if self.is_open:
            output.input_index = self.input_index
            self._own.append(output)

    def begin_sharing(self) -> None:
        """The shared outputs from now on count for this call."""
        self._client.begin(self)

    def end_sharing(self) -> None:
        """Can be called again, also by another thread."""
        self._client.end(self)

    def note_raised(self, producer: SharingProducer) -> None:
        """The handler is told that records of ``producer`` have failed."""
        for output in self._own:
            if output.producer is producer and output.input_index == self.input_index:
                output.was_raised = output.is_done
        with self._client.lock:
            if producer in self.shared:
                self.shared[producer].clear()

    def discard_current(self) -> None:
        """Forget the own outputs of the input for which the handler has not returned."""
        self._own = [each for each in self._own if each.input_index < self.input_index]

    def discard_shared(self) -> None:
        """After :meth:`end_sharing`, if no input depends on the shared outputs any more."""
        with self._client.lock:
            self.shared = {}

    def finished_count(self) -> int:
        """The number of inputs, from the first on, that are handled and have all outputs stored."""
        count = self.input_index  # first, because the handler may be running in a thread
        self._client.update(self)
        if self.shared:
            return 0
        for output in self._own:
            if not output.is_done or output.is_lost:
                return min(output.input_index, count)
        return count

    async def first_loss(self) -> BaseException | None:
        """Wait for the outputs, and return the error of the first one that is lost. This ends the
        sharing."""
        self.end_sharing()
        shared_loss = await self._first_shared_loss() if self.shared else None
        for output in self._own:
            if not output.is_done:
                await output.wait()
            if output.is_lost:
                return output.error
        return shared_loss

    async def _first_shared_loss(self) -> BaseException | None:
        for producer in self.shared:
            await self._client.wait_for(producer)
        with self._client.lock:
            for failures in self.shared.values():
                for output in failures:
                    if output.is_lost:
                        return output.error
        self.discard_shared()
        return None


current_outputs: Final[ContextVar[HandlerOutputs | None]] = ContextVar(
    "quorumlog_outputs", default=None
)


class SharedOutputs:
    """Tells the calls of one client of its shared outputs. Any thread may use it.

    A shared output only sets a flag of its producer, so that it costs a program without handlers
    nothing. The flags are read and cleared whenever the set of calls in flight changes.

    Attributes:
        lock: guards this object, and ``shared`` of each of its ``HandlerOutputs``.
    """

    def __init__(self, producers: Mapping[Any, None]) -> None:
        """``producers`` always has the open producers of the client."""
        self.lock = threading.RLock()
        self._producers: Mapping[SharingProducer, None] = producers
        self._in_flight: set[HandlerOutputs] = set()
        self._waiting: WeakSet[HandlerOutputs] = WeakSet()
        """The calls that have had shared outputs, also those that have ended."""

    @property
    def has_concurrent_calls(self) -> bool:
        return len(self._in_flight) > 1

    def note_failed(self, producer: SharingProducer, failed: Sequence[Output]) -> None:
        """A batch has failed, which had these shared outputs."""
        with self.lock:
            self._read_flags()
            for outputs in self._waiting:
                if (failures := outputs.shared.get(producer)) is not None:
                    failures.extend(failed)
                    while len(failures) > _MAX_FAILURES:
                        del failures[-1 if failures[0].is_lost else 0]  # one loss is enough

    def begin(self, outputs: HandlerOutputs) -> None:
        with self.lock:
            self._read_flags()
            self._in_flight.add(outputs)

    def update(self, outputs: HandlerOutputs) -> None:
        """Make ``outputs.shared`` current."""
        if outputs in self._in_flight:
            with self.lock:
                self._read_flags()

    def end(self, outputs: HandlerOutputs) -> None:
        if outputs in self._in_flight:
            with self.lock:
                self._read_flags()
                self._in_flight.discard(outputs)

    async def wait_for(self, producer: SharingProducer) -> None:
        """Wait until each record that ``producer`` has accepted is stored or has failed."""
        if producer not in self._producers:
            return
        if producer.loop is asyncio.get_running_loop():
            # A handler that has ended does not wait in a `send`, so that call is another's.
            pending = producer.send_now()
            if pending and producer.has_unawaited():
                await asyncio.wait(pending)
            return
        # The `work` of a synchronous subscription has its own event loop.
        with suppress(RuntimeError):  # its client is closed, so each record has an outcome
            waiting = asyncio.run_coroutine_threadsafe(self.wait_for(producer), producer.loop)
            ended = asyncio.wrap_future(waiting)
            while not ended.done() and producer in self._producers:
                await asyncio.wait([ended], timeout=_CHECK_S)
            ended.cancel()

    def _read_flags(self) -> None:
        for producer in list(self._producers):
            if not producer.has_shared:
                continue
            producer.clear_shared()
            for outputs in list(self._in_flight):
                if producer not in outputs.shared:
                    outputs.shared[producer] = deque()
                    self._waiting.add(outputs)
