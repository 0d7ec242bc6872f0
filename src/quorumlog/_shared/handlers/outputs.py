"""The *outputs* of a handler: the records that producers accept in its context.

A producer may belong to another client, and so end its outputs in another thread.
"""

import asyncio
from collections.abc import Callable, Hashable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from quorumlog._shared.handlers.strays import Watch


class Output:
    """A record or a chunk on its way to the cluster.

    Attributes:
        input_index: the ``input_index`` of its handler when it was produced.
        was_raised: a ``flush`` has raised the failure in its handler.
        is_stray: it also counts for the other running handlers, which a task may serve.
    """

    input_index = 0
    is_done = was_raised = is_stray = False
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


class HandlerOutputs:
    """The outputs of a handler, for one input or for several in a row.

    Attributes:
        input_index: the number of inputs for which the handler has returned.
        is_open: False once the handler has ended. Tasks that it has left behind add nothing.
        task_id: the ``id`` of the handler's task, unless it runs in a thread.
        watch: for the records that it may have produced outside its context.
        uncommitted: the transactions that it has begun and not committed, by their records. Each
            has the exception that has ended it, if there is one.
    """

    __slots__ = ("_outputs", "input_index", "is_open", "task_id", "uncommitted", "watch")

    def __init__(self) -> None:
        self.input_index = 0
        self.is_open = True
        self.task_id: int | None = None
        self.watch: Watch | None = None
        self.uncommitted: dict[Hashable, Exception | None] = {}
        self._outputs: list[Output] = []

    @property
    def is_empty(self) -> bool:
        return not self._outputs and not (self.watch and self.watch.failures)

    def add(self, output: Output) -> None:
        if self.is_open:
            output.input_index = self.input_index
            self._outputs.append(output)

    def note_raised(self, producer: object) -> None:
        """The handler is told that records of ``producer`` have failed."""
        for output in self._outputs:
            if output.producer is producer and output.input_index == self.input_index:
                output.was_raised = output.is_done

    def discard_current(self) -> None:
        """Forget the outputs of the input for which the handler has not returned."""
        self._outputs = [each for each in self._outputs if each.input_index < self.input_index]

    def finished_count(self) -> int:
        """The number of inputs, from the first on, that are handled and have all outputs stored."""
        count = self.input_index  # first, because the handler may be running in a thread
        for output in self._outputs:
            if not output.is_done or output.is_lost:
                return min(output.input_index, count)
        return count

    async def first_loss(self) -> BaseException | None:
        """Wait for the outputs, and return the error of the first one that is lost."""
        for output in self._outputs:
            if not output.is_done:
                await output.wait()
            if output.is_lost:
                return output.error
        return None


current_outputs: Final[ContextVar[HandlerOutputs | None]] = ContextVar(
    "quorumlog_outputs", default=None
)
