"""A *neighbour* is a client that works as fast as it can, in a process of its own."""

import contextlib
import ctypes
import itertools
import multiprocessing
import os
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.figures import Scale
from bench.loads.traffic import TrafficFailed
from bench.mixed import page_cache

# A fork would copy the threads and connections of gRPC and librdkafka.
_CONTEXT: Final = multiprocessing.get_context("spawn")
_LOWEST_PRIORITY: Final = 19


@dataclass(frozen=True)
class Topic:
    """It is the same in all systems. ``records`` are stored before the measurement."""

    name: str
    partitions: int
    value_bytes: int = 0
    records: int = 0

    @property
    def value(self) -> bytes:
        return random.Random(0).randbytes(self.value_bytes)


SERVICE: Final = Topic("service", 3)
HISTORY: Final = Topic("history", 48, value_bytes=1024, records=480_000)
IMPORTED: Final = Topic("imported", 12, value_bytes=150)
IMPORT_RECORDS: Final = 50_000
"""An import waits for all acknowledgements after this number of records."""


@dataclass(frozen=True)
class Site:
    """Running nodes, whose data is in ``directory``."""

    directory: Path
    scale: Scale
    addresses: Sequence[str]
    kafka_addresses: Sequence[str] = ()

    def records_in(self, topic: Topic) -> int:
        return self.scale.count(topic.records, topic.partitions) if topic.records else 0


class Progress:
    """What the process of a neighbour shares with the one that measures."""

    def __init__(self, cold_directory: Path | None) -> None:
        self._cold_directory = cold_directory
        self._records = _CONTEXT.RawValue(ctypes.c_int64)
        self.ready = _CONTEXT.Event()
        self.started = _CONTEXT.Event()

    @property
    def records(self) -> int:
        return int(self._records.value)

    def add(self, records: int) -> None:
        """Only one thread may call this."""
        self._records.value += records

    def wait_for_start(self) -> None:
        self.ready.set()
        self.started.wait()

    def passes(self) -> Iterator[int]:
        """Wait for the start, and count for ever. Cold data is cold again in each pass."""
        self.wait_for_start()
        for number in itertools.count():
            yield number
            if self._cold_directory:
                page_cache.evict(self._cold_directory)


@dataclass(frozen=True)
class Neighbour:
    prepare: Callable[[Site], Awaitable[None]]
    """Stores its data. It runs once for all neighbours that have this function."""
    work: Callable[[Site, Progress], None]
    """The main function of its process."""


class NeighbourProcess:
    """Starts the process, which runs until :meth:`close` or the end of its work."""

    def __init__(self, neighbour: Neighbour, site: Site, *, is_cold: bool) -> None:
        self.progress = Progress(site.directory if is_cold else None)
        self._process = _CONTEXT.Process(target=neighbour.work, args=(site, self.progress))
        self._process.start()

    def start_work(self) -> None:
        """The service's clients get the CPU first, as on a machine of their own."""
        for thread in os.listdir(f"/proc/{self._process.pid}/task"):
            with contextlib.suppress(ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, int(thread), _LOWEST_PRIORITY)
        self.progress.started.set()

    def check(self) -> None:
        """Raises TrafficFailed if the process has failed."""
        if self._process.exitcode:
            raise TrafficFailed(f"the neighbour has exited with {self._process.exitcode}")

    def close(self) -> None:
        self._process.kill()
        self._process.join()
