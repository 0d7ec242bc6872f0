"""A Kafka broker, and the neighbours that use confluent-kafka."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.figures import Scale
from bench.loads import clients
from bench.loads.traffic import Schedule, TrafficFailed, connected
from bench.mixed.neighbour import (
    HISTORY,
    IMPORT_RECORDS,
    IMPORTED,
    SERVICE,
    Neighbour,
    Progress,
    Site,
    Topic,
)
from bench.peers import kafka
from bench.peers.system import Variant

_BROKER: Final = {"group.initial.rebalance.delay.ms": 0, "offsets.topic.replication.factor": 1}
_WARM_UP: Final = Topic("warm-up", 3)
_WARM_UP_S: Final = 20.0
_WARM_UP_RECORDS_PER_S: Final = 2_000
_CHUNK: Final = 1_000
_TIMEOUT_S: Final = 120.0


@contextlib.asynccontextmanager
async def run(directory: Path, scale: Scale, launcher: Sequence[str]) -> AsyncIterator[Site]:
    async with kafka.run(kafka.DEFAULT_JVM, _BROKER, directory, nodes=1) as broker:
        for topic in (SERVICE, IMPORTED, HISTORY, _WARM_UP):
            variant = Variant("Kafka", on_disk=topic in (SERVICE, IMPORTED))
            await broker.create(topic.name, variant, topic.partitions, replicas=1)
        await _warm_up(broker.brokers, _WARM_UP_S * scale.factor)
        yield Site(directory, scale, broker.brokers, broker.brokers)


def replay(topic: Topic, site: Site, progress: Progress) -> None:
    import confluent_kafka

    # By default, a consumer whose queue is full does not fetch for a second, and a fetch at the
    # end of the topic would delay the next pass.
    settings = {"fetch.queue.backoff.ms": 5, "fetch.wait.max.ms": 10}
    group = {"group.id": "unused", "enable.auto.commit": False}
    consumer = confluent_kafka.Consumer({**_settings(site), **settings, **group})
    consumer.list_topics(topic.name, _TIMEOUT_S)
    starts = [confluent_kafka.TopicPartition(topic.name, it, 0) for it in range(topic.partitions)]
    for _ in progress.passes():
        consumer.assign(starts)
        left = site.records_in(topic)
        while left:
            messages = consumer.consume(min(left, _CHUNK), _TIMEOUT_S)
            records = sum(message.error() is None for message in messages)
            progress.add(records)
            left -= records
        consumer.unassign()


async def _warm_up(addresses: Sequence[str], seconds: float) -> None:
    """The JVM compiles a method fully after thousands of calls."""
    schedule = Schedule(
        addresses, [_WARM_UP.name], _WARM_UP.partitions, _WARM_UP_RECORDS_PER_S, seconds
    )
    async with connected(clients.KAFKA_WITHOUT_LINGER, schedule) as traffic:
        traffic.start()
        await traffic.wait(seconds)


def _settings(site: Site) -> dict[str, object]:
    return {"bootstrap.servers": ",".join(site.kafka_addresses), "log_level": 0}


def _producer(site: Site, topic: Topic) -> Any:
    import confluent_kafka

    def fail(error: object, message: object) -> None:
        raise TrafficFailed(f"a record was refused: {error}")

    reports = {"delivery.report.only.error": True, "on_delivery": fail}
    producer = confluent_kafka.Producer({**_settings(site), **reports, "enable.idempotence": True})
    producer.list_topics(topic.name, _TIMEOUT_S)
    return producer


def _send(producer: Any, topic: Topic, records: int, partition: int = -1) -> None:
    value = topic.value
    for _ in range(records):
        producer.produce(topic.name, value, partition=partition)
    if waiting := producer.flush(_TIMEOUT_S):
        raise TrafficFailed(f"{waiting:,} records were not acknowledged in {_TIMEOUT_S:.0f} s")


async def _fill(topic: Topic, site: Site) -> None:
    producer = _producer(site, topic)
    for partition in range(topic.partitions):
        _send(producer, topic, site.records_in(topic) // topic.partitions, partition)


def _import(site: Site, progress: Progress) -> None:
    producer = _producer(site, IMPORTED)
    progress.wait_for_start()
    while True:
        _send(producer, IMPORTED, IMPORT_RECORDS)
        progress.add(IMPORT_RECORDS)


REPLAY: Final = Neighbour(partial(_fill, HISTORY), partial(replay, HISTORY))
IMPORT: Final = Neighbour(partial(_fill, IMPORTED), _import)
