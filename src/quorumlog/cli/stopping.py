"""Ends a process that runs the code of users, even if that code hangs."""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import Final

_FLUSH_S: Final = 0.2


@contextmanager
def stopped_by_signals(
    stop: Callable[[], object], limit_s: float, on_overdue: Callable[[], object]
) -> Iterator[None]:
    """Call ``stop`` in a thread at the first SIGTERM or SIGINT.

    If the block has not ended ``limit_s`` later, call ``on_overdue`` and exit with 1. A second
    signal N ends the process at once, with 128 + N. None of this needs the event loop, which a
    handler may block.
    """
    # A signal handler must not take locks, but it can put into this queue.
    has_ended: SimpleQueue[bool] = SimpleQueue()
    received: list[int] = []

    def on_signal(number: int, frame: object) -> None:
        if received:
            os._exit(128 + number)
        received.append(number)
        has_ended.put(False)

    def watch() -> None:
        if not has_ended.get():
            stop()
            try:
                has_ended.get(timeout=min(limit_s, threading.TIMEOUT_MAX))
            except Empty:
                _exit(1, on_overdue)

    threading.Thread(target=watch, name="quorumlog-signals", daemon=True).start()
    before = {
        number: signal.signal(number, on_signal)
        for number in (signal.SIGTERM, signal.SIGINT)
        if signal.getsignal(number) != signal.SIG_IGN
    }
    try:
        yield
    finally:
        has_ended.put(True)
        for number, handler in before.items():
            signal.signal(number, handler)


def exit_within(timeout_s: float, code: int) -> None:
    """Exit with ``code`` if Python still waits for a thread after ``timeout_s``."""
    timer = threading.Timer(timeout_s, _exit, [code])
    timer.daemon = True
    timer.start()


def _exit(code: int, report: Callable[[], object] = lambda: None) -> None:
    def flush() -> None:
        with suppress(OSError, ValueError):
            report()
            sys.stdout.flush()

    # In a thread, because the output may be what hangs. Python 3.12 starts none while it exits.
    with suppress(RuntimeError):
        thread = threading.Thread(target=flush, daemon=True)
        thread.start()
        thread.join(_FLUSH_S)
    os._exit(code)


class AbandonedThreads(ThreadPoolExecutor):
    """The default executor of an event loop that closes without waiting for its threads."""

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        super().shutdown(wait=False, cancel_futures=True)
