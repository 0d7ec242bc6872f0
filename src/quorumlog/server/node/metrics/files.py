"""The metrics that come from file systems. A thread reads them, because a disk may hang."""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from quorumlog._base.ports import Disk, Executor
from quorumlog._base.runtime.metrics import Samples
from quorumlog._base.runtime.system import descriptor_limit, has_free_descriptor
from quorumlog._base.runtime.tasks import as_future
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.node.metrics import families as f
from quorumlog.types import RaftGroupId

TIMEOUT_S: Final = 2.0


class FileMetrics:
    """The part of the metrics that asks the file system: the sizes of topics and of the disk, and
    the memory and the open files of the process.

    It uses at most one thread of ``executor``, however long the disk hangs: a scrape waits for the
    reading that has begun, and starts no second one.
    """

    def __init__(
        self,
        host: GroupHost,
        disk: Disk,
        directory: str,
        executor: Executor,
        labels: Callable[[], Mapping[RaftGroupId, str]],
    ) -> None:
        """``labels`` returns the label of the topic of each replica."""
        self._host = host
        self._disk = disk
        self._directory = directory
        self._executor = executor
        self._labels = labels
        self._reading: asyncio.Future[Samples] | None = None

    async def collect(self, samples: Samples) -> None:
        """Raises TimeoutError, OSError."""
        if self._reading is None or self._reading.done():
            read = partial(self._read, self._host.replicas.copy(), self._labels())
            self._reading = as_future(self._executor.run(read))
            # After a timeout, no scrape may be left to retrieve the error.
            self._reading.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        done, _ = await asyncio.wait([self._reading], timeout=TIMEOUT_S)
        if not done:
            raise TimeoutError(f"the disk has not responded within {TIMEOUT_S:g} s")
        samples.update(self._reading.result())

    def _read(
        self, replicas: Mapping[RaftGroupId, Replica], labels: Mapping[RaftGroupId, str]
    ) -> Samples:
        samples = Samples()
        sizes = Counter[str]()
        for group, label in labels.items():
            if group in replicas:
                sizes[label] += replicas[group].log.maintenance.size_bytes()
        for label, size_bytes in sizes.items():
            samples.set(f.TOPIC_SIZE, size_bytes, label)
        if not has_free_descriptor():  # they cannot be listed, but the alert must not end
            samples.set(f.OPEN_FDS, descriptor_limit())
        if (space := self._disk.space(self._directory)) is not None:
            samples.set(f.DISK_SIZE, space.total_bytes)
            samples.set(f.DISK_FREE, space.free_bytes)
        with suppress(OSError):  # no /proc, or no free descriptor
            pages = int(Path("/proc/self/statm").read_bytes().split()[1])
            samples.set(f.MEMORY, pages * os.sysconf("SC_PAGE_SIZE"))
        with suppress(OSError):
            samples.set(f.OPEN_FDS, len(os.listdir("/dev/fd")))
        return samples
