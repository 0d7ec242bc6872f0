"""Delivers the records of producers that are still open when the program ends.

Only an event loop that still runs can deliver, such as the thread of a synchronous client. The
producers stay open, because daemon threads would get errors otherwise. No call is left that could
raise an error for missing records, so the program gets a warning, and exits with status 120.
"""

import asyncio
import concurrent.futures
import os
import sys
import time
from contextlib import suppress
from functools import cache
from typing import Any, Final, Protocol
from weakref import WeakSet

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._base.runtime.program_end import at_program_end, before_program_end
from quorumlog.client.defaults import LAST_DELIVERY_S

_UNFLUSHED_STATUS: Final = 120
"""Python exits with this status if it cannot flush the buffered output of a program."""

_with_losses: Final[set[int]] = set()
"""Process ids, because the child of a fork does not fail for its parent."""

_REPORT_S: Final = 1.0
"""How long an event loop may take to report, after its time for the delivery."""


class Submitter(Protocol):
    """The part of a producer that is needed here."""

    is_closed: bool

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...

    @property
    def is_unfinished(self) -> bool: ...

    @property
    def delivery_timeout_s(self) -> float: ...

    async def deliver_last(self, *, is_patient: bool) -> None: ...

    def take_loss_report(self, moment: str) -> str | None: ...


def watch(submitter: Submitter) -> None:
    """Look after ``submitter`` at the end of this process."""
    _submitters_of(os.getpid()).add(submitter)


def report_at_exit(report: str | None) -> None:
    """Warn now of records that no call can report, and let the program end as a failure."""
    if report:
        _with_losses.add(os.getpid())
        warn_of_loss(report, may_raise=False)


@cache
def _submitters_of(process_id: int) -> WeakSet[Submitter]:
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        from multiprocessing.util import Finalize

        # Its forked children neither run `atexit` nor shut the interpreter down.
        Finalize(None, _finish_all, exitpriority=0)
        Finalize(None, _fail_child, exitpriority=-sys.maxsize)
    return WeakSet()


def _has_failed() -> bool:
    """Whether the program ends with an exception, which Python has printed and left there."""
    return hasattr(sys, "last_value")


def _finish_all() -> None:
    submitters = _submitters_of(os.getpid())
    # Also those that look finished: their event loop may be in the middle of noting a failure.
    remaining = [each for each in list(submitters) if each.is_unfinished or not each.is_closed]
    submitters.clear()
    is_patient = not _has_failed()
    reports = {}
    try:
        for each in remaining:
            if each.loop.is_running():
                with suppress(RuntimeError):  # it has just been closed
                    finishing = _finish(each, is_patient)
                    reports[each] = asyncio.run_coroutine_threadsafe(finishing, each.loop)
        began_s = time.monotonic()
        for each, future in reports.items():
            # In steps, because the loop of a dropped client may end before it starts the coroutine.
            while not concurrent.futures.wait([future], _REPORT_S).done:
                limit_s = (
                    LAST_DELIVERY_S + _REPORT_S + (each.delivery_timeout_s if is_patient else 0)
                )
                is_in_time = time.monotonic() - began_s < limit_s
                if not (is_in_time and each.is_unfinished and each.loop.is_running()):
                    break
    finally:
        for each in remaining:
            finished = reports.get(each)
            if finished is not None and finished.done() and not finished.cancelled():
                report = finished.result()
            else:
                report = each.take_loss_report("the program exited without closing the producer")
            report_at_exit(report)


async def _finish(submitter: Submitter, is_patient: bool) -> str | None:
    if submitter.is_unfinished:
        await submitter.deliver_last(is_patient=is_patient)
    return submitter.take_loss_report("the program exited")


class _Unflushed:
    """Stands for ``sys.stderr``, and fails the interpreter's last flush.

    That is the only way to change the exit status so late. ``os._exit`` would skip the shutdown of
    the interpreter, and so lose what the program's own open files have buffered.
    """

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._is_finalizing = sys.is_finalizing  # the globals are gone by then

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    @property
    def closed(self) -> bool:
        return False

    def flush(self) -> None:
        if self._stream is not None:
            self._stream.flush()
        if self._is_finalizing():
            raise OSError("produced records may be lost")


def _fail_program() -> None:
    if os.getpid() in _with_losses and not _has_failed():
        sys.stderr = _Unflushed(sys.stderr)


def _fail_child() -> None:
    if os.getpid() in _with_losses:
        for stream in sys.stdout, sys.stderr:
            with suppress(AttributeError, OSError, ValueError):  # it is missing or closed
                stream.flush()
        os._exit(_UNFLUSHED_STATUS)


before_program_end(_finish_all)
at_program_end(_fail_program, is_last=True)
