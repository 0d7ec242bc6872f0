"""Shows the progress of a command that waits for the nodes."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from quorumlog._base.runtime.tasks import start_task
from quorumlog.cli.output import print_note

T = TypeVar("T")

_TERMINAL_PROGRESS_S: Final = 0.2
_NOTE_PROGRESS_S: Final = 10.0
"""Without a terminal, each report of the progress is a line."""


async def with_progress(work: Awaitable[T], describe: Callable[[], str], as_json: bool) -> T:
    """Await ``work``, and meanwhile show the text of ``describe`` on stderr."""
    progress = start_task(_show(describe, as_json))
    try:
        return await work
    finally:
        progress.cancel()
        await asyncio.wait([progress])


async def _show(describe: Callable[[], str], as_json: bool) -> None:
    if not sys.stderr.isatty():
        while True:
            await asyncio.sleep(_NOTE_PROGRESS_S)
            print_note(describe(), as_json)
    try:
        while True:
            print(f"\r\033[K{describe()}", end="", file=sys.stderr, flush=True)
            await asyncio.sleep(_TERMINAL_PROGRESS_S)
    finally:
        print("\r\033[K", end="", file=sys.stderr, flush=True)
