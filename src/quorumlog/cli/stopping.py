"""Ends a process that runs the code of users, even if that code hangs.

``quorumlog work`` and ``consume --group`` must leave their group at a signal, and must end soon in
any case. The main thread may be blocked, by a handler or by a full pipe. So a thread of its own
receives the signals, and a timer ends the process.

The three public functions are independent. ``stopped_by_signals`` handles the signals.
``run_with_handlers`` runs the event loop of ``work``, whose handlers are the user's functions for
jobs. ``exit_within`` limits the wait for threads after a command has returned.
"""

import asyncio
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from quorumlog._base.runtime.affinity import at_fork
from quorumlog._base.runtime.tasks import start_task

LEAVE_S: Final = 4.0
"""The time for leaving a group after a signal. With the default of ``work --grace``, the sum is
less than the 30 s after which Kubernetes kills a container."""

_BY_HANDLER: Final = 128
"""Is added to the number of a signal that the handler in Python reports."""
_FLUSH_S: Final = 0.2
_CANCEL_S: Final = 0.5


@contextmanager
def stopped_by_signals(
    stop: Callable[[], object],
    limit_s: float,
    on_overdue: Callable[[], object],
    signals: Collection[int] = (signal.SIGTERM, signal.SIGINT),
) -> Iterator[None]:
    """Call ``stop`` in a thread at the first of the ``signals``.

    If the block has not ended ``limit_s`` later, call ``on_overdue`` and exit with 1. A second
    signal N ends the process at once, with 128 + N. None of this needs the event loop, which the
    user's code may block.
    """
    # Python runs signal handlers only when the main thread executes bytecode. The wakeup descriptor
    # gets the signals without that. `on_signal` writes them too, because the user's code may
    # replace the wakeup descriptor.
    reader, writer = socket.socketpair()  # Windows cannot do this with a pipe
    writer.setblocking(False)
    overdue = threading.Timer(min(limit_s, threading.TIMEOUT_MAX), _exit, [1, on_overdue])
    overdue.daemon = True
    of_loop = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)

    def on_signal(number: int, _: object) -> None:
        with suppress(OSError):
            writer.send(bytes([number + _BY_HANDLER]))

    before = {number: signal.signal(number, on_signal) for number in signals}

    def watch() -> None:
        # A signal usually arrives twice: through the wakeup descriptor, and from `on_signal`. So
        # each source has its own count, and a second signal is one that a source reports twice.
        counts = [0, 0]
        while data := reader.recv(1):
            source, number = divmod(data[0], _BY_HANDLER)
            # Other signals belong to the event loop, whose descriptor this one has replaced.
            if number not in signals:
                with suppress(OSError):
                    os.write(of_loop, data)
                continue
            counts[source] += 1
            if counts[source] > 1:
                os._exit(128 + number)
            if sum(counts) == 1:
                overdue.start()
                threading.Thread(target=stop, daemon=True).start()
        reader.close()

    def restore(descriptor: int) -> None:
        if before:
            signal.set_wakeup_fd(descriptor)
        while before:
            signal.signal(*before.popitem())

    # Otherwise a signal to a child process, as from `Pool.terminate`, would stop this one, and not
    # the child. It can arrive before the child runs any Python, so it is blocked during the fork.
    forking = threading.local()

    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, list(before))

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def leave() -> None:
        restore(-1)
        unblock()

    at_fork(before=block, after_in_parent=unblock, after_in_child=leave)
    threading.Thread(target=watch, name="quorumlog-signals", daemon=True).start()
    try:
        yield
    finally:
        overdue.cancel()
        restore(of_loop)
        writer.close()


def exit_within(timeout_s: float, code: int) -> None:
    """Exit with ``code`` if Python still waits for a thread after ``timeout_s``."""
    timer = threading.Timer(timeout_s, _exit, [code])
    timer.daemon = True
    timer.start()


def _exit(code: int, report: Callable[[], object] = lambda: None) -> None:
    """End the process without waiting for its threads, after a short attempt to flush
    its output."""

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


def run_with_handlers(
    main: Coroutine[Any, Any, None], on_exit: Callable[[BaseException], object]
) -> None:
    """Run ``main`` in a new event loop that the code of users can neither end nor keep open.

    asyncio ends the loop if any task or callback raises SystemExit or KeyboardInterrupt. This
    passes the error to ``on_exit``, and continues unless that raises.
    """
    from quorumlog._base.runtime.loop_thread import new_event_loop

    loop = new_event_loop()
    task = start_task(main, loop)
    task.add_done_callback(lambda _: loop.stop())
    try:
        while not task.done():
            try:
                loop.run_forever()
            except (SystemExit, KeyboardInterrupt) as error:
                on_exit(error)
        task.result()
    finally:
        for other in (others := asyncio.all_tasks(loop)):
            other.cancel()
        rest = [*others, start_task(loop.shutdown_asyncgens(), loop)]
        with suppress(SystemExit, RuntimeError):  # a task has ended or stopped the loop again
            loop.run_until_complete(asyncio.wait(rest, timeout=_CANCEL_S))
        loop.close()
