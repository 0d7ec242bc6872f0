"""A thread for short functions, whose caller blocks for each of them, but only until a timeout.

The two threads wake each other through pipes. A lock or a queue would wake one while the other
still holds the GIL, so that it sleeps again at once. That nearly doubles the context switches.
"""

import os
import select
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final

from quorumlog.runtime import unpatched
from quorumlog.runtime.log_relay import is_relaying, relaying

_RUN: Final = b"r"
_DONE: Final = b"d"
_EXIT: Final = b"x"
_MAX_TIMEOUT_MS: Final = 2**31 - 1


class AwaitedThread:
    """Runs one function at a time: :meth:`begin`, perhaps :meth:`wait`, and then :meth:`result`.

    Attributes:
        is_busy: a function has begun, and its result was not taken yet.

    Raises:
        OSError, RuntimeError: the process is at its limit of descriptors or threads.
        AttributeError: Python has no ``select.poll``, as in some builds for macOS.
    """

    def __init__(self) -> None:
        self.is_busy = False
        self._function: Callable[[], object] = object
        self._result: object = None
        self._error: BaseException | None = None
        with ExitStack() as descriptors:
            self._requests, self._to_thread = _pipe(descriptors)
            self._responses, self._to_caller = _pipe(descriptors)
            self._poll = unpatched.original(select, "poll")()
            self._poll.register(self._responses, select.POLLIN)
            work = relaying(is_relaying())(self._work)
            self._thread = threading.Thread(target=work, name="quorumlog-flush", daemon=True)
            self._thread.start()
            self._descriptors = descriptors.pop_all()

    def begin(self, function: Callable[[], object]) -> None:
        self.is_busy, self._function = True, function
        os.write(self._to_thread, _RUN)

    def wait(self, timeout_s: float) -> bool:
        """Whether the function ends within this time, rounded up to milliseconds."""
        return bool(self._poll.poll(min(1000 * timeout_s, _MAX_TIMEOUT_MS)))

    def result(self) -> Any:
        """Block until the function ends, and return or raise what it did. In any one thread."""
        os.read(self._responses, 1)
        result, error = self._result, self._error
        self._function, self._result, self._error = object, None, None
        self.is_busy = False
        if error is not None:
            raise error
        return result

    def close(self) -> None:
        """Wait for the function, and end the thread. No other method may be running."""
        # A forked process shares the pipes. So closing them would not end the thread, and that
        # process must not write to them.
        if self._thread.is_alive():
            os.write(self._to_thread, _EXIT)
            self._thread.join()
        self._descriptors.close()

    def _work(self) -> None:
        while os.read(self._requests, 1) == _RUN:
            try:
                self._result = self._function()
            except BaseException as error:
                self._error = error
            os.write(self._to_caller, _DONE)


def _pipe(descriptors: ExitStack) -> tuple[int, int]:
    ends = os.pipe()
    for end in ends:
        descriptors.callback(unpatched.close, end)
    return ends
