"""Keeps the C library from returning memory to the kernel that the next message needs again."""

from typing import Final

_BLOCK_BYTES: Final = 16 * 1024 * 1024


def keep_freed_memory() -> None:
    """Only a node's own process calls this, because it changes the allocator for all code.

    glibc shrinks a heap as soon as its free end is twice as large as the largest block that the
    process has freed. gRPC decrypts into pieces of 8 KiB, so each page of each message would cause
    a page fault, which costs more than its decryption. Freeing one large block raises that limit.
    Its pages are never touched, and unlike ``mallopt`` it overrides no ``MALLOC_`` variable.
    """
    bytes(_BLOCK_BYTES)
