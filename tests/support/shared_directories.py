"""The processes that serve a ``file:`` directory, which are no children of the test."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from quorumlog.protocol.shared_directory import LOCK_NAME, signature
from quorumlog.runtime.system import SystemDisk
from support.waiting import wait_for


def is_served(path: Path) -> bool:
    return SystemDisk().is_locked(f"{path}/{LOCK_NAME}")


@contextmanager
def released_afterwards(path: Path) -> Iterator[None]:
    """Check that the processes end by themselves after the block. Otherwise they are killed."""
    try:
        yield
        wait_for("the end of the serving processes", lambda: not is_served(path), 60)
    finally:
        if is_served(path) and (serving := signature(str(path))):
            with suppress(ProcessLookupError):
                os.killpg(serving.process_group, signal.SIGKILL)
