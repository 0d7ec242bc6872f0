"""Records as services write them, with a key and headers, from Python: beside Kafka, in turns."""

import asyncio
import os
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench.figures import Scale, in_turns, median_ratio, three_digits
from bench.markdown import markdown_table
from bench.peers import kafka, single_batches
from bench.peers.kafka_clients import Settings
from bench.peers.system import NODES, Variant, package_version
from bench.report import Report, heading, say
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import Client, RecordData

_RECORDS: Final = 300_000
_LONE_RECORDS: Final = 100_000
_TRIALS: Final = 2
_STEP: Final = 1_000
_WAIT_S: Final = 60.0

Run = Callable[[], float]
"""Returns records per second."""


@dataclass(frozen=True)
class Shape:
    """The records of one topic."""

    title: str
    topic: str
    value_bytes: int
    has_headers: bool
    is_lone: bool = False
    """Each has its own batch."""

    def records(self, scale: Scale) -> list[RecordData]:
        rng = random.Random(0)
        value = rng.randbytes(self.value_bytes)
        count = scale.count(_LONE_RECORDS if self.is_lone else _RECORDS)
        if not self.has_headers:
            return [RecordData(value)] * count
        return [
            RecordData(
                value,
                b"customer-%d" % number,
                {"type": b"paid", "traceparent": rng.randbytes(28).hex().encode()},
            )
            for number in range(count)
        ]


SHAPES: Final = (
    Shape("100 B", "small", 100, has_headers=False),
    Shape("100 B, key and headers", "small-headers", 100, has_headers=True),
    Shape("1 KiB", "large", 1024, has_headers=False),
    Shape("1 KiB, key and headers", "large-headers", 1024, has_headers=True),
    Shape("100 B, key and headers, one-record batches", "lone", 100, True, is_lone=True),
)


def measure_records(directory: Path, scale: Scale) -> Report:
    versions = f"Kafka {kafka.version()}, confluent-kafka {package_version('confluent-kafka')}."
    rows = asyncio.run(_rows(directory, scale))
    titles = ["records", "produce one by one", "replay", "replay by a Kafka client"]
    return Report(f"{heading(scale)} {versions}\n\n{markdown_table(titles, rows)}")


async def _rows(directory: Path, scale: Scale) -> list[list[str]]:
    ports = [free_address() for _ in range(NODES)]
    places = [Place(free_address(), free_address(), {"QUORUMLOG_KAFKA": it}) for it in ports]
    (directory / "kafka").mkdir()
    rows = []
    async with kafka.run_tuned(directory / "kafka") as brokers:
        cluster = LocalCluster(directory / "quorumlog", places=places)
        with killed_at_the_end(cluster), Client(*cluster.servers) as client:
            for shape in SHAPES:
                say(f"measuring {shape.title}")
                # Followers that fetch after each record would only make the filling take minutes.
                replicas = 1 if shape.is_lone else NODES
                variant = Variant("Kafka", on_disk=not shape.is_lone)
                await brokers.create(shape.topic, variant, replicas=replicas)
                work = _Work(shape, shape.records(scale), client, ports, brokers.brokers)
                rows.append([shape.title, *await asyncio.to_thread(work.measure, scale.repeats)])
                brokers.delete(shape.topic)
    return rows


class _Work:
    """Writes the same records to a topic in each system, and reads them from there."""

    def __init__(
        self,
        shape: Shape,
        records: Sequence[RecordData],
        client: Client,
        ports: Sequence[str],
        brokers: Sequence[str],
    ) -> None:
        import confluent_kafka

        self._kafka: Any = confluent_kafka
        self._shape = shape
        self._records = records
        self._fields = [(each.value, each.key, each.headers or None) for each in records]
        self._client = client
        self._port = {"bootstrap.servers": ",".join(ports), "log_level": 0}
        self._brokers = {"bootstrap.servers": ",".join(brokers), "log_level": 0}

    def measure(self, rounds: int) -> list[str]:
        self._client.create_topic(self._shape.topic, replicas=NODES)
        if self._shape.is_lone:
            self._fill_singly()
            produced = ""
        else:
            producers = [partial(self._kafka_produce, each) for each in kafka.PRODUCERS]
            ours, theirs = _compare(rounds, [self._produce], producers)
            produced = _cell(ours, theirs)
        os.sync()
        through_port, from_kafka = (
            [partial(self._kafka_replay, {**servers, **each}) for each in kafka.CONSUMERS]
            for servers in (self._port, self._brokers)
        )
        ours, port, theirs = _compare(rounds, [self._replay], through_port, from_kafka)
        self._client.delete_topic(self._shape.topic)
        return [produced, _cell(ours, theirs), _cell(port, theirs)]

    def _fill_singly(self) -> None:
        client, topic = self._client, self._shape.topic
        client.offsets(topic)  # waits for the election
        leader = client.describe_topic(topic).partitions[0].leader
        address = next(node.address for node in client.cluster_status().nodes if node.id == leader)
        asyncio.run(single_batches.fill(address, topic, self._records))
        self._kafka_produce(kafka.ONE_RECORD_BATCHES)

    def _produce(self) -> float:
        with self._client.producer(self._shape.topic) as producer:
            producer.send(self._fields[0][0], key=b"connects", headers=self._fields[0][2])
            began_s = time.perf_counter()
            for value, key, headers in self._fields:
                producer.produce(value, key=key, headers=headers)
            producer.flush()
            return self._rate_since(began_s)

    def _kafka_produce(self, settings: Settings) -> float:
        errors: list[object] = []
        topic = self._shape.topic
        producer = self._kafka.Producer(
            {
                **self._brokers,
                "enable.idempotence": True,
                "delivery.report.only.error": True,
                "on_delivery": lambda error, _: errors.append(error),
                **settings,
                "queue.buffering.max.messages": 2 * _RECORDS,
            }
        )
        producer.produce(topic, self._fields[0][0], key=b"connects", headers=self._fields[0][2])
        producer.flush(_WAIT_S)
        began_s = time.perf_counter()
        for value, key, headers in self._fields:
            producer.produce(topic, value, key=key, headers=headers)
        if producer.flush(_WAIT_S) or errors:
            raise RuntimeError(f"Kafka has not acknowledged all records: {errors[:1]}")
        return self._rate_since(began_s)

    def _replay(self) -> float:
        topic, has_headers, found = self._shape.topic, self._shape.has_headers, 0
        start = self._client.offsets(topic)[0].end - len(self._records)
        began_s = time.perf_counter()
        with self._client.consumer(topic, start=start, follow=False) as consumer:
            for record in consumer:
                if record.value and (not has_headers or record.headers["type"] == b"paid"):
                    found += 1
            return self._rate_since(began_s, found)

    def _kafka_replay(self, settings: Settings) -> float:
        topic, has_headers, found = self._shape.topic, self._shape.has_headers, 0
        consumer = self._kafka.Consumer({"group.id": "-", "enable.auto.commit": False, **settings})
        try:
            # This also connects to the leader. Otherwise the first fetch would wait for a timer.
            _, end = consumer.get_watermark_offsets(self._kafka.TopicPartition(topic, 0), _WAIT_S)
            count, began_s = len(self._records), time.perf_counter()
            consumer.assign([self._kafka.TopicPartition(topic, 0, end - count)])
            for first in range(0, count, _STEP):
                for message in consumer.consume(min(_STEP, count - first), _WAIT_S):
                    if message.value() and (not has_headers or message.headers()[0][1] == b"paid"):
                        found += 1
            return self._rate_since(began_s, found)
        finally:
            consumer.close()

    def _rate_since(self, began_s: float, found: int | None = None) -> float:
        count = len(self._records)
        if found not in (None, count):
            raise RuntimeError(f"a replay has {found} of {count} records")
        return count / (time.perf_counter() - began_s)


def _compare(rounds: int, *ways: Sequence[Run]) -> list[list[float]]:
    """The rates of each system's fastest way. The trials that find it also warm up."""
    fastest = [max(runs, key=lambda run: max(run() for _ in range(_TRIALS))) for runs in ways]
    return in_turns(rounds, *fastest)


def _cell(ours: Sequence[float], theirs: Sequence[float]) -> str:
    return (
        f"{three_digits(median(ours))}/s; {median_ratio(ours, theirs):.2f} x "
        f"Kafka's {three_digits(median(theirs))}"
    )
