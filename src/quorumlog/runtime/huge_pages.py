"""Moves the objects of a busy process into huge pages, on Linux 6.1 and later.

A node that handles one record at a time sleeps between any two steps, and then has to translate the
address of nearly every page that it touches again. Its code and its long-lived objects take about
8,000 small pages, or 16 huge ones. The contents and the addresses of the memory do not change.
"""

import asyncio
import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

HUGE_BYTES: Final = 2 * 1024 * 1024

BUSY_CPU_S: Final = 0.2
"""A process is busy if it uses this CPU time in one interval. Moving takes half as much, once."""

_INTERVAL_S: Final = 1.0
_MAX_BYTES: Final = 128 * 1024 * 1024
"""Further memory holds records, which are touched too rarely to gain anything."""
_MADV_COLLAPSE: Final = 25
_SETTING: Final = "/sys/kernel/mm/transparent_hugepage/enabled"


def use_huge_pages_when_busy(cpu_s: Callable[[], float] = time.process_time) -> None:
    """Call :func:`collapse` in a thread as soon as this process is busy. Only a node that owns its
    process calls this, in its event loop."""
    loop = asyncio.get_running_loop()

    def check(before_s: float) -> None:
        if (now_s := cpu_s()) - before_s < BUSY_CPU_S:
            loop.call_later(_INTERVAL_S, check, now_s)
        else:
            threading.Thread(target=collapse, name="quorumlog-pages", daemon=True).start()

    if sys.platform == "linux":
        loop.call_later(_INTERVAL_S, check, cpu_s())


def collapse() -> int:
    """Move the memory now. Returns the number of huge pages; 0 if the system has none, or its
    operator has switched them off."""
    count = 0
    with contextlib.suppress(OSError, ImportError):
        import ctypes  # some builds of Python lack it

        with open(_SETTING, encoding="ascii") as setting:
            if "[never]" in setting.read():
                return 0
        with open("/proc/self/smaps", encoding="ascii", errors="replace") as mappings:
            addresses = list(dense_pages(mappings))
        madvise = ctypes.CDLL(None).madvise
        madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
        # One by one, because other threads wait during a call if they need memory.
        for address in addresses[: _MAX_BYTES // HUGE_BYTES]:
            count += madvise(address, HUGE_BYTES, _MADV_COLLAPSE) == 0
    return count


def dense_pages(mappings: Iterable[str]) -> Iterator[int]:
    """The addresses of huge pages in private memory without a file, from the lines of ``smaps``.

    A huge page takes all of its memory. So only mappings count of which three quarters are in use,
    which leaves out the stacks of threads.
    """
    mapping: list[str] = []
    for line in mappings:
        fields = line.split()
        if not fields[0].endswith(":"):
            mapping = fields
        elif fields[0] == "Rss:" and mapping[1] == "rw-p" and mapping[5:] in ([], ["[heap]"]):
            begin, end = (int(each, 16) for each in mapping[0].split("-"))
            if 4 * int(fields[1]) * 1024 >= 3 * (end - begin):
                yield from range(begin + -begin % HUGE_BYTES, end - HUGE_BYTES + 1, HUGE_BYTES)
