"""Reads a small file, or replaces it so that a crash leaves either its old or its new contents.

1. The contents are written to a *draft*, a file with another name in the same directory.
2. The draft is synced. Otherwise a power failure could keep the rename and lose the contents.
3. The draft is renamed to the file. Readers see the new contents from here on.
4. The directory is synced. Otherwise a power failure could undo the rename.

If a step before the last fails, the draft is removed, because the disk is probably full. A crash
can leave a draft, so a caller that lists its directory has to know the name.

:func:`replace_file` works on a :class:`~quorumlog._base.ports.Disk`, so the simulator can interrupt
it. :func:`replace_private_file` takes the same steps for secrets, which need two things that a
``Disk``
lacks: permissions, and support for Windows.
"""

import os
import posixpath
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Final

from quorumlog._base.ports import Disk, File
from quorumlog._base.runtime.system import SystemDisk, sync_descriptor

_OWNER_ONLY: Final = 0o600


def replace_file(
    disk: Disk,
    path: str,
    contents: bytes,
    *,
    draft: str | None = None,
    create: Callable[[str], File] | None = None,
) -> None:
    """Create or replace the file at ``path``. It is on stable storage when this returns.

    Args:
        draft: the path of the draft. None: ``path`` with ``.new``. Only one writer at a time may
            use a draft.
        create: creates the draft and returns it empty. None: ``disk`` does.

    Raises:
        OSError: the file has its old contents, or new ones that may not be durable.
    """
    draft = draft or f"{path}.new"
    try:
        with closing(create(draft) if create else disk.open(draft, create=True)) as file:
            if create is None:
                file.truncate(0)  # a crash may have left a longer draft
            file.write_at(0, [contents])
            file.sync()
        disk.rename(draft, path)
    except OSError:
        with suppress(OSError):
            disk.remove(draft)
        raise
    disk.sync_directory(posixpath.dirname(path) or ".")


def replace_private_file(
    path: str | os.PathLike[str],
    contents: bytes,
    *,
    permissions: int = _OWNER_ONLY,
    draft: str | None = None,
) -> None:
    """As :func:`replace_file`, for a file of this machine that gets ``permissions``.

    Only the owner can read the draft while it is written.

    Args:
        draft: the path of the draft, which must not exist. None: a hidden name with a random part,
            so that several processes can write at the same time.
    """
    directory, name = os.path.split(path)
    draft = draft or os.path.join(directory, f".{name}.{os.urandom(6).hex()}.new")
    # Mode "x" refuses an existing file or link, which another user might be able to read.
    file = open(draft, "xb", opener=_open_for_owner)  # noqa: SIM115  # closed below
    try:
        with file:
            file.write(contents)
            file.flush()
            # Only if necessary, because some file systems, such as SMB mounts, can refuse chmod.
            if permissions != _OWNER_ONLY:
                os.chmod(draft, permissions)
            sync_descriptor(file.fileno())
        os.replace(draft, path)
    except BaseException:
        with suppress(OSError):
            os.remove(draft)
        raise
    if sys.platform != "win32":  # Windows cannot open a directory for a sync
        SystemDisk().sync_directory(directory or ".")


def _open_for_owner(path: str, flags: int) -> int:
    return os.open(path, flags, _OWNER_ONLY)


def read_file(disk: Disk, path: str, max_bytes: int = sys.maxsize) -> bytes:
    """The content of a file, or its first ``max_bytes``. Raises OSError."""
    file = disk.open_readonly(path)
    try:
        return file.read_at(0, min(file.size_bytes(), max_bytes))
    finally:
        file.close()
