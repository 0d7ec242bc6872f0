"""What server processes use, from /proc."""

import contextlib
import os
import re
import time
from collections.abc import Iterable, Sequence
from pathlib import Path


def server_pids(directory: Path) -> list[int]:
    """The children of this process whose command lines name ``directory``, and theirs."""
    parents = _parents()
    name = os.fsencode(directory)
    unvisited = [
        pid
        for pid, parent in parents.items()
        if parent == os.getpid() and name in _read(pid, "cmdline")
    ]
    pids = []
    while unvisited:
        pids.append(unvisited.pop())
        unvisited += [child for child, parent in parents.items() if parent == pids[-1]]
    return pids


def servers_memory_bytes(directory: Path) -> int:
    """The anonymous memory of the processes that :func:`server_pids` finds.

    Mapped files are left out, because they are page cache, which the other systems use through
    ``read``. Pages that processes share count once.
    """
    total_kib = 0
    for pid in server_pids(directory):
        sizes = re.findall(rb"Pss_(?:Anon|Shmem): +(\d+) kB", _read(pid, "smaps_rollup"))
        total_kib += sum(map(int, sizes))
    return 1024 * total_kib


def cpu_s(pids: Iterable[int]) -> float:
    """The CPU time of all their threads since they started, with that in the kernel."""
    total_s = 0.0
    for pid in pids:
        # What `clock_getcpuclockid` returns on Linux. /proc rounds each process down to 10 ms.
        clock = ~pid << 3 | 2
        with contextlib.suppress(OSError):  # it has ended
            total_s += time.clock_gettime(clock)
    return total_s


def wait_until_idle(pids: Sequence[int], for_s: float = 1.0) -> None:
    """Wait until the processes have used less than a tenth of a core each, on average, in every
    second of ``for_s``."""
    idle_s, before_s = 0, cpu_s(pids)
    while idle_s < for_s:
        time.sleep(1)  # the CPU time of one second is the share of a core
        used_s = cpu_s(pids)
        idle_s = idle_s + 1 if used_s - before_s <= 0.1 * len(pids) else 0
        before_s = used_s


def disk_read_bytes(pids: Iterable[int]) -> int:
    """What they have read since they started, without what the page cache had."""
    counts = (re.search(rb"read_bytes: (\d+)", _read(pid, "io")) for pid in pids)
    return sum(int(count[1]) for count in counts if count)


def written_bytes(pid: int) -> int:
    """What it has passed to ``write`` and its relatives since it started."""
    return int(re.findall(rb"wchar: (\d+)", _read(pid, "io"))[0])


def peak_memory_bytes(pid: int) -> int:
    """Its largest resident set, with mapped files."""
    return 1024 * int(re.findall(rb"VmHWM:\s+(\d+) kB", _read(pid, "status"))[0])


def pin(pid: int, cpus: Sequence[int]) -> None:
    """Let all threads of a process use only ``cpus``. New threads and children inherit that."""
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), cpus)


def descriptors(pids: Iterable[int]) -> int:
    return sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids)


def threads(pids: Iterable[int]) -> int:
    return sum(len(os.listdir(f"/proc/{pid}/task")) for pid in pids)


def _parents() -> dict[int, int]:
    pids = (int(name) for name in os.listdir("/proc") if name.isdigit())
    found = {pid: re.search(rb"PPid:\s+(\d+)", _read(pid, "status")) for pid in pids}
    return {pid: int(parent[1]) for pid, parent in found.items() if parent}


def _read(pid: int, name: str) -> bytes:
    """Nothing if the process has ended."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/{name}").read_bytes()
    return b""
