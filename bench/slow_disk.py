"""Disks that become slow, for programs that call the C library. Needs Linux and a C compiler.

Programs in Go call the kernel directly, and are not affected.
"""

import math
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


class _Model:
    """A library that is preloaded into the commands that begin with ``launcher``."""

    def __init__(self, directory: Path, name: str, **limits: float) -> None:
        library = directory.absolute() / f"{name}.so"
        self._switch = directory.absolute() / "slow"
        source = Path(__file__).with_name(f"{name}.c")
        macros = [f"-D{macro}={round(value)}" for macro, value in limits.items()]
        subprocess.run(["cc", "-shared", "-fPIC", *macros, "-o", library, source], check=True)
        self.launcher = ("env", f"LD_PRELOAD={library}", f"SLOW_DISK_FILE={self._switch}")

    @contextmanager
    def slowed(self) -> Iterator[None]:
        """The disk is slow only in this block."""
        self._switch.touch()
        try:
            yield
        finally:
            self._switch.unlink()


class SlowDisk(_Model):
    """Delays ``fsync`` and ``fdatasync``.

    Reads, writes into the page cache, ``msync`` and the kernel's own write-back are not limited.
    """

    def __init__(self, directory: Path, delay_s: float, syncs_per_s: float = math.inf) -> None:
        """
        Args:
            directory: gets the compiled library, and the file that turns it on.
            delay_s: how much longer each sync takes. Syncs of several threads overlap.
            syncs_per_s: the most syncs that each process begins in a second. Further ones wait.
        """
        super().__init__(directory, "slow_sync", DELAY_NS=1e9 * delay_s, GAP_NS=1e9 / syncs_per_s)


class SlowReads(_Model):
    """Delays ``pread`` and ``preadv2`` if they miss the page cache. With ``RWF_NOWAIT``, they fail.

    Such a read turns off the read-ahead of its file until that is closed. ``read``, ``sendfile``,
    mapped files, writes and syncs are not limited.
    """

    def __init__(self, directory: Path, delay_s: float, bytes_per_s: int) -> None:
        """
        Args:
            directory: gets the compiled library, and the file that turns it on.
            delay_s: the latency of each read. Those of several threads overlap.
            bytes_per_s: the throughput of each process.
        """
        super().__init__(directory, "slow_reads", DELAY_NS=1e9 * delay_s, BYTES_PER_S=bytes_per_s)
