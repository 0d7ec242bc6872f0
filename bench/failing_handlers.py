"""What a failing handler costs the other records of a group member.

It uses only calls that release 0.6 has, so that ``PYTHONPATH`` can select the release.
"""

import asyncio
import logging
import multiprocessing
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple
from uuid import uuid4

import quorumlog
from bench.figures import Figure, Scale, in_turns, median_ratio, three_digits
from bench.peers.processes import peak_memory_bytes
from quorumlog import ConsumedRecord

_KEYS: Final = 1000
_BAD_KEY: Final = b"0"
"""It is in partition 0."""
_PARTITIONS: Final = 4
_BEYOND_WINDOW: Final = 15_000
"""More records than a partition continues beyond an unfinished one."""
_BATCH: Final = 500
_BEFORE_STOP: Final = 5000
_STUCK_PARTITIONS: Final = 32
_STUCK_S: Final = 5.0
"""A member is stopped if no call of its handler returns for this time."""
_RETRIES: Final[dict[str, Any]] = {"max_attempts": 100, "retry_delay_s": 0.01, "grace_s": 1}


class _Mode(NamedTuple):
    """``backlog`` is for each partition. A faster mode needs more for a steady rate."""

    title: str
    backlog: int
    options: dict[str, Any]


_MODES: Final = (
    _Mode("concurrency 1", 50_000, {}),
    _Mode("concurrency 8", 20_000, {"concurrency": 8}),
    _Mode(f"batches of {_BATCH}", 100_000, {"batch_size": _BATCH}),
)

Records = list[ConsumedRecord[bytes]]
Handler = Callable[[Records], bool]
"""It returns whether the member should stop."""


def measure_failing_handlers(directory: Path, scale: Scale) -> list[Figure]:
    path = directory / "failing"
    with quorumlog.connect(path) as client:
        _fill(client, "batch", 1, _BATCH, _KEYS)
        _fill(client, "stop", 1, _BEFORE_STOP, _KEYS)
        _fill(client, "stuck", _STUCK_PARTITIONS + 1, _BEYOND_WINDOW, _STUCK_PARTITIONS + 1)
        rates = []
        for mode in _MODES:
            topic = uuid4().hex
            scaled = mode._replace(backlog=max(scale.count(mode.backlog), _BEYOND_WINDOW))
            _fill(client, topic, _PARTITIONS, scaled.backlog, _KEYS)
            for kind in ("threads", "asyncio"):
                rates.append(_other_partitions(path, topic, kind, scaled, scale))
        return [*rates, _bad_record(path), _clean_stop(path), _stuck_partitions(path)]


def _fill(client: quorumlog.Client, topic: str, partitions: int, each: int, keys: int) -> None:
    client.create_topic(topic, partitions=partitions)
    with client.producer(topic) as producer:
        for partition in range(partitions):
            numbers = range(partition, partitions * each, partitions)
            records = ((b"%d" % (number % keys), bytes(100)) for number in numbers)
            producer.send_many(records, partition=partition)


def _other_partitions(path: Path, topic: str, kind: str, mode: _Mode, scale: Scale) -> Figure:
    def rate(bad_key: bytes | None) -> float:
        """It is 0 if the other partitions get stuck too."""
        offsets: list[int] = []
        calls_s: list[float] = []
        # The last records would measure the wait for a batch to fill.
        wanted = (_PARTITIONS - 1) * (mode.backlog - _BATCH)

        def handle(records: Records) -> bool:
            calls_s.append(time.perf_counter())
            _refuse(bad_key, records)
            offsets.extend([each.offset for each in records if each.partition])
            return len(offsets) >= wanted

        _work(path, topic, handle, kind=kind, **_RETRIES, **mode.options)
        return len(offsets) / (calls_s[-1] - calls_s[0]) if len(offsets) >= wanted else 0.0

    failing, healthy = in_turns(scale.repeats, partial(rate, _BAD_KEY), partial(rate, None))
    return Figure(
        f"Other partitions while a key fails, {kind}, {mode.title}",
        f"{_KEYS:,} keys, {_PARTITIONS} partitions of {mode.backlog:,} records; the goal is 0.9",
        f"{median_ratio(failing, healthy):.2f} of {three_digits(median(healthy))} records/s",
    )


def _bad_record(path: Path) -> Figure:
    def calls(bad_offset: int) -> int:
        sizes: list[int] = []

        def handle(records: Records) -> bool:
            sizes.append(len(records))
            _refuse(b"%d" % bad_offset, records)
            return False

        _work(path, "batch", handle, batch_size=_BATCH, batch_wait_s=1, dead_letter_topic="dead")
        return len(sizes)

    return Figure(
        f"One bad record in a batch of {_BATCH}",
        "the worst of three positions; the goal is about 20",
        f"{max(map(calls, (0, _BATCH // 3, _BATCH - 1)))} calls",
    )


def _clean_stop(path: Path) -> Figure:
    def finished(bad_key: bytes | None, wanted: int) -> set[int]:
        offsets: set[int] = set()

        def handle(records: Records) -> bool:
            _refuse(bad_key, records)
            offsets.update(each.offset for each in records)
            return len(offsets) >= wanted

        _work(path, "stop", handle, group="stopped", concurrency=8, **_RETRIES)
        return offsets

    before = finished(_BAD_KEY, _BEFORE_STOP - _BEFORE_STOP // _KEYS)
    after = finished(None, _BEFORE_STOP)
    return Figure(
        "Repeated after a clean stop",
        "the first record waits for its retry, concurrency 8; the goal is 0",
        f"{len(before & after):,} of {len(before):,} finished records",
    )


def _stuck_partitions(path: Path) -> Figure:
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn, max_tasks_per_child=1) as processes:
        healthy_bytes, _ = processes.submit(_peak_memory, path, 0).result()
        stuck_bytes, count = processes.submit(_peak_memory, path, _STUCK_PARTITIONS).result()
    return Figure(
        f"Peak memory with {_STUCK_PARTITIONS} stuck partitions",
        f"each has {_BEYOND_WINDOW:,} records of 100 bytes with one key",
        f"{stuck_bytes >> 20} MiB, and {healthy_bytes >> 20} MiB without failures; "
        f"a further partition finishes {count / _BEYOND_WINDOW:.0%}",
    )


def _peak_memory(path: Path, stuck_partitions: int) -> tuple[int, int]:
    """The peak of this process, and the number of finished records in the last partition."""
    offsets: list[int] = []

    def handle(records: Records) -> bool:
        if records[0].partition < stuck_partitions:
            raise ValueError("a stuck partition")
        if records[0].partition == _STUCK_PARTITIONS:
            offsets.append(records[0].offset)
        return False

    _work(path, "stuck", handle, **_RETRIES)
    return peak_memory_bytes(os.getpid()), len(offsets)


def _refuse(bad_key: bytes | None, records: Records) -> None:
    for record in records:
        if record.key == bad_key:
            raise ValueError("a bad key")


def _work(
    path: Path,
    topic: str,
    handler: Handler,
    *,
    kind: str = "asyncio",
    group: str = "",
    **options: Any,
) -> None:
    """Run a member until the end of ``topic``, until ``handler`` stops it, or it is stuck."""
    group = group or uuid4().hex
    has_batches = "batch_size" in options
    returned_calls = 0

    def call(stop: Callable[[], None], given: Any) -> None:
        nonlocal returned_calls
        if handler(given if has_batches else [given]):
            stop()
        returned_calls += 1

    async def call_in_task(stop: Callable[[], None], given: Any) -> None:
        if "concurrency" in options:
            await asyncio.sleep(0)  # otherwise no two calls would overlap
        call(stop, given)

    async def in_tasks() -> None:
        async with (
            quorumlog.connect_async(path) as client,
            client.consumer(topic, group=group, follow=False) as consumer,
        ):
            with _stopped_if_stuck(consumer.stop, lambda: returned_calls):
                await consumer.work(partial(call_in_task, consumer.stop), **options)

    if kind == "asyncio":
        asyncio.run(in_tasks())
        return
    with (
        quorumlog.connect(path) as client,
        client.consumer(topic, group=group, follow=False) as consumer,
        _stopped_if_stuck(consumer.stop, lambda: returned_calls),
    ):
        consumer.work(partial(call, consumer.stop), **options)


@contextmanager
def _stopped_if_stuck(stop: Callable[[], None], progress: Callable[[], int]) -> Iterator[None]:
    """It also keeps the logged failures out of the report."""
    ended = threading.Event()

    def watch() -> None:
        seen = -1
        while seen != progress():
            seen = progress()
            if ended.wait(_STUCK_S):
                return
        stop()

    threading.Thread(target=watch).start()
    logging.disable(logging.ERROR)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
        ended.set()
