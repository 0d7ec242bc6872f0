"""Classifies errors of the disk."""

import errno

from quorumlog._base.signal_handlers import is_from_handler
from quorumlog.errors import Corrupt, DiskFull, StorageError

_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_NO_DESCRIPTOR = (errno.EMFILE, errno.ENFILE)


class Unreadable(StorageError):
    """The disk has failed to read the segment ``file``."""

    file = ""


def is_damage(error: BaseException) -> bool:
    """Whether ``error`` says that stored bytes are wrong, or that the disk cannot read them."""
    is_bad_sector = isinstance(error, OSError) and error.errno == errno.EIO
    return is_bad_sector or isinstance(error, Corrupt)


def is_full(error: OSError) -> bool:
    """Whether the same call can succeed later, when there is space or a free file descriptor."""
    return error.errno in _NO_SPACE or lacks_descriptor(error)


def lacks_descriptor(error: OSError) -> bool:
    """Whether nothing was done, because the process or the machine has too many open files."""
    return error.errno in _NO_DESCRIPTOR


def lacks_space(error: BaseException | None) -> bool:
    """Whether ``error`` or its cause is a full disk. ``DiskFull`` alone can also mean that file
    descriptors are missing."""
    if isinstance(error, OSError):
        return error.errno in _NO_SPACE
    cause = None if error is None else error.__cause__
    return lacks_space(cause) if isinstance(cause, OSError) else isinstance(error, DiskFull)


def shortage_of(error: OSError) -> str:
    """What is missing if :func:`is_full` is true, and what to do about it."""
    if lacks_descriptor(error):
        return (
            "too many open files: raise the limit (`ulimit -n`, LimitNOFILE in a systemd unit) "
            "and restart the process"
        )
    return "no space left on the disk"


def is_interruption(error: OSError) -> bool:
    """Whether the error comes from a signal handler, as TimeoutError. Errors of the disk have an
    errno, but a handler's error may have one too."""
    return error.errno is None or is_from_handler(error)


class IgnoredOSErrors:
    """As ``suppress(OSError)``, but it passes on the ``TimeoutError`` of a signal handler."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        return isinstance(error, OSError) and not is_interruption(error)


class SyncFailed(Exception):
    """An fdatasync or directory fsync failed, so the contents of the disk are unknown."""


def without_advice(error: Exception) -> str:
    """The text of ``error`` for a replica, whose peers may repair what a lone log cannot."""
    return error.damage if isinstance(error, Corrupt) else str(error)
