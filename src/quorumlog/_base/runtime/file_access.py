"""Keeps a copy of data as private as its original.

Only the top directory of the copy is changed. A user who may not enter it reaches nothing below it,
whatever the modes there are. So files can be hard links to those of an earlier copy.
"""

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

_READ: Final = 0o4
_ENTER: Final = 0o1


def restrict_access(directory: str, models: Sequence[str]) -> None:
    """Implement :meth:`quorumlog._base.ports.Disk.restrict_access`."""
    directory = os.path.realpath(directory)
    needs = [need for model in models for need in _needs_of(os.path.realpath(model), directory)]
    status = os.stat(directory)
    group = status.st_gid
    # Data that only a group may read stays readable for it, if this user is a member.
    groups = [model.st_gid for model, bits in needs if _allowed(model, bits) == (True, False)]
    if groups and groups[0] != group:
        with suppress(OSError):
            os.chown(directory, -1, groups[0])
            group = groups[0]
    mode = stat.S_IMODE(status.st_mode)
    if not needs:
        mode &= ~(stat.S_IRWXG | stat.S_IRWXO)
    for model, bits in needs:
        allows_group, allows_others = _allowed(model, bits)
        if model.st_gid != group:
            # A user may then be in either group, in both, or in none.
            allows_group = allows_others = allows_group and allows_others
        if not allows_group:
            mode &= ~stat.S_IRWXG
        if not allows_others:
            mode &= ~stat.S_IRWXO
    # Only if necessary, because some file systems, such as SMB mounts, refuse chmod.
    if mode != stat.S_IMODE(status.st_mode):
        os.chmod(directory, mode)


def _allowed(status: os.stat_result, bits: int) -> tuple[bool, bool]:
    """Whether the group has the permission ``bits``, and whether all other users have them."""
    return (status.st_mode >> 3) & bits == bits, status.st_mode & bits == bits


def _needs_of(model: str, directory: str) -> Iterator[tuple[os.stat_result, int]]:
    """Yield the paths that a reader of ``model`` has to pass, each with the permission bits that it
    needs there. The parents that ``directory`` has too protect both, and are skipped."""
    try:
        status = os.stat(model)
    except (FileNotFoundError, NotADirectoryError):
        return
    yield status, (_READ | _ENTER) if stat.S_ISDIR(status.st_mode) else _READ
    shared = os.path.commonpath([model, directory])
    parent = os.path.dirname(model)
    while len(parent) > len(shared):
        yield os.stat(parent), _ENTER
        parent = os.path.dirname(parent)
