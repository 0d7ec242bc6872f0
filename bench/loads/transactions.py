"""Small transactions of Kafka's clients in a loop, on quorumlog and on a warm Kafka with fsync.

Both clusters run all the time, and get the load in turns. A transaction writes one record to each
partition of a topic, while a consumer with ``read_committed`` reads them. ``TransactionLoop.java``
is the same loop with the Java client.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.figures import Scale, percentile, three_digits
from bench.loads.steady import settle
from bench.loads.systems import KAFKA, PORT
from bench.markdown import markdown_table
from bench.peers import kafka
from bench.peers.kafka_clients import JavaProgram
from bench.peers.processes import server_pids
from bench.peers.system import Variant, package_version
from bench.report import Report, machine, say

PARTITIONS: Final = 3

_TOPIC: Final = "transactions"
_VALUE_BYTES: Final = 100
_NUMBER_BYTES: Final = 4
"""A value begins with the number of its transaction."""
_UNMEASURED: Final = 5
"""The first transactions of a loop open its connections."""
_RUN_S: Final = 4.0
_WARM_UP_S: Final = 35.0
"""For each client."""
_WARM_UP_LOOPS: Final = 8
"""One loop mostly waits, and would make too few requests for the JVMs to compile their code."""
_LIMIT_S: Final = 120.0
_POLL_S: Final = 0.1
_GOAL: Final = 0.5

_KAFKA_SETTINGS: Final = {
    # The coordinator's topic is synced too, as quorumlog's table is.
    "log.flush.interval.messages": 1,
    # 50 idle partitions would slow down each fetch of a follower.
    "transaction.state.log.num.partitions": 1,
    "log.segment.delete.delay.ms": 1000,
}


class Times(NamedTuple):
    """From the beginning of one transaction."""

    commit_s: float
    """To the return of its commit."""
    delivery_s: float
    """Until the consumer has all its records."""


Client = Callable[[str, float, Sequence[str]], Awaitable[list[Times]]]
"""Takes the servers, the seconds and some topics, and runs a loop in each topic."""


def measure_transactions(directory: Path, scale: Scale) -> Report:
    """Some 4 minutes at full scale."""
    heading = (
        f"quorumlog {PORT.version()}, Kafka {KAFKA.version()}, confluent-kafka "
        f"{package_version('confluent-kafka')}; {machine()}. All transactions of "
        f"{scale.repeats} runs of {_RUN_S * scale.factor:g} s."
    )
    return report_of(heading, asyncio.run(_measure(directory.absolute(), scale)))


async def _measure(directory: Path, scale: Scale) -> dict[str, dict[str, list[Times]]]:
    """Returns the times by client and system."""
    async with contextlib.AsyncExitStack() as stack:
        program = JavaProgram(Path(__file__).with_name("TransactionLoop.java"))
        stack.callback(program.close)
        clients: dict[str, Client] = {
            "librdkafka, version 1": with_librdkafka,
            "Java, version 2": partial(with_java, program),
        }
        brokers = await stack.enter_async_context(
            kafka.run(kafka.DEFAULT_JVM, _KAFKA_SETTINGS, directory / KAFKA.name)
        )
        await _warm_up(brokers, clients, _WARM_UP_S * scale.factor)
        await brokers.create(_TOPIC, Variant(KAFKA.title), PARTITIONS)
        (directory / PORT.name).mkdir()
        nodes = await stack.enter_async_context(PORT.run(directory / PORT.name, ()))
        systems = {
            PORT.title: ",".join(await nodes.create(_TOPIC, PARTITIONS)),
            KAFKA.title: ",".join(brokers.brokers),
        }
        await settle(server_pids(directory))

        times: dict[str, dict[str, list[Times]]] = {
            name: {system: [] for system in systems} for name in clients
        }
        for number in range(scale.repeats):
            say(f"round {number + 1} of {scale.repeats}")
            for name, client in clients.items():
                for system in reversed(systems) if number % 2 else systems:
                    run = await client(systems[system], _RUN_S * scale.factor, [_TOPIC])
                    times[name][system] += run
        return times


async def _warm_up(brokers: kafka.Kafka, clients: Mapping[str, Client], seconds: float) -> None:
    """This also warms the JVM of the Java client."""
    topics = [f"warm-up-{number}" for number in range(_WARM_UP_LOOPS)]
    for topic in topics:
        await brokers.create(topic, Variant(KAFKA.title), PARTITIONS)
    for name, client in clients.items():
        count = len(await client(",".join(brokers.brokers), seconds, topics))
        say(f"{name}: {count:,} transactions have warmed Kafka up")
    for topic in topics:
        brokers.delete(topic)


def report_of(heading: str, times: Mapping[str, Mapping[str, Sequence[Times]]]) -> Report:
    """``times`` are by client and system."""
    rows, goals = [], ""
    for client, by_system in times.items():
        kafka_s = percentile([each.commit_s for each in by_system[KAFKA.title]], 50)
        for system, measured in by_system.items():
            commits_s = [each.commit_s for each in measured]
            deliveries_s = [each.delivery_s for each in measured]
            share = percentile(commits_s, 50) / kafka_s
            cells = f"{len(measured):,}", _cell(commits_s), f"{share:.2f}", _cell(deliveries_s)
            rows.append((client, system, *cells))
            if system == PORT.title:
                goals += f"Goal with {client}: at most {_GOAL} of Kafka's time, is {share:.2f}\n"
    titles = (
        *("client", "system", "transactions"),
        *("to commit, p50; p99", "p50, of Kafka's", "to delivery, p50; p99"),
    )
    return Report(f"{heading}\n\n{markdown_table(titles, rows)}", goals=goals)


def _cell(times_s: Sequence[float]) -> str:
    return "; ".join(three_digits(1000 * percentile(times_s, each)) for each in (50, 99)) + " ms"


async def with_java(
    program: JavaProgram, servers: str, seconds: float, topics: Sequence[str]
) -> list[Times]:
    async with asyncio.timeout(seconds + _LIMIT_S):
        output = await program.ask(" ".join((servers, str(seconds), *topics)))
    lines = (line.split() for line in output.splitlines() if line.startswith("times "))
    return [Times(int(commit) / 1e9, int(delivery) / 1e9) for _, commit, delivery in lines]


async def with_librdkafka(servers: str, seconds: float, topics: Sequence[str]) -> list[Times]:
    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(len(topics)) as threads:
        runs = await asyncio.gather(
            *(loop.run_in_executor(threads, _loop, servers, topic, seconds) for topic in topics)
        )
    return [times for run in runs for times in run]


def _loop(servers: str, topic: str, seconds: float) -> list[Times]:
    import confluent_kafka

    common: dict[str, Any] = {"bootstrap.servers": servers, "log_level": 0}
    producer = confluent_kafka.Producer(common | {"transactional.id": topic})
    producer.init_transactions(_LIMIT_S)
    producer.list_topics(topic, _LIMIT_S)
    # The library demands a group, which this consumer does not join. It reads only committed
    # records by default.
    consumer = confluent_kafka.Consumer(common | {"group.id": topic, "enable.auto.commit": False})
    with contextlib.closing(consumer), ThreadPoolExecutor(1) as thread:
        partitions = [confluent_kafka.TopicPartition(topic, each) for each in range(PARTITIONS)]
        for partition in partitions:
            _, partition.offset = consumer.get_watermark_offsets(partition, _LIMIT_S)
        consumer.assign(partitions)
        reader = _Reader(consumer, time.perf_counter() + seconds + _LIMIT_S)
        reading = thread.submit(reader.run)

        began: list[float] = []
        committed: list[float] = []
        while len(began) <= _UNMEASURED or time.perf_counter() - began[_UNMEASURED] < seconds:
            value = len(began).to_bytes(_NUMBER_BYTES).ljust(_VALUE_BYTES)
            began.append(time.perf_counter())
            producer.begin_transaction()
            for number in range(PARTITIONS):
                producer.produce(topic, value, partition=number)
            producer.commit_transaction(_LIMIT_S)
            committed.append(time.perf_counter())
        reader.total = len(began)
        delivered = reading.result()
    return [
        Times(committed[number] - began[number], delivered[number] - began[number])
        for number in range(_UNMEASURED, len(began))
    ]


class _Reader:
    """The consumer of a loop.

    Attributes:
        total: the number of transactions, which the producer sets at its end.
    """

    def __init__(self, consumer: Any, deadline_s: float) -> None:
        self.total: int | None = None
        self._consumer = consumer
        self._deadline_s = deadline_s

    def run(self) -> dict[int, float]:
        """Returns when the last record of each transaction has arrived, by its number."""
        delivered = {}
        records = 0
        while self.total is None or records < self.total * PARTITIONS:
            message = self._consumer.poll(_POLL_S)
            if message is not None and message.error() is None:
                delivered[int.from_bytes(message.value()[:_NUMBER_BYTES])] = time.perf_counter()
                records += 1
            elif time.perf_counter() > self._deadline_s:
                raise TimeoutError(f"the consumer has got only {records} records")
        return delivered
