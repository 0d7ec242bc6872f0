"""Delivers the records of producers that are still open when the program ends, or warns of them.

Only an event loop that still runs can deliver, such as the thread of a synchronous client. The
producers stay open, because daemon threads would get errors otherwise.
"""

import asyncio
import concurrent.futures
import os
import sys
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

    @property
    def loop(self) -> asyncio.AbstractEventLoop: ...

    @property
    def is_unfinished(self) -> bool: ...

    async def deliver_last(self) -> None: ...

    def take_loss_report(self, moment: str) -> str | None: ...


def watch(submitter: Submitter) -> None:
    """Look after ``submitter`` at the end of this process."""
    _submitters_of(os.getpid()).add(submitter)


def warn_of_dropped(submitter: Submitter) -> None:
    """Warn now, because ``submitter`` is garbage and will not see the end of the program."""
    if report := submitter.take_loss_report("the event loop ended with an open producer"):
        warn_of_loss(report, may_raise=False)


@cache
def _submitters_of(process_id: int) -> WeakSet[Submitter]:
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        from multiprocessing.util import Finalize

        Finalize(None, _finish_all, exitpriority=0)  # its forked children do not run `atexit`
    return WeakSet()


def _finish_all() -> None:
    submitters = _submitters_of(os.getpid())
    unfinished = [each for each in list(submitters) if each.is_unfinished]
    submitters.clear()
    reports = {}
    try:
        for each in unfinished:
            if each.loop.is_running():
                with suppress(RuntimeError):  # it has just been closed
                    reports[each] = asyncio.run_coroutine_threadsafe(_finish(each), each.loop)
        concurrent.futures.wait(reports.values(), LAST_DELIVERY_S + _REPORT_S)
    finally:
        for each in unfinished:
            future = reports.get(each)
            if future is not None and future.done() and not future.cancelled():
                report = future.result()
            else:
                report = each.take_loss_report("the program exited without closing the producer")
            if report is not None:
                warn_of_loss(report, may_raise=False)


async def _finish(submitter: Submitter) -> str | None:
    await submitter.deliver_last()
    return submitter.take_loss_report("the program exited")


before_program_end(_finish_all)
