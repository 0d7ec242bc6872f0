"""Writes and reads topics with confluent-kafka, in the same way at Kafka and at the Kafka port."""

import contextlib
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from bench.peers.kafka import CONSUMER_SETTINGS
from bench.peers.kafka_clients import Settings
from bench.reading.records import WrongRecords, check_values

_WAIT_S: Final = 60.0
_STEP: Final = 2000
_BATCH_HEADER: Final = struct.Struct(">8xi45xi")
"""Of a batch in Kafka's segments: the length of what follows that field, and the record count."""
_LENGTH_END: Final = 12

Call = Callable[[Any, int], list[bytes]]
"""Takes a number of values from a consumer."""


def fill(
    brokers: Sequence[str], topic: str, partitions: int, values: Sequence[bytes], batch: int
) -> None:
    """Append ``values`` to all partitions in turn, and wait until consumers can read them.

    The producer is not idempotent and waits only for the leader, because otherwise it would have
    at most five batches in flight. A stored batch has the same size either way.
    """
    import confluent_kafka

    settings = {
        "acks": 1,
        "batch.num.messages": batch,
        "linger.ms": 0 if batch == 1 else 1000,
        "max.in.flight": 500,
        "queue.buffering.max.messages": 0,
    }
    producer = confluent_kafka.Producer({**_common(brokers), **settings})
    producer.list_topics(topic, _WAIT_S)
    for partition in range(partitions):
        for value in values[partition::partitions]:
            producer.produce(topic, value, partition=partition)
    producer.flush()
    deadline_s = time.monotonic() + _WAIT_S
    with _consumer(brokers, {}) as consumer:
        while (stored := _committed(consumer, topic, partitions)) != len(values):
            if time.monotonic() > deadline_s:
                raise WrongRecords(f"{topic} has {stored:,} records instead of {len(values):,}")
            time.sleep(0.1)


def record_counts(data: Path, topic: str) -> Iterator[int]:
    """Of each batch of ``topic`` in the data directory of a Kafka broker."""
    for segment in data.glob(f"{topic}-*/*.log"):
        content, at = segment.read_bytes(), 0
        while at < len(content):
            length, count = _BATCH_HEADER.unpack_from(content, at)
            at += _LENGTH_END + length
            yield count


def poll(consumer: Any, count: int) -> list[bytes]:
    return [consumer.poll(_WAIT_S).value() for _ in range(count)]


def consume(consumer: Any, count: int) -> list[bytes]:
    found: list[bytes] = []
    while len(found) < count:
        messages = consumer.consume(min(_STEP, count - len(found)), _WAIT_S)
        if not messages:
            break
        found += [message.value() for message in messages]
    return found


def read(
    brokers: Sequence[str],
    call: Call,
    topic: str,
    partitions: int,
    values: Sequence[bytes],
    settings: Settings = CONSUMER_SETTINGS,
) -> float:
    """The seconds from the assignment of all partitions to the last record."""
    import confluent_kafka

    with _consumer(brokers, settings) as consumer:
        # This connects to the leaders. Otherwise the first fetch would wait for a timer.
        _committed(consumer, topic, partitions)
        began_s = time.perf_counter()
        consumer.assign([confluent_kafka.TopicPartition(topic, n, 0) for n in range(partitions)])
        found = call(consumer, len(values))
        took_s = time.perf_counter() - began_s
    check_values(found, values)
    return took_s


def _common(brokers: Sequence[str]) -> Settings:
    return {"bootstrap.servers": ",".join(brokers), "log_level": 0}


def _consumer(brokers: Sequence[str], settings: Settings) -> "contextlib.closing[Any]":
    import confluent_kafka

    group = {"group.id": "bench", "enable.auto.commit": False}
    return contextlib.closing(confluent_kafka.Consumer({**_common(brokers), **group, **settings}))


def _committed(consumer: Any, topic: str, partitions: int) -> int:
    """The sum of the high watermarks, from one request to each leader."""
    import confluent_kafka

    latest = [
        confluent_kafka.TopicPartition(topic, number, confluent_kafka.OFFSET_END)
        for number in range(partitions)
    ]
    return sum(each.offset for each in consumer.offsets_for_times(latest, _WAIT_S))
