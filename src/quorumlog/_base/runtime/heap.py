"""Lets the C library keep the freed memory that the next message needs again, but no more."""

import os
from contextlib import suppress
from typing import Final

_BLOCK_BYTES: Final = 16 * 1024 * 1024
_ARENAS: Final = 2
_M_ARENA_MAX: Final = -8
"""See mallopt(3)."""


def keep_freed_memory() -> None:
    """Only a node's own process calls this, because it changes the allocator for all code.

    glibc shrinks a heap as soon as its free end is twice as large as the largest block that the
    process has freed. gRPC decrypts into pieces of 8 KiB, so each page of each message would cause
    a page fault, which costs more than its decryption. Freeing one large block raises that limit.
    Its pages are never touched, and unlike ``mallopt`` it overrides no ``MALLOC_`` variable.
    """
    bytes(_BLOCK_BYTES)


def limit_arenas() -> None:
    """Call this before the threads of a node start, and only in its own process.

    glibc gives threads their own heaps, up to eight for each core of the machine. Each keeps what
    is freed in it, so a node would grow with the sum of their peaks. The environment comes first.
    """
    if "MALLOC_ARENA_MAX" in os.environ or "arena_max" in os.environ.get("GLIBC_TUNABLES", ""):
        return
    with suppress(ImportError, AttributeError, OSError, ValueError):  # another C library
        import ctypes

        if os.confstr("CS_GNU_LIBC_VERSION"):
            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, _ARENAS)
