"""Delivers the records of producers that are still open when the program ends.

Only an event loop that still runs can deliver, such as the thread of a synchronous client. The
producers stay open, because daemon threads would get errors otherwise. No call is left that could
raise an error for missing records, so a warning counts them.
"""

import asyncio
import concurrent.futures
import os
import sys
import time
from contextlib import suppress
from functools import cache
from typing import Final, Protocol
from weakref import WeakSet

from quorumlog._base.program_warnings import warn_of_loss
from quorumlog._base.runtime.program_end import before_program_end
from quorumlog.client.defaults import LAST_DELIVERY_S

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
    """Warn now of records that no call can report."""
    if report:
        warn_of_loss(report, may_raise=False)


@cache
def _submitters_of(process_id: int) -> WeakSet[Submitter]:
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        from multiprocessing.util import Finalize

        Finalize(None, _finish_all, exitpriority=0)  # its forked children do not run `atexit`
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


before_program_end(_finish_all)
