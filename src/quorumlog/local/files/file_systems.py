"""Refuses file systems on which processes cannot share a ``file:`` directory safely.

Only one node may write to a directory. A lock file ensures that, and a Unix socket leads other
programs to that node. Both work only within one kernel. So before a node opens a directory, it
checks that no other machine can use the file system, and that locks work there.
"""

import os
import re
from typing import Final

from quorumlog._base.runtime.system import lock_file
from quorumlog.errors import UnusableDirectory

_SHARED_BY_MACHINES: Final = re.compile(
    r"nfs\d?|cifs|smb.*|afs|ceph|coda|lustre|gpfs|beegfs|gfs2|ocfs2|vboxsf|virtiofs|fakeowner"
    r"|fuse(\.(?!fuse-overlayfs).*)?"
)
"""Another kernel may use the same files. It cannot reach the socket, and may not see the lock."""
_WAY_OUT: Final = "use a directory on a local disk, or run `quorumlog serve` and connect to that"


def check_file_system(path: str) -> None:
    """Raise UnusableDirectory unless only this machine can use ``path``, a real path."""
    try:
        with open("/proc/self/mounts", "rb") as file:
            kind = kind_in(file.read(), path)
    except OSError:  # a system without /proc, such as macOS
        import subprocess

        # With -l, df lists only local file systems. Otherwise it prints no path.
        listed = subprocess.run(["/bin/df", "-l", path], capture_output=True, check=False)
        if b"/" not in listed.stdout:
            raise UnusableDirectory(f"{path} is on a network file system: {_WAY_OUT}") from None
    else:
        if _SHARED_BY_MACHINES.fullmatch(kind):
            raise UnusableDirectory(
                f"{path} is on a file system of type {kind}, which other machines may use at the "
                f"same time: {_WAY_OUT}"
            )


def kind_in(mounts: bytes, path: str) -> str:
    """Return the type of the file system of ``path``, such as ``ext4``.

    ``mounts`` is a table in the format of fstab(5). The entry with the longest mount point above
    ``path`` counts. Of equal ones the last counts, because a later mount hides an earlier one.
    """
    # The table writes white space and backslashes as octal escapes.
    escaped = re.sub(rb"[ \t\n\\]", lambda match: b"\\%03o" % ord(match[0]), os.fsencode(path))
    kind = b""
    longest = 0
    for line in mounts.split(b"\n"):
        fields = line.split(b" ")
        if len(fields) < 3:
            continue
        _device, mount_point, mounted_kind = fields[:3]
        is_above = (escaped + b"/").startswith(mount_point.rstrip(b"/") + b"/")
        if is_above and len(mount_point) >= longest:
            kind = mounted_kind
            longest = len(mount_point)
    return kind.decode(errors="replace")


def check_lock(path: str, held: str) -> None:
    """Raise UnusableDirectory if the lock of the file ``held`` can be taken a second time.

    The caller holds that lock already, so a file system with working locks refuses it here.
    """
    try:
        lock_file(held).release()
    except BlockingIOError:
        return
    raise UnusableDirectory(f"the file system of {path} ignores locks: {_WAY_OUT}")


def without_sockets(path: str, error: OSError) -> UnusableDirectory:
    """Return the error for a directory in which creating a socket has failed with ``error``."""
    return UnusableDirectory(f"no Unix socket can be created in {path} ({error}): {_WAY_OUT}")
