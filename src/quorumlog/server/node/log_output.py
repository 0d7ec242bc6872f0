"""Writes the output of a long-running process in a thread.

``write`` blocks if the reader of a pipe is slow, if a terminal is paused by Ctrl-S, or if the disk
is slow. It fails if the disk is full or the reader has ended. Neither must affect the event loop,
so it only queues the text. Text that exceeds the limit of the queue, or that cannot be written, is
dropped. When the output works again, a line reports how much was lost.
"""

import atexit
import io
import os
import select
import sys
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Final, TextIO, cast

from quorumlog._base.runtime.logger import get_logger

MAX_WAITING_BYTES: Final = 1024 * 1024
"""Maximum size of queued text, some thousand lines."""

EXIT_TIMEOUT_S: Final = 1.0
"""Time limit for writing the last lines when the process ends."""

_MAX_PARTIAL_CHARACTERS: Final = 64 * 1024
"""Text without a line end is queued when it exceeds this size."""

_log = get_logger(__name__)


class BackgroundOutput(io.TextIOBase):
    """A text stream to a file descriptor. Writing to it neither blocks nor raises errors.

    A line is written completely or not at all, unless the output fails in the middle of it. Any
    thread can write, and so can signal handlers and destructors.
    """

    def __init__(
        self,
        descriptor: int,
        *,
        encoding: str = "utf-8",
        on_recovery: Callable[[int, str], None] = lambda lines, reason: None,
        max_waiting_bytes: int = MAX_WAITING_BYTES,
    ) -> None:
        """The thread calls ``on_recovery`` with the number of dropped lines, and the reason for the
        first one."""
        self._descriptor = descriptor
        self._encoding = encoding
        self._on_recovery = on_recovery
        self._max_waiting_bytes = max_waiting_bytes
        self._queue: SimpleQueue[bytes | None] = SimpleQueue()
        # Reentrant: a destructor may print in the thread that holds it.
        self._lock = threading.RLock()
        self._waiting_bytes = 0
        self._dropped_lines = 0
        self._reason = ""
        self._partial = threading.local()
        self._is_failing = False
        self._is_cut = False
        # A daemon, so that a process can end while its output is blocked.
        self._thread = threading.Thread(
            target=self._write_all, name="quorumlog-output", daemon=True
        )
        self._thread.start()

    # -- a text stream --------------------------------------------------------------------------

    @property
    def encoding(self) -> str:  # type: ignore[override]
        return self._encoding

    @property
    def errors(self) -> str:  # type: ignore[override]
        return "backslashreplace"

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def write(self, text: str, /) -> int:
        waiting = getattr(self._partial, "text", "") + text
        end = waiting.rfind("\n") + 1
        if len(waiting) - end > _MAX_PARTIAL_CHARACTERS:
            end = len(waiting)
        self._partial.text = waiting[end:]
        if end:
            self._enqueue(waiting[:end].encode(self._encoding, "backslashreplace"))
        return len(text)

    def flush(self) -> None:
        """Queue an incomplete line. This does not wait until it is written."""
        waiting = getattr(self._partial, "text", "")
        if waiting:
            self._partial.text = ""
            self._enqueue(waiting.encode(self._encoding, "backslashreplace"))

    # -- the thread -----------------------------------------------------------------------------

    def finish(self, timeout_s: float) -> bool:
        """Write the queued text and end the thread. Returns False if this takes longer."""
        self.flush()
        self._queue.put(None)
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _enqueue(self, data: bytes) -> None:
        with self._lock:
            if self._waiting_bytes + len(data) > self._max_waiting_bytes:
                self._drop(data, "the output takes text more slowly than the process writes it")
            else:
                self._waiting_bytes += len(data)
                self._queue.put(data)

    def _drop(self, data: bytes, reason: str) -> None:
        with self._lock:
            self._reason = self._reason or reason
            self._dropped_lines += max(data.count(b"\n"), 1)

    def _write_all(self) -> None:
        while True:
            data = self._queue.get()
            if data is None:
                if not self._report_dropped():
                    return
                self._queue.put(None)  # after the report
                continue
            try:
                self._write(data)
                self._is_failing = False
            except OSError as error:
                self._drop(data, f"the output failed: {error.strerror}")
                self._is_failing = True
            with self._lock:
                self._waiting_bytes -= len(data)
            if self._queue.empty():
                self._report_dropped()

    def _write(self, data: bytes) -> None:
        """Write ``data``. Raises OSError; a part of the line may have been written by then."""
        rest = memoryview(b"\n" + data if self._is_cut else data)
        while rest:
            try:
                rest = rest[os.write(self._descriptor, rest) :]
                self._is_cut = bool(rest)
            except BlockingIOError:
                # Another process that shares the descriptor has made it non-blocking.
                # Not poll, which does not work for terminals on macOS.
                select.select([], [self._descriptor], [])

    def _report_dropped(self) -> bool:
        """Report dropped lines. Returns False if there are none, or if the output fails."""
        with self._lock:
            if not self._dropped_lines or self._is_failing:
                return False
            lines, self._dropped_lines = self._dropped_lines, 0
            reason, self._reason = self._reason, ""
        self._on_recovery(lines, reason)
        return True


def print_in_background() -> None:
    """Replace ``sys.stdout`` and ``sys.stderr`` with a :class:`BackgroundOutput` each.

    When the process ends, it waits up to ``EXIT_TIMEOUT_S`` for the last lines. Streams that the
    program has replaced are not changed. This can be called again.
    """
    for name in ("stdout", "stderr"):
        stream: TextIO | None = getattr(sys, name)
        if stream is None or stream is not getattr(sys, f"__{name}__"):
            continue
        stream.flush()
        output = BackgroundOutput(
            stream.fileno(), encoding=stream.encoding, on_recovery=_log_dropped
        )
        setattr(sys, name, cast(TextIO, output))
        atexit.register(_finish, name, output, stream)


def _log_dropped(lines: int, reason: str) -> None:
    _log.warning("log_lines_dropped", lines=lines, reason=reason)


def _finish(name: str, output: BackgroundOutput, stream: Any) -> None:
    if output.finish(EXIT_TIMEOUT_S):
        # The interpreter may print while it shuts down.
        setattr(sys, name, stream)
