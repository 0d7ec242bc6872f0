"""What an exclusive directory does to load a stream and append an event: calls of Python
functions, and changes of threads.

Unlike a time, these counts hardly depend on the machine. ``python -m bench.command_calls`` also
lists the functions that are called most, and publishes nothing.
"""

import argparse
import sys
import threading
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from types import FrameType

from bench.commands import Work, new_streams, on_directory, run_commands


@dataclass(frozen=True)
class CommandCounts:
    """Averages for one command. A coroutine that continues counts as a call.

    Attributes:
        calls: by file and function, in all threads.
        program_calls: those in the thread of the program.
        thread_changes: how often a call was in another thread than the call before it.
    """

    calls: dict[str, float]
    program_calls: float
    thread_changes: float

    def summary(self) -> str:
        return (
            f"{sum(self.calls.values()):.0f} calls, {self.program_calls:.0f} of them in the "
            f"program's thread; {self.thread_changes:.1f} thread changes"
        )


class _Profiler:
    def __init__(self) -> None:
        self.is_counting = False
        self.calls: Counter[str] = Counter()
        self.threads: Counter[int] = Counter()
        self.thread_changes = 0
        self._thread = threading.get_ident()

    def note(self, frame: FrameType, event: str, argument: object) -> None:
        if self.is_counting and event == "call":
            code, thread = frame.f_code, threading.get_ident()
            self.calls[f"{code.co_filename.rpartition('/')[2]} {code.co_qualname}"] += 1
            self.threads[thread] += 1
            self.thread_changes += thread != self._thread
            self._thread = thread


def count_command(path: Path, accounts: int) -> CommandCounts:
    """Call this in a new process: only threads that start later are counted."""
    work, profiler = Work.LOAD_AND_APPEND, _Profiler()
    visits = new_streams(accounts) * work.events
    threading.setprofile(profiler.note)
    sys.setprofile(profiler.note)
    with on_directory(path, work, exclusive=True) as command:
        run_commands(command, new_streams(1) * work.events)
        profiler.is_counting = True
        run_commands(command, visits)
        profiler.is_counting = False
    return CommandCounts(
        {name: count / len(visits) for name, count in profiler.calls.items()},
        profiler.threads[threading.get_ident()] / len(visits),
        profiler.thread_changes / len(visits),
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.command_calls", description=__doc__)
    parser.add_argument("--top", type=int, default=30, help="list this many functions")
    options = parser.parse_args()
    with TemporaryDirectory() as directory:
        counts = count_command(Path(directory, "data"), accounts=50)
    print(counts.summary())
    for name, count in Counter(counts.calls).most_common(options.top):
        print(f"{count:7.2f} {name}")


if __name__ == "__main__":
    main()
