"""The memory of server processes, from /proc."""

import contextlib
import os
import re
from pathlib import Path


def servers_memory_bytes(directory: Path) -> int:
    """Of the children of this process whose command lines name ``directory``, and of theirs.

    Mapped files are left out, because they are page cache, which the other systems use through
    ``read``. Pages that processes share count once.
    """
    parents = _parents()
    name = os.fsencode(directory)
    pids = [
        pid
        for pid, parent in parents.items()
        if parent == os.getpid() and name in _read(pid, "cmdline")
    ]
    total_kib = 0
    while pids:
        pid = pids.pop()
        pids += [child for child, parent in parents.items() if parent == pid]
        sizes = re.findall(rb"Pss_(?:Anon|Shmem): +(\d+) kB", _read(pid, "smaps_rollup"))
        total_kib += sum(map(int, sizes))
    return 1024 * total_kib


def _parents() -> dict[int, int]:
    pids = (int(name) for name in os.listdir("/proc") if name.isdigit())
    found = {pid: re.search(rb"PPid:\s+(\d+)", _read(pid, "status")) for pid in pids}
    return {pid: int(parent[1]) for pid, parent in found.items() if parent}


def _read(pid: int, name: str) -> bytes:
    """Nothing if the process has ended."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/{name}").read_bytes()
    return b""
