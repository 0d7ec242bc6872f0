"""Records on a fixed schedule, from a producer's process to that of a consumer group.

A record counts from the time at which it was due, so a stall shows in all records that it delays.
All times are those of ``time.monotonic``, which is the same in all processes.
"""

import asyncio
import contextlib
import ctypes
import multiprocessing
import random
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from multiprocessing.process import BaseProcess
from multiprocessing.sharedctypes import RawArray, RawValue
from typing import Any, Final

VALUE_BYTES: Final = 1024
KEYS_PER_PARTITION: Final = 100

PROBE: Final = -1
"""The number of the first record of each partition. It shows that the whole path is ready."""

_NUMBER_BYTES: Final = 8
_FILLING: Final = random.Random(0).randbytes(VALUE_BYTES - _NUMBER_BYTES)
_TICK_S: Final = 0.001
"""The producer wakes at most this often."""

_ERROR_BYTES: Final = 200
_POLL_S: Final = 0.1
_READY_LIMIT_S: Final = 150.0
"""Kafka reports a topic as created long before it has made the logs of 1,000 partitions."""

_LAST_RECORDS_LIMIT_S: Final = 20.0


class TrafficFailed(Exception):
    """A client has ended, or a record was refused or did not arrive."""


def value_of(number: int) -> bytes:
    return number.to_bytes(_NUMBER_BYTES, signed=True) + _FILLING


def number_in(value: bytes | None) -> int:
    """Raises ValueError if :func:`value_of` has not made ``value``."""
    if value is None or value[_NUMBER_BYTES:] != _FILLING:
        raise ValueError(f"a record has arrived with another value: {value!r:.60}")
    return int.from_bytes(value[:_NUMBER_BYTES], signed=True)


@dataclass(frozen=True)
class Schedule:
    """What is sent, and where. The topics get the records in turns."""

    addresses: Sequence[str]
    topics: Sequence[str]
    partitions: int
    """Of each topic."""
    records_per_s: int
    seconds: float

    @property
    def records(self) -> int:
        return round(self.records_per_s * self.seconds)

    def key_of(self, number: int) -> bytes:
        return b"key-%d" % (number // len(self.topics) % (KEYS_PER_PARTITION * self.partitions))


class _Counts(ctypes.Structure):
    """One process writes each field, so they need no lock."""

    _fields_ = (
        ("start_s", ctypes.c_double),
        ("paused_at", ctypes.c_int64),
        ("acknowledged_probes", ctypes.c_int64),
        ("delivered_probes", ctypes.c_int64),
        ("acknowledged", ctypes.c_int64),
        ("delivered", ctypes.c_int64),
        ("error", ctypes.c_char * _ERROR_BYTES),
    )


class Times:
    """When each record was acknowledged and delivered, in memory that the processes share.

    A time of 0 means not yet. That includes ``counts.start_s``, at which record 0 is due.
    During a pause, ``counts.paused_at`` is the number of records that were due before it.
    """

    def __init__(self, schedule: Schedule) -> None:
        self._records = schedule.records
        self._records_per_s = schedule.records_per_s
        self.counts: Any = RawValue(_Counts)
        self._acknowledged_s = RawArray(ctypes.c_double, self._records)
        self._delivered_s = RawArray(ctypes.c_double, self._records)

    def due_s(self, number: int) -> float:
        return float(self.counts.start_s + number / self._records_per_s)

    def due_now(self) -> int:
        """The number of records that are due."""
        if paused_at := self.counts.paused_at:
            return int(paused_at)
        elapsed_s = time.monotonic() - self.counts.start_s
        return min(self._records, 1 + int(elapsed_s * self._records_per_s))

    def pause_s(self, number: int) -> float:
        """How long the producer sleeps if ``number`` is its next record."""
        if self.counts.paused_at:
            return _POLL_S
        return max(_TICK_S, self.due_s(number) - time.monotonic())

    def acknowledge(self, number: int) -> None:
        if number == PROBE:
            self.counts.acknowledged_probes += 1
        else:
            self._acknowledged_s[number] = time.monotonic()
            self.counts.acknowledged += 1

    def deliver(self, number: int) -> None:
        """A group may get a record twice. Only the first time counts."""
        if number == PROBE:
            self.counts.delivered_probes += 1
        elif not self._delivered_s[number]:
            self._delivered_s[number] = time.monotonic()
            self.counts.delivered += 1

    def fail(self, error: object) -> None:
        """Note that the servers have refused a record."""
        self.counts.error = repr(error).encode()[:_ERROR_BYTES]

    def to_acknowledgement_s(self, numbers: range) -> list[float]:
        """The latencies of those records that were acknowledged."""
        return self._latencies_s(self._acknowledged_s, numbers)

    def to_delivery_s(self, numbers: range) -> list[float]:
        """The latencies of those records that were delivered."""
        return self._latencies_s(self._delivered_s, numbers)

    def _latencies_s(self, ends_s: Any, numbers: range) -> list[float]:
        return [ends_s[number] - self.due_s(number) for number in numbers if ends_s[number]]


@dataclass(frozen=True)
class Protocol:
    """The main functions of the two processes, and the Python package of their client."""

    package: str
    send: Callable[[Schedule, Times], None]
    read: Callable[[Schedule, Times], None]


class Traffic:
    """The running processes of a schedule. Its waits raise TrafficFailed."""

    def __init__(self, schedule: Schedule, times: Times, processes: Sequence[BaseProcess]) -> None:
        self.times = times
        self.pids = [process.pid for process in processes if process.pid]
        self._schedule = schedule
        self._processes = processes

    async def wait_for_probes(self) -> None:
        """Wait until the group has got a record from each partition."""
        counts = self.times.counts
        probes = self._schedule.partitions * len(self._schedule.topics)
        await self.wait(
            _READY_LIMIT_S,
            until=lambda: min(counts.acknowledged_probes, counts.delivered_probes) >= probes,
        )
        if min(counts.acknowledged_probes, counts.delivered_probes) < probes:
            raise TrafficFailed(
                f"after {_READY_LIMIT_S:.0f} s, {counts.acknowledged_probes} of {probes} "
                f"partitions had acknowledged a record, and {counts.delivered_probes} delivered it"
            )

    def start(self) -> None:
        """The first record is due now, or the first after a pause.

        This moves the whole schedule, so take the latencies of earlier records before.
        """
        counts = self.times.counts
        counts.start_s = time.monotonic() - counts.paused_at / self._schedule.records_per_s
        counts.paused_at = 0

    def pause(self) -> None:
        """No further record is due until :meth:`start`."""
        self.times.counts.paused_at = self.times.due_now()

    @property
    def behind_s(self) -> float:
        """The records that are due and not delivered, in seconds of the schedule."""
        waiting: int = self.times.due_now() - self.times.counts.delivered
        return waiting / self._schedule.records_per_s

    async def wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Wait for ``seconds``, or for less if ``until`` returns true."""
        deadline_s = time.monotonic() + seconds
        self._check_clients()
        while not until() and time.monotonic() < deadline_s:
            await asyncio.sleep(min(_POLL_S, deadline_s - time.monotonic()))
            self._check_clients()

    async def wait_for_all_records(self) -> None:
        """Check, at the end of the schedule, that each record is acknowledged and delivered."""
        counts, records = self.times.counts, self._schedule.records
        await self.wait(
            _LAST_RECORDS_LIMIT_S, until=lambda: counts.acknowledged == counts.delivered == records
        )
        if not counts.acknowledged == counts.delivered == records:
            raise TrafficFailed(
                f"of {records:,} records, {counts.acknowledged:,} were acknowledged and "
                f"{counts.delivered:,} delivered"
            )

    def _check_clients(self) -> None:
        if self.times.counts.error:
            error = self.times.counts.error.decode(errors="replace")
            raise TrafficFailed(f"a record was refused: {error}")
        for process in self._processes:
            if not process.is_alive():
                raise TrafficFailed(f"the {process.name} has ended with {process.exitcode}")


@contextlib.asynccontextmanager
async def connected(protocol: Protocol, schedule: Schedule) -> AsyncIterator[Traffic]:
    """Start both processes, and yield when they are ready for :meth:`Traffic.start`."""
    times = Times(schedule)
    # A fork would copy the threads and connections of gRPC and librdkafka.
    context = multiprocessing.get_context("spawn")
    processes = [
        context.Process(name=name, target=main, args=(schedule, times))
        for name, main in (("producer", protocol.send), ("consumer", protocol.read))
    ]
    with contextlib.ExitStack() as running:
        for process in processes:
            process.start()
            running.callback(process.join)
            running.callback(process.kill)
        traffic = Traffic(schedule, times, processes)
        await traffic.wait_for_probes()
        yield traffic
