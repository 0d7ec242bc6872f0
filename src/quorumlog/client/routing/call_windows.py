"""Bounds the calls that a client has in flight (docs/design/overload.md).

A *window* is the number of calls of one kind that may run at a time. The others wait here, where
they cost a node nothing. It grows while responses are quick, and shrinks when they are slow or a
node refuses calls, so that hundreds of clients together do not fill the node either.
"""

import asyncio
from collections.abc import Callable, Hashable
from typing import Final, NamedTuple

from quorumlog._base.runtime.waiting_line import WaitingLine
from quorumlog.errors import Overloaded, QuorumlogError
from quorumlog.protocol.doubt import not_sent

SLOW_S: Final = 0.5
_MAX_BYTES: Final = 4 * 1024 * 1024
"""A window grows only until its requests have about this size. A node receives them at once."""
_LONG_POLL_S: Final = 0.1
"""A call that may wait for news counts for this time. That spreads out the starts of many."""
WAIT_SHARE: Final = 0.9
"""A call waits for this share of its timeout. If it were sent later, it would hardly finish, and a
write would end with an unknown outcome instead of a refusal."""


class Sizes(NamedTuple):
    """Of a window. Only refusals and cancellations shrink it below its ``initial`` size."""

    least: int
    initial: int
    most: int


FOR_PARTITION: Final = Sizes(1, 8, 64)
FOR_NODE: Final = Sizes(16, 128, 256)


def is_overload(error: BaseException) -> bool:
    """Whether ``error`` asks the caller to send less."""
    return isinstance(error, QuorumlogError) and error._signals_overload


class _Window:
    """The running and waiting calls of one kind.

    Attributes:
        failure: the error of the last attempt, unless a call has succeeded since.
    """

    __slots__ = ("failure", "line", "running", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.running = 0
        self.line: WaitingLine[asyncio.Future[bool]] = WaitingLine()
        self.failure: QuorumlogError | None = None


class CallWindows:
    """A window for each kind of call that is running. It belongs to one event loop."""

    def __init__(self, sizes: Sizes, now_s: Callable[[], float]) -> None:
        self.sizes = sizes
        self.now_s = now_s
        self.open: dict[Hashable, _Window] = {}


class Slot:
    """The place of one call in the window for ``kind``, during an ``async with`` block.

    Entering raises Overloaded if no place is free within most of ``timeout_s``. It raises
    Unavailable instead if the calls ahead fail for another reason.
    """

    __slots__ = (
        "_began_s",
        "_has_left",
        "_is_long_poll",
        "_kind",
        "_request_bytes",
        "_timeout_s",
        "_timer",
        "_window",
        "_windows",
    )

    def __init__(
        self,
        windows: CallWindows,
        kind: Hashable,
        timeout_s: float,
        is_long_poll: bool = False,
        request_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._windows = windows
        self._kind = kind, is_long_poll
        self._timeout_s = timeout_s
        self._is_long_poll = is_long_poll
        self._request_bytes = request_bytes
        self._has_left = False
        self._timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> "Slot":
        windows = self._windows
        window = windows.open.get(self._kind)
        if window is None:
            window = windows.open[self._kind] = _Window(windows.sizes.initial)
        self._window = window
        if window.running < window.size:
            window.running += 1
        else:
            await self._wait()
        self._began_s = windows.now_s()
        if self._is_long_poll:
            self._timer = asyncio.get_running_loop().call_later(_LONG_POLL_S, self._leave, 1)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._has_left or isinstance(error, GeneratorExit):
            return
        window = self._window
        is_slow = self._windows.now_s() - self._began_s > SLOW_S
        if error is None:
            window.failure = None
        elif isinstance(error, asyncio.CancelledError):
            window.line.note_too_late()
            if window.line or is_slow:
                self._halve()
        elif is_overload(error):
            self._halve()
        if is_slow:
            self._leave(-1 if window.size > self._windows.sizes.initial else 0)
        else:
            self._leave(1 if error is None else 0)

    def note_failure(self, error: QuorumlogError) -> None:
        """Call this for a failed attempt that is retried within the block."""
        self._window.failure = error
        if is_overload(error):
            self._halve()

    def _halve(self) -> None:
        self._window.size = max(self._window.size // 2, self._windows.sizes.least)

    async def _wait(self) -> None:
        window = self._window
        turn: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        window.line.add(turn)
        limit_s = WAIT_SHARE * self._timeout_s
        self._expire_at(self._windows.now_s() + limit_s, turn)
        try:
            has_turn = await turn
        except asyncio.CancelledError:
            if not turn.cancelled() and turn.result():
                self._leave(0)
            raise
        finally:
            window.line.give_up(turn)
            if self._timer is not None:
                self._timer.cancel()
        if not has_turn:
            raise _refusal(limit_s, window.failure)

    def _expire_at(self, deadline_s: float, turn: "asyncio.Future[bool]") -> None:
        """The clock may have stood still meanwhile, so the timer checks it again."""
        left_s = deadline_s - self._windows.now_s()
        if left_s > 0.001:
            self._timer = turn.get_loop().call_later(left_s, self._expire_at, deadline_s, turn)
        elif not turn.done():
            turn.set_result(False)

    def _leave(self, growth: int) -> None:
        self._has_left = True
        window = self._window
        # A window that is not full has not proven its size.
        if growth < 0 or (window.line and window.size * self._request_bytes() < _MAX_BYTES):
            window.size = min(window.size + growth, self._windows.sizes.most)
        window.running -= 1
        while window.line and window.running < window.size:
            turn = window.line.take()
            if not turn.done():
                window.running += 1
                turn.set_result(True)
        if not window.running:
            del self._windows.open[self._kind]


def _refusal(waited_s: float, failure: QuorumlogError | None) -> QuorumlogError:
    message = f"the call was not sent, because it has waited for {waited_s:.3g} s behind others"
    if failure is not None and not is_overload(failure):
        return not_sent(f"{message}, which fail: {failure}")
    advice = failure or "make fewer calls at a time, or raise request_timeout_s"
    refusal = Overloaded(f"{message}: {advice}")
    refusal.is_definite = True
    return refusal
