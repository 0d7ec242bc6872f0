"""How long partitions pause when a member of Kafka's new group protocol joins or leaves.

Two librdkafka consumers read a steady load, and a third one joins and leaves in each round. The
*pause* of a partition is the longest time between two of its records, whichever member gets them.
The consumers, a node of quorumlog and a Kafka broker all have their default settings.
"""

import asyncio
import contextlib
import statistics
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.figures import Figure, Scale
from bench.peers import kafka
from bench.peers.system import START_LIMIT_S, Variant
from bench.servers import ServerFailed, killed_at_the_end
from examples.local_cluster import LocalCluster, free_address
from quorumlog import Client

_TOPIC: Final = "load"
_PARTITIONS: Final = range(12)
_INTERVAL_S: Final = 0.02
"""Between two records of a partition."""
_QUIET_S: Final = 1.0
_KAFKA_HEARTBEAT_S: Final = 5.0

_QUIET: Final = "No change"
_ROWS: Final = (
    (_QUIET, False),
    ("A member joins", False),
    ("A member joins", True),
    ("A member leaves", False),
    ("A member leaves", True),
)

_Pauses = dict[tuple[str, bool], list[float]]
"""In seconds, by the event and by whether the partition has moved."""


class _Arrival(NamedTuple):
    time_s: float
    member: int


def measure_rebalance(directory: Path, scale: Scale) -> list[Figure]:
    kafka.version()  # downloads the jars
    cycles, address = scale.repeats, free_address()
    node = LocalCluster(directory / "quorumlog", 1, {"QUORUMLOG_KAFKA": address})
    with killed_at_the_end(node), Client(*node.servers) as client:
        client.create_topic(_TOPIC, len(_PARTITIONS))
        ours = _measure(address, cycles)
    theirs = asyncio.run(_measure_kafka(directory / "kafka", cycles))
    return [
        Figure(
            f"{event}: pause of the partitions that {'move' if moves else 'stay'}",
            f"1 node, {len(_PARTITIONS)} partitions, a record every {_INTERVAL_S * 1000:.0f} ms in "
            "each, 2 to 3 members",
            _text(ours[event, moves]),
            f"Kafka: {_text(theirs[event, moves])}",
            _goal(event, moves),
        )
        for event, moves in _ROWS
    ]


def _text(pauses_s: list[float]) -> str:
    median_ms, longest_ms = statistics.median(pauses_s) * 1000, max(pauses_s) * 1000
    return f"median {median_ms:,.0f} ms, longest {longest_ms:,.0f} ms"


def _goal(event: str, moves: bool) -> str:
    if event == _QUIET:
        return ""
    return "no longer than on Kafka" if moves else "as without a change"


async def _measure_kafka(directory: Path, cycles: int) -> _Pauses:
    one_broker = {"offsets.topic.replication.factor": 1}
    async with kafka.run(kafka.DEFAULT_JVM, one_broker, directory, nodes=1) as broker:
        await broker.create(_TOPIC, Variant("Kafka", on_disk=False), len(_PARTITIONS), replicas=1)
        return _measure(broker.brokers[0], cycles)


def _measure(address: str, cycles: int) -> _Pauses:
    group = _Group(address)
    pauses: _Pauses = defaultdict(list)

    def observe(event: str, act: Callable[[], object], members: int) -> None:
        began_s, before = time.monotonic(), group.owners()
        act()
        group.wait_for_shares(members)
        for partition, pause_s in group.pauses_since(began_s).items():
            pauses[event, group.owners()[partition] != before[partition]].append(pause_s)

    with _running(group.produce), _running(group.consume), _running(group.consume):
        group.wait_for_shares(2)
        for cycle in range(cycles):
            # The changes come at different times between two heartbeats.
            rest = partial(time.sleep, _KAFKA_HEARTBEAT_S * cycle / cycles)
            observe(_QUIET, rest, 2)
            with contextlib.ExitStack() as third:
                observe("A member joins", partial(third.enter_context, _running(group.consume)), 3)
                observe(_QUIET, rest, 3)
                observe("A member leaves", third.close, 2)
    return pauses


@contextlib.contextmanager
def _running(work: Callable[[threading.Event], None]) -> Iterator[None]:
    """Run ``work`` in a thread. The end of the block sets its event."""
    ended = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(work, ended)
        try:
            yield
        finally:
            ended.set()
            result.result()


class _Group:
    """The clients at one broker, and when each record has reached which member."""

    def __init__(self, address: str) -> None:
        import confluent_kafka

        self._kafka: Any = confluent_kafka
        self._settings = {"bootstrap.servers": address, "log_level": 0}
        self._arrivals: dict[int, list[_Arrival]] = {each: [] for each in _PARTITIONS}

    def produce(self, ended: threading.Event) -> None:
        with contextlib.closing(self._kafka.Producer(self._settings)) as producer:
            while not ended.wait(_INTERVAL_S):
                for partition in _PARTITIONS:
                    producer.produce(_TOPIC, b"x" * 100, partition=partition)
                producer.poll(0)

    def consume(self, ended: threading.Event) -> None:
        settings = self._settings | {"group.id": "bench", "group.protocol": "consumer"}
        member = threading.get_native_id()
        with contextlib.closing(self._kafka.Consumer(settings)) as consumer:
            consumer.subscribe([_TOPIC])
            while not ended.is_set():
                message = consumer.poll(_INTERVAL_S)
                if message is not None and not message.error():
                    self._arrivals[message.partition()].append(_Arrival(time.monotonic(), member))

    def owners(self) -> dict[int, int]:
        """The member that has got the last record of each partition."""
        return {partition: found[-1].member for partition, found in self._arrivals.items() if found}

    def wait_for_shares(self, members: int) -> None:
        """Wait until this number of members read equal shares, and a moment longer."""
        deadline_s = time.monotonic() + START_LIMIT_S
        shares = [len(_PARTITIONS) // members] * members
        while list(Counter(self.owners().values()).values()) != shares:
            if time.monotonic() > deadline_s:
                raise ServerFailed(f"{members} members did not get equal shares: {self.owners()}")
            time.sleep(_INTERVAL_S)
        time.sleep(_QUIET_S)

    def pauses_since(self, began_s: float) -> dict[int, float]:
        """The longest pause of each partition, including one that still lasts."""
        pauses = {}
        for partition, arrivals in self._arrivals.items():
            times_s = [*(each.time_s for each in arrivals), time.monotonic()]
            pauses[partition] = max(b - a for a, b in pairwise(times_s) if b > began_s)
        return pauses
