"""Reads that use only memory and the page cache, and raise instead of waiting for the disk.

This is a mode of the calling thread, like ``O_NONBLOCK`` for all its files. So the code between an
event loop and a file needs no second form, and only the implementations of ``Disk`` ask for it.
"""

import errno
import io
import os
import threading
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from quorumlog._base.signal_handlers import reraise_interruption

T = TypeVar("T")

_NO_WAIT: Final[int | None] = getattr(os, "RWF_NOWAIT", None)
"""Only Linux has it, and not in a Python that was built for an old glibc, as on conda-forge."""
_MAX_BYTES: Final = 2 * 1024 * 1024
"""To copy more takes too long for an event loop."""
_MAX_COPIED_BYTES: Final = 16 * 1024
"""Up to this size, a second copy is cheaper than a buffer that needs none."""


class WouldBlock(Exception):
    """The read needs the disk. This is no OSError, so that no code takes it for a disk failure."""


class CacheUnknown(WouldBlock):
    """The system does not tell what its page cache has, so every read of this file raises."""


class _Thread(threading.local):
    may_block = True
    avoids_locks = False


_thread: Final = _Thread()


def cached(read: Callable[[], T]) -> T:
    """Return the result of ``read``, or raise WouldBlock where it would wait for the disk."""
    before, _thread.may_block = _thread.may_block, False
    try:
        return read()
    finally:
        _thread.may_block = before


def may_block() -> bool:
    """False within :func:`cached`."""
    return _thread.may_block


def without_locks(read: Callable[[], T]) -> T:
    """As :func:`cached`, for a program's thread that reads the files of an exclusive directory, and
    must take none of their locks. Other disks ignore this mode, so a signal handler can use them.
    """
    before, _thread.avoids_locks = _thread.avoids_locks, True
    try:
        return read()
    finally:
        _thread.avoids_locks = before


def avoids_locks() -> bool:
    return _thread.avoids_locks


def read_page_cache(descriptor: int, byte_position: int, size_bytes: int) -> bytes:
    """As ``File.read_at``, if the page cache has all the bytes. Otherwise raises WouldBlock."""
    if _NO_WAIT is None:
        raise CacheUnknown
    if size_bytes > _MAX_BYTES:
        raise WouldBlock
    try:
        if size_bytes <= _MAX_COPIED_BYTES:
            small = bytearray(size_bytes)
            got = os.preadv(descriptor, [small], byte_position, _NO_WAIT)
            data = bytes(small if got == size_bytes else small[:got])
        else:
            # Unlike a bytearray, this buffer becomes bytes without a copy.
            large = io.BytesIO(bytes(size_bytes))
            with large.getbuffer() as buffer:
                got = os.preadv(descriptor, [buffer], byte_position, _NO_WAIT)
            large.truncate(got)
            data = large.getvalue()
    except OSError as error:
        reraise_interruption(error)
        # A blocking read reports real errors.
        raise CacheUnknown if error.errno == errno.EOPNOTSUPP else WouldBlock from None
    if got < size_bytes and byte_position + got < os.fstat(descriptor).st_size:
        raise WouldBlock
    return data


def read_each_cached(descriptor: int, places: Sequence[tuple[int, int]]) -> list[bytes]:
    """:func:`read_page_cache` for each byte position and size."""
    parts: list[bytes] = []
    try:
        for byte_position, size_bytes in places:
            if _NO_WAIT is None or size_bytes > _MAX_COPIED_BYTES:
                break
            buffer = bytearray(size_bytes)
            if os.preadv(descriptor, [buffer], byte_position, _NO_WAIT) < size_bytes:
                break
            parts.append(bytes(buffer))
        else:
            return parts
    except OSError as error:
        reraise_interruption(error)
    return parts + [read_page_cache(descriptor, *place) for place in places[len(parts) :]]
