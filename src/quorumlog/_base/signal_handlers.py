"""Recognizes the signal handlers of a program, which run in the middle of other code.

Programs rely on two things for which Python has no interface:

- A handler may raise any exception, as the timeouts of Celery and of ``signal.alarm`` do. So may a
  codec or a fold of the program. The first must reach the program unchanged, and the second becomes
  a typed error. No ``except`` clause can tell them apart.
- A handler may close an embedded log, but must not wait for a lock of the call that it interrupts.

So this module reads frames. It recognizes a handler by its arguments: the frame that it has
interrupted, and the number of the signal for which it is installed. One that it does not recognize
counts as ordinary code: in a codec, its exception becomes the cause of the typed error.

Use it only where nothing else tells. Storage code asks ``log/segments/disk_errors.py``,
and no handler runs on a thread of the library.

One check at the edge of the API would come too late where an error selects a fallback, such as the
next member of a union. Catching only ``ValueError`` and ``TypeError`` would change the errors that
programs get from their codecs.
"""

import signal
import sys
from collections.abc import Callable
from threading import Thread
from types import CodeType, FrameType
from typing import Final

_CLOSE_WAIT_S: Final = 1.0
_HAS_VARARGS: Final = 0x04
"""``inspect.CO_VARARGS``. That module is slow to import."""


def reraise_interruption(error: BaseException) -> None:
    """Raise ``error``, which the caller has caught, again if it comes from a signal handler."""
    if is_from_handler(error):
        raise error


def is_from_handler(error: BaseException) -> bool:
    trace = error.__traceback__
    # The first frame is the one that has caught the error.
    while trace is not None and trace.tb_next is not None:
        if _is_handler(trace.tb_next.tb_frame, trace.tb_frame):
            return True
        trace = trace.tb_next
    return False


def has_interrupted(module_prefix: str) -> bool:
    """Whether the caller runs in a signal handler that has interrupted a call of such a module.
    That call cannot release its locks before the handler returns."""
    frame = sys._getframe(1)
    calls: list[tuple[FrameType, FrameType]] = []
    while (caller := frame.f_back) is not None:
        calls.append((frame, caller))
        if caller.f_globals.get("__name__", "").startswith(module_prefix):
            if any(_is_handler(*call) for call in calls):
                return True
            calls.clear()
        frame = caller
    return False


def close_safely(close: Callable[[], None]) -> None:
    """Call ``close``, which takes locks.

    In a signal handler, the interrupted call may hold them. Then another thread closes, and if that
    takes more than a moment, it finishes after the handler. The program's exit waits for it.
    """
    if not has_interrupted("quorumlog."):
        close()
        return
    errors: list[Exception] = []
    is_awaited = True

    def run() -> None:
        try:
            close()
        except Exception as error:
            errors.append(error)
            if not is_awaited:
                raise

    thread = Thread(target=run, name="quorumlog-close", daemon=False)
    thread.start()
    thread.join(_CLOSE_WAIT_S)
    is_awaited = False
    if errors:
        raise errors[0]


def _is_handler(frame: FrameType, caller: FrameType) -> bool:
    code, values = frame.f_code, frame.f_locals
    count = code.co_argcount
    # `del signum, frame` is a common way to mark the arguments of a handler as unused.
    if count >= 2 and code.co_varnames[count - 1] == "frame" and "frame" not in values:
        return isinstance(values.get(code.co_varnames[count - 2], 0), int)
    arguments = [values.get(name) for name in code.co_varnames[:count]]
    if code.co_flags & _HAS_VARARGS:
        rest = values.get(code.co_varnames[count + code.co_kwonlyargcount])
        if isinstance(rest, tuple):
            arguments += rest
    return any(argument is caller or _handles(code, argument) for argument in arguments)


def _handles(code: CodeType, number: object) -> bool:
    """Whether ``code`` is installed for this signal. It may have reassigned its other argument."""
    if type(number) is not int or not 0 < number < signal.NSIG:
        return False
    return getattr(signal.getsignal(number), "__code__", None) is code
