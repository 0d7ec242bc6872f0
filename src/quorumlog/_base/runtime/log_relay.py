"""Keeps the program's logging handlers out of the threads that serve its clients.

A handler that writes to a topic holds its lock while it waits for the client's thread. If that
thread logs too, it waits for the lock, and neither continues. The record can be of any logger: of
quorumlog, asyncio or gRPC, or of a callback of the program. So the handlers get a filter, which
passes the records of these threads to a *relay* thread. That one calls the handler, in order.

Handlers of the standard library that write to a file or the terminal get no filter. They cannot use
a client, and their lines must not be late when the program crashes.

This alters objects of the program, but nothing else keeps such handlers working: a queue behind our
own loggers would miss the records of callbacks and of asyncio. The filter passes the records of all
other threads, and is removed when the last client has closed.
"""

import atexit
import io
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from copy import copy
from functools import partial
from typing import Final
from weakref import ref

from quorumlog._base.runtime.affinity import at_fork
from quorumlog._base.signal_handlers import reraise_interruption

MAX_RECORDS: Final = 10_000
"""While this number of records wait for their handlers, further ones are dropped and counted."""
_LOGGER_NAME: Final = "quorumlog.runtime.log_relay"
_EXIT_S: Final = 5.0
"""How long the end of the program waits for them."""
_PLAIN_MODULES: Final = ("logging", "_pytest.logging")
"""The second has ``caplog``, which a test reads at once."""

_this_thread: Final = threading.local()
_guards: Final[set["HandlerGuard"]] = set()
_newest_handler: list[ref[logging.Handler]] = []


@contextmanager
def relaying(is_on: bool = True) -> Iterator[None]:
    """Pass the records that this thread logs within the block to the relay thread."""
    before = is_relaying()
    try:
        _this_thread.is_relaying = is_on
        yield
    finally:
        _this_thread.is_relaying = before


def set_relaying(is_on: bool) -> None:
    """As :func:`relaying`, where a block would cost too much."""
    _this_thread.is_relaying = is_on


def is_relaying() -> bool:
    return getattr(_this_thread, "is_relaying", False)


class HandlerGuard:
    """The handlers have the filter from the creation of a guard until all guards are closed.

    There is no lock: a signal handler could interrupt its holder, and wait for a client's thread.
    """

    def __init__(self) -> None:
        _guards.add(self)
        _add_filters()

    def close(self) -> None:
        _guards.discard(self)
        for handler in _all_handlers():
            if _has_filter(handler):
                others = [each for each in handler.filters if not isinstance(each, _Filter)]
                if _guards:  # only now, because another thread may just have opened one
                    return
                handler.filters = others


def guard_handlers() -> None:
    """Add the filter to new handlers. Call this before waiting for a thread that relays, and before
    logging in one. Without a new handler, it costs one comparison."""
    if _guards and _listed_handlers()[-1:] != _newest_handler:
        _add_filters()


def _listed_handlers() -> list[ref[logging.Handler]]:
    """Return the handlers, the newest last. ``logging`` has no public list, and a walk over all
    loggers is too slow for each call. Should its private list go, only the root is watched."""
    handlers: list[ref[logging.Handler]] | None = getattr(logging, "_handlerList", None)
    return [ref(each) for each in logging.root.handlers] if handlers is None else handlers


def _all_handlers() -> Iterator[logging.Handler]:
    """Some occur twice. ``dictConfig`` empties the list, but other loggers keep their handlers."""
    for reference in list(_listed_handlers()):
        if (handler := reference()) is not None:
            yield handler
    for logger in (logging.root, *logging.root.manager.loggerDict.copy().values()):
        if isinstance(logger, logging.Logger):
            yield from [each for each in logger.handlers if isinstance(each, logging.Handler)]


def _add_filters() -> None:
    global _newest_handler
    newest = _listed_handlers()[-1:]
    for handler in _all_handlers():
        if _needs_filter(handler):
            # First, so that the other filters run once. A new list, as threads may be in the old.
            handler.filters = [_Filter(ref(handler)), *handler.filters]
    _newest_handler = newest


def _has_filter(handler: logging.Handler) -> bool:
    return any(isinstance(each, _Filter) for each in handler.filters)


def _needs_filter(handler: logging.Handler) -> bool:
    try:
        stream = getattr(handler, "stream", None)
        is_plain_stream = isinstance(stream, io.TextIOWrapper | io.StringIO | None)
    except Exception as error:  # of a property or a proxy, which must not fail the client's call
        reraise_interruption(error)
        is_plain_stream = False
    methods = handler.emit, handler.handle
    if is_plain_stream and all(getattr(m, "__module__", "") in _PLAIN_MODULES for m in methods):
        return False
    return not _has_filter(handler)


class _Filter:
    def __init__(self, handler: ref[logging.Handler]) -> None:
        self._handler = handler

    def filter(self, record: logging.LogRecord) -> bool:
        handler = self._handler()
        if handler is None or not is_relaying():
            return True
        # A copy, because the formatters of other handlers change the record meanwhile.
        _relay.put(partial(copy_context().run, handler.handle, copy(record)))
        return False


class _Relay:
    """The waiting calls of handlers. Its thread runs only while there are some."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        # Reentrant, because a finalizer may log in the thread that holds it.
        self._lock = threading.RLock()
        self._calls: deque[Callable[[], object]] = deque()
        self._dropped = 0
        self._thread: threading.Thread | None = None

    def put(self, call: Callable[[], object]) -> None:
        with self._lock:
            if len(self._calls) < MAX_RECORDS:
                self._calls.append(call)
            else:
                self._dropped += 1
            if self._thread is None:
                thread = threading.Thread(target=self._run, name="quorumlog-logging", daemon=True)
                with suppress(RuntimeError):  # at a limit of threads, the next record tries again
                    thread.start()
                    self._thread = thread

    def wait(self) -> None:
        thread = self._thread
        if thread is not None:
            thread.join(_EXIT_S)

    def _run(self) -> None:
        while (call := self._next_call()) is not None:
            with suppress(BaseException):  # a handler that fails loses only its record
                call()

    def _next_call(self) -> Callable[[], object] | None:
        with self._lock:
            if self._calls:
                return self._calls.popleft()
            if self._dropped:
                count, self._dropped = self._dropped, 0
                return partial(_report_dropped, count)
            self._thread = None
            return None


def _report_dropped(count: int) -> None:
    fields = {"event": "log_lines_dropped", "values": {"lines": count}}
    logging.getLogger(_LOGGER_NAME).warning("log_lines_dropped lines=%d", count, extra=fields)


at_fork(after_in_child=_guards.clear)
_relay: Final = _Relay()
at_fork(after_in_child=_relay.reset)
atexit.register(_relay.wait)  # runs before `logging` closes the handlers
