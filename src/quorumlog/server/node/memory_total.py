"""Finds the total of a node's memory budgets: in its settings, or in its control groups.

Containers and systemd both limit memory with control groups (cgroups(7)). Only the limit of the
process's *own* group was chosen for the node. The limits of its ancestors hold too, but they are
*shared* with other programs, as the machine is. docs/design/memory.md has the reasons.
"""

import os
import re
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from quorumlog._base.runtime.budgets import AMPLE_TOTAL_BYTES, MIN_TOTAL_BYTES, Budgets
from quorumlog._base.runtime.logger import get_logger

_log = get_logger(__name__)

SUPERVISOR_BYTES: Final = 64 * 1024 * 1024
"""The process that starts the workers of a node."""

_LIMIT_FILES: Final = ("memory.max", "memory.high", "memory.limit_in_bytes")
_LIMIT: Final = re.compile(r"^([0-9]{1,20})$", re.MULTILINE)
_INHERITED_LIMIT: Final = re.compile(r"^hierarchical_memory_limit ([0-9]{1,20})$", re.MULTILINE)
"""In ``memory.stat`` of version 1. It includes the ancestors that a container cannot see."""
_MACHINE_KIB: Final = re.compile(r"^MemTotal: +([1-9][0-9]{0,19}) kB$", re.MULTILINE)
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


class ControlGroup(NamedTuple):
    """A group that limits a process. ``is_own``: it is the process's unit or container."""

    directory: PurePosixPath
    is_own: bool


class _Limit(NamedTuple):
    """``source`` is the file that has the limit."""

    size_bytes: int
    is_own: bool
    source: str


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
    # The own limit wins a tie, because other sources repeat it.
    lowest = min(_limits(root), key=lambda limit: (limit.size_bytes, not limit.is_own))
    available_bytes = lowest.size_bytes

    def of_worker(node_bytes: float) -> int:
        return max(int(node_bytes) - (SUPERVISOR_BYTES if workers > 1 else 0), workers) // workers

    if memory_bytes is not None:
        total_bytes = of_worker(memory_bytes)
        if memory_bytes > available_bytes:
            _log.warning(
                "memory_bytes_above_limit",
                memory_bytes=memory_bytes,
                limit_bytes=available_bytes,
                source=lowest.source,
                hint="lower memory_bytes or raise the limit, or the node may be killed under load",
            )
        available_bytes = min(available_bytes, memory_bytes)
    elif lowest.is_own and has_own_process:
        total_bytes = of_worker(available_bytes)
    else:
        total_bytes = min(of_worker(available_bytes // 2), AMPLE_TOTAL_BYTES)
    limit_bytes = of_worker(available_bytes) if has_own_process else 0
    return Budgets(max(total_bytes, MIN_TOTAL_BYTES), limit_bytes)


def _limits(root: str) -> Iterator[_Limit]:
    """Yield all limits of this process, of which the machine is always one."""
    yield _Limit(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), False, "the machine")
    # The limit of an LXC container can be above the root of its cgroup namespace. Then only this
    # file of lxcfs shows it, while sysconf reports the host.
    for size_kib in _MACHINE_KIB.findall(_read(f"{root}/proc/meminfo")):
        yield _Limit(int(size_kib) * 1024, False, "/proc/meminfo")
    groups, mounts = _read(f"{root}/proc/self/cgroup"), _read(f"{root}/proc/self/mountinfo")
    for group in control_groups(groups, mounts):
        for name in _LIMIT_FILES:
            path = f"{group.directory}/{name}"
            for size in _LIMIT.findall(_read(root + path)):
                yield _Limit(int(size), group.is_own, path)
        path = f"{group.directory}/memory.stat"
        for size in _INHERITED_LIMIT.findall(_read(root + path)):
            yield _Limit(int(size), False, path)


def control_groups(groups: str, mounts: str) -> Iterator[ControlGroup]:
    """The groups that limit a process's memory, from its files ``cgroup`` and ``mountinfo`` in
    ``/proc``. Unknown lines are skipped."""
    memberships = re.findall(r"^\d+:([^:\n]*):(/.*)$", groups, re.MULTILINE)
    paths = {}
    for controllers, path in memberships:
        if not controllers:
            paths["cgroup2"] = PurePosixPath(path)
        elif "memory" in controllers.split(","):
            paths["cgroup"] = PurePosixPath(path)
    # In version 1, a unit without memory accounting is directly in the memory group of its slice.
    # The other hierarchies show that this group is an ancestor.
    in_namespace = [PurePosixPath(path) for _, path in memberships if not path.startswith("/..")]
    ancestors = {parent for path in in_namespace for parent in path.parents}
    for line in mounts.split("\n"):
        match line.split(" "):
            case [_, _, _, top, mount_point, *_, "-", kind, _, options] if kind in paths:
                if kind == "cgroup" and "memory" not in options.split(","):
                    continue
                for path in _visible_groups(paths[kind], _path(top)):
                    directory = _path(mount_point) / path.relative_to(_path(top))
                    yield ControlGroup(directory, is_own=path not in ancestors)


def _visible_groups(group: PurePosixPath, top: PurePosixPath) -> list[PurePosixPath]:
    """Return a group and its ancestors, as far as a mount shows them. That shows the groups from
    ``top`` down, and may be the mount of another container."""
    if ".." in group.parts:
        return []
    return [each for each in (group, *group.parents) if each.is_relative_to(top)]


def _path(escaped: str) -> PurePosixPath:
    return PurePosixPath(_ESCAPE.sub(lambda found: chr(int(found[1], 8)), escaped))


def _read(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:  # another system or version, or a sandbox
        return ""
