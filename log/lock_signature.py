"""The contents of the file ``lock`` of an embedded log: the process that opened the log last.

The error for a locked log names that process. The file also distinguishes releases: release 0.1
writes ``<process id>\\n``, later ones write ``<process id> \\n``. Release 0.1 does not update the
list of segments (:mod:`quorumlog.log.opening.segment_list`). So a list that is older than its work
is ignored.
"""

from quorumlog._base.ports import Disk
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.paths import LOCK_NAME

_MAX_BYTES = 20


def signer_of(disk: Disk, directory: str) -> str:
    """The process that opened the log last, or an empty string if that is unknown."""
    signature = _read(disk, directory).strip()
    return signature.decode() if signature.isdigit() else ""


def was_open_in_release_0_1(disk: Disk, directory: str) -> bool:
    """Whether release 0.1 opened the log last."""
    signature = _read(disk, directory)
    return signature[-1:] == b"\n" and signature[:-1].isdigit()


def names_a_replica(disk: Disk, directory: str) -> bool:
    """Whether a node after release 0.1 has opened the log (:mod:`quorumlog.log.ownership`). Unlike
    the list of segments, this sign is durable."""
    with IgnoredOSErrors():
        return bool(disk.list_directory(f"{directory}/{LOCK_NAME}"))
    return False


def sign(disk: Disk, directory: str, process_id: int) -> None:
    """Write the process id to the lock file, which exists. Not durable. Raises OSError."""
    file = disk.open(f"{directory}/{LOCK_NAME}")
    try:
        signature = b"%d \n" % process_id
        if file.read_at(0, _MAX_BYTES) != signature:
            file.truncate(0)
            file.write_at(0, [signature])
    finally:
        file.close()


def _read(disk: Disk, directory: str) -> bytes:
    with IgnoredOSErrors():
        file = disk.open_readonly(f"{directory}/{LOCK_NAME}")
        try:
            return file.read_at(0, _MAX_BYTES)
        finally:
            file.close()
    return b""
