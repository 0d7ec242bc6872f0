"""What a directory costs in the exclusive mode, when one program has one for each tenant."""

import json
import os
import resource
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final, NamedTuple

import quorumlog
from bench.figures import Figure, Scale
from quorumlog.eventstore import NewEvent
from quorumlog.local.node.idle import IDLE_AFTER_S

_DIRECTORIES: Final = 200
_DESCRIPTORS: Final = 1024
"""The usual limit of a process."""
_SETTLE_S: Final = 3 * IDLE_AFTER_S
_IDLE_S: Final = 10.0
_MIB: Final = 1024 * 1024


class _Costs(NamedTuple):
    """Of all directories together, after the first one has imported the node."""

    open_s: float
    memory_bytes: int
    descriptors: int
    idle_descriptors: int
    threads: int
    idle_cpu_s: float


def measure_tenants(directory: Path, scale: Scale) -> list[Figure]:
    """The directories are open in a new process, so that its memory is theirs."""
    count = scale.count(_DIRECTORIES)
    command = [sys.executable, "-m", "bench.tenants", str(directory / "tenants"), str(count)]
    costs = _Costs(*json.loads(subprocess.check_output(command)))
    situation = f"{count} exclusive directories, each with one event"
    return [
        Figure("Create a directory", situation, f"{1000 * costs.open_s / count:.0f} ms"),
        Figure(
            "Memory for each directory",
            situation,
            f"{costs.memory_bytes / count / _MIB:.2f} MiB",
            goal="at most 2 MiB",
        ),
        Figure(
            f"CPU time of all directories in {_IDLE_S:.0f} idle seconds",
            situation,
            f"{1000 * costs.idle_cpu_s:.1f} ms",
            goal="none",
        ),
        Figure(
            "Descriptors and threads of the process",
            situation,
            f"{costs.descriptors} descriptors, {costs.idle_descriptors} when idle; "
            f"{costs.threads} threads",
            goal=f"fewer than {_DESCRIPTORS:,} descriptors",
        ),
        _disk_space(directory / "exclusive", exclusive=True),
        _disk_space(directory / "shared", exclusive=False),
    ]


def _disk_space(path: Path, *, exclusive: bool) -> Figure:
    with _tenant(path, exclusive=exclusive):
        size_bytes = sum(each.stat().st_blocks * 512 for each in (path, *path.rglob("*")))
    return Figure(
        "Disk space of an open directory with one event",
        "exclusive" if exclusive else "shared",
        f"{size_bytes / 1e6:.2f} MB",
        goal="at most 1 MB",
    )


def _tenant(path: Path, *, exclusive: bool = True) -> quorumlog.Client:
    client = quorumlog.connect(path, exclusive=exclusive)
    client.event_store("events").append("account", NewEvent({"amount": 100}, "paid"))
    return client


def _costs(directory: Path, count: int) -> _Costs:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (_DESCRIPTORS, hard_limit))
    _tenant(directory / "first").close()
    before_bytes, began_s = _resident_bytes(), time.perf_counter()
    clients = [_tenant(directory / str(number)) for number in range(count)]
    open_s, descriptors = time.perf_counter() - began_s, _descriptors()
    memory_bytes = _resident_bytes()
    time.sleep(_SETTLE_S)  # until the nodes have stopped their timers
    cpu_s = time.process_time()
    time.sleep(_IDLE_S)  # the period whose CPU time is measured
    costs = _Costs(
        open_s=open_s,
        idle_cpu_s=time.process_time() - cpu_s,
        memory_bytes=max(memory_bytes, _resident_bytes()) - before_bytes,
        descriptors=descriptors,
        idle_descriptors=_descriptors(),
        threads=threading.active_count(),
    )
    for client in clients:
        client.close()
    return costs


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def _descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


if __name__ == "__main__":
    print(json.dumps(_costs(Path(sys.argv[1]), int(sys.argv[2]))))
