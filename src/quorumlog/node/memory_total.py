"""Finds the total of a node's memory budgets: in its settings, or in its control groups.

Containers and systemd both limit memory with control groups (cgroups(7)). The limits of all
ancestors of a group hold too.
"""

import os
import re
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import Final

from quorumlog.runtime.budgets import AMPLE_TOTAL_BYTES, MIN_TOTAL_BYTES, Budgets

SUPERVISOR_BYTES: Final = 64 * 1024 * 1024
"""The process that starts the workers of a node."""

_LIMIT_FILES: Final = ("memory.max", "memory.high", "memory.limit_in_bytes", "memory.stat")
_LIMIT: Final = re.compile(r"^(?:hierarchical_memory_limit )?([0-9]{1,20})$", re.MULTILINE)
"""In version 1, ``memory.stat`` also has the limit of the ancestors that a container cannot see."""
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


def find_budgets(
    memory_bytes: int | None, *, has_own_process: bool, workers: int = 1, root: str = ""
) -> Budgets:
    """Return the budgets of one of a node's processes. Too little memory gives the smallest ones,
    because a calm node needs much less than those.

    Args:
        memory_bytes: the setting.
        has_own_process: False: the node serves a program, which keeps half of the container.
        root: the directory that has ``proc`` and ``sys``.
    """
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    available_bytes = min([machine_bytes, *_cgroup_limits(root)])

    def of_worker(node_bytes: float) -> int:
        return max(int(node_bytes) - (SUPERVISOR_BYTES if workers > 1 else 0), workers) // workers

    if memory_bytes is not None:
        total_bytes = of_worker(memory_bytes)
        available_bytes = min(available_bytes, memory_bytes)
    elif available_bytes < machine_bytes and has_own_process:
        total_bytes = of_worker(available_bytes)
    else:
        total_bytes = min(of_worker(available_bytes // 2), AMPLE_TOTAL_BYTES)
    limit_bytes = of_worker(available_bytes) if has_own_process else 0
    return Budgets(max(total_bytes, MIN_TOTAL_BYTES), limit_bytes)


def _cgroup_limits(root: str) -> Iterator[int]:
    groups, mounts = _read(f"{root}/proc/self/cgroup"), _read(f"{root}/proc/self/mountinfo")
    for directory in cgroup_directories(groups, mounts):
        for name in _LIMIT_FILES:
            yield from map(int, _LIMIT.findall(_read(f"{root}{directory}/{name}")))


def cgroup_directories(groups: str, mounts: str) -> Iterator[PurePosixPath]:
    """The directories of the groups that limit a process's memory, from its files ``cgroup`` and
    ``mountinfo`` in ``/proc``. Unknown lines are skipped."""
    paths = {}
    for controllers, path in re.findall(r"^\d+:([^:\n]*):(/.*)$", groups, re.MULTILINE):
        if not controllers:
            paths["cgroup2"] = PurePosixPath(path)
        elif "memory" in controllers.split(","):
            paths["cgroup"] = PurePosixPath(path)
    for line in mounts.split("\n"):
        match line.split(" "):
            case [_, _, _, top, mount_point, *_, "-", kind, _, options] if kind in paths:
                if kind == "cgroup2" or "memory" in options.split(","):
                    yield from _with_ancestors(paths[kind], _path(top), _path(mount_point))


def _with_ancestors(
    group: PurePosixPath, top: PurePosixPath, mount_point: PurePosixPath
) -> list[PurePosixPath]:
    """A mount shows the groups from ``top`` down. It may be that of another container."""
    if not group.is_relative_to(top) or ".." in group.parts:
        return []
    below = group.relative_to(top)
    return [mount_point / each for each in (below, *below.parents)]


def _path(escaped: str) -> PurePosixPath:
    return PurePosixPath(_ESCAPE.sub(lambda found: chr(int(found[1], 8)), escaped))


def _read(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:  # another system or version, or a sandbox
        return ""
