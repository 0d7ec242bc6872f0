"""Keeps log output and the garbage collector from affecting a run."""

import errno
import gc
import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import structlog

from quorumlog._base.runtime.logger import PROCESSORS
from sim.trace import Trace

_FAILS_EVERY: Final = 3
"""Every third log line fails as on a full disk, which must not affect the nodes."""


@contextmanager
def captured_logs(trace: Trace | None) -> Iterator[None]:
    """Write the log lines of the nodes to ``trace``, or drop them if it is None."""
    before = list(PROCESSORS)
    lines = itertools.count(1)

    def note(logger: object, method: str, event: Any) -> Any:
        if trace is not None:
            trace.add(f"log {method} {event}")
        if next(lines) % _FAILS_EVERY == 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        raise structlog.DropEvent

    PROCESSORS[:] = [note]
    try:
        yield
    finally:
        PROCESSORS[:] = before


@contextmanager
def garbage_collector_disabled() -> Iterator[None]:
    """Collect garbage only after the run, so that destructors run at the same time in each run."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
