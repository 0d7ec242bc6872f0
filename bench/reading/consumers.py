"""The ways to iterate over a topic with quorumlog's client. Each returns the seconds that it took.

The client is connected before. The clock runs from the opening of the consumer to its last record.
"""

import itertools
import time
from collections.abc import Iterable, Sequence
from typing import Any, Final

from bench.reading.records import check_values
from quorumlog import AsyncClient, Client, ConsumedRecord

_NAMES: Final = (f"reader-{number}" for number in itertools.count())
"""A group or a checkpoint that has read a topic would continue at its end."""


def iterate(client: Client, topic: str, values: Sequence[bytes], **options: Any) -> float:
    began_s = time.perf_counter()
    with client.consumer(topic, follow=False, **options) as consumer:
        return collect(consumer, values) - began_s


async def iterate_async(client: AsyncClient, topic: str, values: Sequence[bytes]) -> float:
    found: list[Any] = []
    count, ended_s = len(values), 0.0
    began_s = time.perf_counter()
    async with client.consumer(topic, follow=False) as consumer:
        async for record in consumer:
            found.append(record.value)
            if len(found) == count:
                ended_s = time.perf_counter()
    check_values(found, values)
    return ended_s - began_s


def iterate_in_group(client: Client, topic: str, values: Sequence[bytes]) -> float:
    """The clock starts with the assignment, as for a Kafka consumer."""
    assigned_s: list[float] = []

    def on_assigned(partitions: object) -> None:
        assigned_s.append(time.perf_counter())

    with client.group_consumer(topic, next(_NAMES), follow=False, on_assigned=on_assigned) as group:
        return collect(group, values) - assigned_s[0]


def iterate_with_checkpoint(client: Client, topic: str, values: Sequence[bytes]) -> float:
    return iterate(client, topic, values, checkpoint=next(_NAMES))


def collect(records: Iterable[ConsumedRecord[Any]], values: Sequence[bytes]) -> float:
    """Check that ``records`` have ``values``. Returns the time at which the last one arrived."""
    found, count, ended_s = [], len(values), 0.0
    for record in records:
        found.append(record.value)
        if len(found) == count:
            ended_s = time.perf_counter()
    check_values(found, values)
    return ended_s
