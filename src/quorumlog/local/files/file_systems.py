"""Refuses file systems on which processes cannot share a directory."""

import os
import re
from typing import Final

from quorumlog.errors import UnusableDirectory
from quorumlog.runtime.system import lock_file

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
    except OSError:
        import subprocess

        # With -l, it lists only local file systems.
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
    """The type of the file system of ``path``, from a table in the format of fstab(5)."""
    escaped = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % ord(found[0]), os.fsencode(path))
    kind, longest = b"", 0
    for fields in (line.split(b" ") for line in mounts.split(b"\n")):
        is_above = len(fields) > 2 and (escaped + b"/").startswith(fields[1].rstrip(b"/") + b"/")
        if is_above and len(fields[1]) >= longest:
            kind, longest = fields[2], len(fields[1])
    return kind.decode(errors="replace")


def check_lock(path: str, held: str) -> None:
    """Raise UnusableDirectory if the lock of the file ``held`` can be taken a second time."""
    try:
        lock_file(held).release()
    except BlockingIOError:
        return
    raise UnusableDirectory(f"the file system of {path} ignores locks: {_WAY_OUT}")


def without_sockets(path: str, error: OSError) -> UnusableDirectory:
    return UnusableDirectory(f"no Unix socket can be created in {path} ({error}): {_WAY_OUT}")
