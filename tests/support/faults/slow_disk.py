"""A disk that becomes slow, for programs in any language. Needs Linux and a C compiler."""

import subprocess
from contextlib import contextmanager
from pathlib import Path


class SlowDisk:
    """``launcher`` is the prefix of the commands that use the disk."""

    def __init__(self, directory):
        library, self._switch = directory / "slow_sync.so", directory / "slow"
        source = Path(__file__).with_name("slow_sync.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
        self.launcher = ("env", f"LD_PRELOAD={library}", f"SLOW_SYNC_FILE={self._switch}")

    @contextmanager
    def slowed(self):
        """In this block, each fsync takes 0.5 s longer."""
        self._switch.touch()
        try:
            yield
        finally:
            self._switch.unlink()
