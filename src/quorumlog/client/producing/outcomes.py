"""Passes on the outcomes of a producer's batches, and keeps the failures until they are reported.

An outcome frees space in the buffer, and goes to the futures and callbacks of the records, to the
handlers that have produced them, and to the commits of the client (``client/output_barrier.py``).
"""

import asyncio
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Protocol, cast

from quorumlog._shared.handlers.outputs import Output, SharingProducer, current_outputs
from quorumlog.client.output_barrier import Failure, Losses, OpenProducer, OutputBarrier
from quorumlog.client.producing.accumulator import ProducerBatch
from quorumlog.client.producing.buffer import Buffer
from quorumlog.client.producing.callbacks import DueCallbacks, is_unwatched
from quorumlog.errors import QuorumlogError


class KnownProducer(OpenProducer, SharingProducer, Protocol):
    """The object by which the client and its handlers know a producer."""

    topic: str


class Outcomes:
    """The end of the path of a producer's records. Its senders report each batch here once."""

    def __init__(self, producer: KnownProducer, buffer: Buffer, barrier: OutputBarrier) -> None:
        """``producer`` only identifies the source of a failure, and is never called."""
        self._producer = weakref.ref(producer)  # a closed one needs no garbage collection
        self._topic = producer.topic
        self._buffer = buffer
        self._barrier = barrier
        self._callbacks = DueCallbacks()
        self._losses = Losses()
        """Since the last flush."""
        self._unreported: QuorumlogError | None = None
        """The first failure that no call has raised yet. ``flush`` raises it."""
        self._handler_outputs: dict[asyncio.Future[Any], _FutureOutput] = {}
        """The unacknowledged records with futures that handlers have produced."""

    @property
    def has_losses(self) -> bool:
        """Whether there may be failures to report. Any thread may read this."""
        return not self._losses.is_empty

    def output_for(self, future: "asyncio.Future[Any]") -> Output:
        """Return an output for a handler, which ends with the batch that has ``future``."""
        output = self._handler_outputs[future] = _FutureOutput(self._producer())
        return output

    def batch_stored(
        self,
        partition: int,
        batch: ProducerBatch,
        base_offset: int | None,
        timestamp_ms: int,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """``base_offset`` is None if the log has the batch at an unknown offset."""
        self._buffer.release(batch.size_bytes)
        if self._handler_outputs:
            for future in batch.futures():
                if (output := self._handler_outputs.pop(future, None)) is not None:
                    output.end(None)
        if calls := batch.acknowledge(self._topic, partition, base_offset, timestamp_ms):
            self._callbacks.add(calls, loop)

    def batch_failed(
        self,
        batch: ProducerBatch,
        error: QuorumlogError,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._buffer.release(batch.size_bytes)
        if calls := batch.fail(error):
            self._callbacks.add(calls, loop)
        self.note_error(error)
        self._count_losses(batch, error)

    def note_error(self, error: QuorumlogError) -> None:
        """Let the next ``flush`` raise ``error``, unless there is an earlier one."""
        if self._unreported is None:
            self._unreported = error

    def run_callbacks(self) -> None:
        self._callbacks.run()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Surrounds a call of the program that waits for acknowledgements. If the call raises an
        error, ``flush`` does not raise it again."""
        try:
            yield
        except QuorumlogError as error:
            if error is self._unreported:
                self._unreported = None
            raise

    def raise_unreported(self) -> None:
        error, self._unreported = self._unreported, None
        # A `send` may have taken the first error, while other records have failed unnoticed.
        error = error or self._losses.last_error
        self._losses.reset()
        if error is not None:
            raise error

    def note_flush_raised(self) -> None:
        """A ``flush`` has told the program, and the handler that called it, of the failures."""
        producer = cast(KnownProducer, self._producer())
        self._barrier.note_flushed(producer)
        if (outputs := current_outputs.get()) is not None:
            outputs.note_raised(producer)

    def take_loss_report(self, unacknowledged: int, moment: str) -> str | None:
        """Describe the losses, and the records that are still unacknowledged at ``moment``."""
        failed = self._losses.lost_count
        causes = []
        if unacknowledged:
            causes.append(f"{unacknowledged} had no acknowledgement when {moment}")
        if failed:
            error = self._losses.last_error
            causes.append(f"{failed} failed with {type(error).__name__}: {error}")
        self._losses.reset()
        if not causes:
            return None
        count = unacknowledged + failed
        records = "1 record" if count == 1 else f"{count} records"
        return f"{records} for topic {self._topic!r} may be lost: {', and '.join(causes)}"

    def forget_losses(self) -> None:
        self._losses.reset()

    def _count_losses(self, batch: ProducerBatch, error: QuorumlogError) -> None:
        producer = cast(KnownProducer, self._producer())  # the client keeps an open one
        barrier = self._barrier
        if without_callback := sum(map(is_unwatched, batch.callbacks.values())):
            self._losses.note_lost(without_callback, error)
        if batch.callbacks:
            # A callback cannot keep a commit from passing the input of its record.
            barrier.note_lost(len(batch.callbacks), error, producer)
        shared: list[Output] = []
        if any(not isinstance(it, Output) or it.is_shared for it in batch.callbacks.values()):
            shared.append(Output(producer))
            shared[0].end(error)
        for future, record_count in batch.futures().items():
            failure = None
            if not future.is_watched:
                failure = Failure(future, record_count, error, producer)
                self._losses.note_failed(failure)
                barrier.note_failed(failure)
            else:
                future.peek_error()  # asyncio would log it after an interrupted `send_many`
            if (output := self._handler_outputs.pop(future, None)) is None:
                output = _FutureOutput(producer)
                output.is_shared = True
            if output.is_shared:
                shared.append(output)
            output.failure = failure
            output.end(error)
        barrier.shared.note_failed(producer, shared)


class _FutureOutput(Output):
    """A handler's record or chunk with a future. The program may cancel that while the records are
    still sent, so their batch ends this output."""

    failure: Failure | None = None
    """None if the program was waiting for the future when it failed."""

    @property
    def is_lost(self) -> bool:
        return not (self.failure is None or self.was_raised or self.failure.is_noticed)
