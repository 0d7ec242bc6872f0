"""The key indexes of a simulated node: real runs, on a simulated disk of their own."""

import random

from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.server.control.key_indexes import FileKeyStores
from sim.disk import SimDisk

_ROOT = "data"


class _Store(RunKeyStore):
    """Flushes often, so that a short simulation reads files."""

    def __init__(self, disk, path, is_cached):
        super().__init__(disk, _ROOT, path)
        self._rng = disk.rng
        self.is_cached = is_cached
        self._read = self._read_if_allowed

    def _read_if_allowed(self, query):
        if not (self.is_cached or may_block()):
            raise WouldBlock
        return self._layers.read(query)

    def write(self, changes, covered):
        super().write(changes, covered)
        if self._rng.random() < 0.5:
            self.flush()


class SimKeyStores(FileKeyStores):
    cached_share = 0.0
    """The share of the stores whose queries need no thread."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__(SimDisk(rng), _ROOT)
        self._disk.make_directory(_ROOT)
        self._rng = rng

    def open(self, group):
        return _Store(self._disk, self.files_of(group).runs, self._rng.random() < self.cached_share)

    def sizes(self):
        return {}

    def crash(self) -> None:
        """Cut the power. Some indexes are lost too."""
        self._disk.crash()
        for group in self.stored():
            if self._rng.random() < 0.2:
                self.remove(group)
