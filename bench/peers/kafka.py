"""Apache Kafka with KRaft: three nodes, each of them broker and controller."""

import asyncio
import contextlib
import itertools
import re
import shutil
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from bench.figures import Scale
from bench.peers.kafka_clients import JARS, JavaClient, PythonClients, Settings, java
from bench.peers.steps import SMALL
from bench.peers.system import (
    NODES,
    PYTHON,
    START_LIMIT_S,
    Client,
    Cluster,
    Missing,
    Single,
    System,
    Variant,
    is_steady,
    repeat_until_done,
    settings_text,
)
from bench.servers import ServerFailed, Servers, free_port

T = TypeVar("T")

_NAME: Final = "Kafka"
_DOWNLOAD: Final = "tools/kafka.sh"
_CLUSTER_ID: Final = "cXVvcnVtbG9nLWJlbmNoMA"
_MIB: Final = 2**20

DEFAULT_JVM: Final = (
    "-server",
    "-Xms1G",
    "-Xmx1G",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:MaxInlineLevel=15",
    "-Djava.awt.headless=true",
)
"""As Kafka's own start script sets them."""

_TUNED_JVM: Final = ("-Xms2G", "-Xmx2G", "-XX:+UseParallelGC", "-XX:+UseTransparentHugePages")
"""With few cores, the concurrent threads of G1 take their time from the brokers."""

_COLD_JVM: Final = (*DEFAULT_JVM, "-XX:TieredStopAtLevel=1")
"""In a broker that lives for seconds, the optimizing compiler only takes CPU time."""

_TUNED_BROKER: Final = {
    "message.max.bytes": 8 * _MIB,
    "replica.fetch.max.bytes": 16 * _MIB,
    "replica.fetch.response.max.bytes": 64 * _MIB,
    # -1 lets the kernel size the buffers.
    "socket.send.buffer.bytes": -1,
    "socket.receive.buffer.bytes": -1,
    "replica.socket.receive.buffer.bytes": -1,
}

PROMPT_DELETION: Final = {"log.segment.delete.delay.ms": 1000}
"""Each broker looks for deleted logs at this interval. With 0, it would wake every millisecond."""

_SHORT_TIMEOUTS: Final = {
    "broker.session.timeout.ms": 600,
    "broker.heartbeat.interval.ms": 100,
    "controller.quorum.fetch.timeout.ms": 800,
    "controller.quorum.election.timeout.ms": 300,
}
"""Near those of quorumlog. A controller holds the fetch of an idle follower for 500 ms."""

_ON_DISK: Final = {"flush.messages": "1", "min.insync.replicas": "2"}

_LARGE_BATCHES: Final = {"batch.num.messages": 100_000, "message.max.bytes": 8 * _MIB}
PRODUCERS: Final[Sequence[Settings]] = (
    {"batch.size": 1_000_000, "linger.ms": 5},
    {"batch.size": 4_000_000, "linger.ms": 100, "queue.buffering.max.messages": 200_000}
    | _LARGE_BATCHES,
)
_SINGLE_PRODUCER: Final = {"linger.ms": 0, "retry.backoff.ms": 10, "retry.backoff.max.ms": 50}
_IMPATIENT_PRODUCER: Final = _SINGLE_PRODUCER | {
    "socket.timeout.ms": 500,
    "request.timeout.ms": 500,
    "socket.connection.setup.timeout.ms": 1000,
    "topic.metadata.refresh.interval.ms": 250,
    "metadata.max.age.ms": 60_000,
}
"""By default, a producer waits a minute for a silent broker."""

ONE_RECORD_BATCHES: Final = {
    "batch.num.messages": 1,
    "linger.ms": 0,
    "enable.idempotence": False,
    "acks": 1,
    "max.in.flight": 500,
}
"""An idempotent producer would have only five batches in flight. Their size is the same. Without a
limit, requests could time out in the queue, and be stored twice."""

_CONSUMER: Final = {"fetch.queue.backoff.ms": 5, "fetch.wait.max.ms": 10}
"""By default, a consumer whose queue is full does not fetch for a second."""

_SHORT_QUEUE: Final = _CONSUMER | {"queued.min.messages": 20_000}
CONSUMERS: Final[Sequence[Settings]] = (_CONSUMER, _SHORT_QUEUE)
_JAVA_PRODUCERS: Final[Sequence[Settings]] = tuple(
    {
        "batch.size": size,
        "linger.ms": linger_ms,
        "max.request.size": 8 * _MIB,
        "buffer.memory": 64 * _MIB,
        "send.buffer.bytes": -1,
    }
    for size, linger_ms in ((1_000_000, 5), (4_000_000, 50))
)
_JAVA_SINGLE_PRODUCER: Final = {"linger.ms": 0}
_JAVA_CONSUMERS: Final[Sequence[Settings]] = tuple(
    {
        "max.partition.fetch.bytes": size,
        "max.poll.records": 10_000,
        "fetch.max.wait.ms": 10,
        "receive.buffer.bytes": -1,
    }
    for size in (_MIB, 8 * _MIB)
)

_HEAT_RUN_S: Final = 5.0
_LEAST_HEAT_RUNS: Final = 11
_MOST_HEAT_RUNS: Final = 14
_JAVA_HEAT_S: Final = 8.0


def version() -> str:
    program = java()[0]
    if shutil.which(program) is None:
        raise Missing(f"there is no program {program}: apt-get install default-jdk-headless")
    done = subprocess.run(["bash", _DOWNLOAD], capture_output=True, text=True)
    if done.returncode:
        raise Missing(f"{_DOWNLOAD} failed: {first_error(done.stderr)}")
    kafka = next(JARS.glob("kafka-clients-*.jar")).stem.removeprefix("kafka-clients-")
    runtime = subprocess.run([program, "-version"], capture_output=True, text=True, check=True)
    return f"{kafka} (Java {java_version(runtime.stderr)})"


def first_error(output: str) -> str:
    """The first line that Maven marks as an error, or else the last line."""
    errors = re.findall(r"\[ERROR\] (.+)", output)
    return str((errors or output.splitlines()[-1:] or ["no output"])[0])


def java_version(output: str) -> str:
    """From what ``java -version`` prints."""
    found = re.search(r'version "([^"]+)"', output)
    return found[1] if found else "of unknown version"


@contextlib.asynccontextmanager
async def run(
    jvm: Sequence[str], tuning: Settings, directory: Path, nodes: int = NODES
) -> AsyncIterator["Kafka"]:
    brokers = {number: f"127.0.0.1:{free_port()}" for number in range(1, nodes + 1)}
    controllers = {number: f"127.0.0.1:{free_port()}" for number in brokers}
    voters = ",".join(f"{number}@{address}" for number, address in controllers.items())
    paths = {number: directory / f"{number}.properties" for number in brokers}
    with Servers(directory) as servers:
        for number, broker in brokers.items():
            settings = {
                "process.roles": "broker,controller",
                "node.id": number,
                "controller.quorum.voters": voters,
                "controller.listener.names": "CONTROLLER",
                "listeners": f"PLAINTEXT://{broker},CONTROLLER://{controllers[number]}",
                "log.dirs": (directory / f"data-{number}").absolute(),
                # One group at a time commits. 50 idle partitions would slow down each fetch of a
                # follower.
                "offsets.topic.num.partitions": 1,
                **tuning,
            }
            lines = (f"{name}={value}\n" for name, value in settings.items())
            paths[number].write_text("".join(lines), encoding="utf-8")
        _format_directories(paths.values())
        for number, path in paths.items():
            servers.start(str(number), *java("kafka.Kafka", str(path), options=jvm))
        signals = {
            broker: partial(servers.send_signal, str(number)) for number, broker in brokers.items()
        }
        with contextlib.closing(Kafka(signals, servers.check_running)) as cluster:
            yield cluster


run_tuned: Final = partial(run, _TUNED_JVM, _TUNED_BROKER | PROMPT_DELETION)

_VARIANTS: Final = [
    Variant(_NAME, on_disk, language) for on_disk in (True, False) for language in (PYTHON, "Java")
]

SYSTEM: Final = System(
    _NAME,
    packages=["confluent-kafka"],
    version=version,
    clusters=[(run_tuned, _VARIANTS)],
    failover=partial(run, _COLD_JVM, _SHORT_TIMEOUTS),
    notes=[
        f"With fsync: {settings_text(_ON_DISK)}. Kafka's manual recommends its default without "
        "fsync, which relies on replication. Either way it waits for all three replicas while "
        "they are in sync. All producers are idempotent, as quorumlog's is.",
        "Each node is broker and controller. Before the warm-up, the brokers get small requests "
        f"for {_LEAST_HEAT_RUNS * _HEAT_RUN_S:.0f} to {_MOST_HEAT_RUNS * _HEAT_RUN_S:.0f} s, until "
        f"the JVMs are steady. The JVM of the Java client gets {_JAVA_HEAT_S:.0f} s, and stays "
        "running. The topic of one-record batches has one replica, because only leaders are read.",
        f"The brokers are tuned: `{' '.join(_TUNED_JVM)}`, {settings_text(_TUNED_BROKER)}. Where "
        f"the leader is killed, they have {settings_text(_SHORT_TIMEOUTS)}, and "
        f"`{_COLD_JVM[-1]}`, which is faster in a new JVM.",
    ],
)


def _format_directories(properties: Iterable[Path]) -> None:
    """A broker does not start in an empty directory. All at once: each takes a JVM a second."""
    command = ("kafka.tools.StorageTool", "format", "--cluster-id", _CLUSTER_ID, "--config")
    running = [
        subprocess.Popen(
            java(*command, str(path), options=["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        for path in properties
    ]
    errors = [process.communicate()[1] for process in running]
    if any(process.returncode for process in running):
        raise ServerFailed(f"kafka-storage format failed: {errors}")


def _ways(
    call: Callable[..., Awaitable[T]], candidates: Iterable[Settings], name: str = ""
) -> dict[str, Callable[..., Awaitable[T]]]:
    """``call`` with each of the settings as its first argument."""
    return {
        f"{name} {settings_text(it) if it else ''}".strip(): partial(call, it) for it in candidates
    }


class Kafka(Cluster):
    """Brokers that speak Kafka's protocol."""

    def __init__(
        self, signals: Mapping[str, Callable[[int], None]], check_running: Callable[[], None]
    ) -> None:
        """``signals`` has the address of each broker, and the function that sends it a signal."""
        import confluent_kafka
        import confluent_kafka.admin

        self._kafka: Any = confluent_kafka
        self._signals = signals
        self.brokers = list(signals)
        self._check_running = check_running
        self._python = PythonClients(",".join(signals))
        self._java = JavaClient(",".join(signals))
        self._admin = self._kafka.admin.AdminClient(dict(self._python.common))
        self._created = itertools.count()
        self._heated: set[str] = set()

    def client(self, variant: Variant) -> Client:
        python = self._python
        if variant.language != PYTHON:
            return self._java_client()
        poll = partial(python.read, each=True)
        return Client(
            send_many=_ways(python.send_many, PRODUCERS),
            send_each=_ways(python.send_each, PRODUCERS),
            send_one=_ways(python.send_one, [_SINGLE_PRODUCER]),
            read=_ways(python.read, CONSUMERS, "`consume`"),
            read_each=_ways(python.read, [_SHORT_QUEUE], "`consume`")
            | _ways(poll, [_CONSUMER], "`poll`"),
        )

    async def create(
        self, topic: str, variant: Variant, partitions: int = 1, replicas: int = NODES
    ) -> None:
        async def attempt() -> None:
            self._check_running()
            if len(self._admin.list_topics(timeout=1).brokers) < len(self.brokers):
                raise self._kafka.KafkaException("a broker has not registered")
            new = self._new_topic(topic, variant, partitions, replicas)
            try:
                self._admin.create_topics([new], operation_timeout=5)[topic].result()
            except self._kafka.KafkaException as error:
                if error.args[0].code() != self._kafka.KafkaError.TOPIC_ALREADY_EXISTS:
                    raise

        await repeat_until_done(attempt, self._kafka.KafkaException, limit_s=START_LIMIT_S)
        await repeat_until_done(partial(self._check_in_sync, topic), ServerFailed)
        # The metadata names a leader before it has opened its log. If it refuses a producer's first
        # batch and accepts the next, the first is out of sequence until it expires (KAFKA-15591).
        await repeat_until_done(partial(self._ends, topic, partitions), self._kafka.KafkaException)

    async def fill(self, topic: str, value: bytes, count: int, *, singly: bool) -> None:
        async def check_committed() -> None:
            if (stored := await self.stored(topic)) != count:
                raise ServerFailed(f"{topic} has {stored:,} of {count:,} records")

        # Followers that fetch after each record would only make the filling take minutes.
        replicas = 1 if singly else NODES
        await self.create(topic, Variant(_NAME, on_disk=False), replicas=replicas)
        settings = ONE_RECORD_BATCHES if singly else PRODUCERS[0]
        await self._python.send_many(settings, topic, value, count)
        await repeat_until_done(check_committed, ServerFailed)

    def delete(self, topic: str) -> None:
        self._admin.delete_topics([topic], operation_timeout=START_LIMIT_S)[topic].result()

    async def stored(self, topic: str) -> int:
        # With fewer replicas, the figures would be those of less work.
        await self._check_in_sync(topic)
        return sum(await self._ends(topic, 1))

    async def leader(self, topic: str) -> Callable[[int], None]:
        await repeat_until_done(partial(self._check_in_sync, topic), ServerFailed)
        cluster = self._admin.list_topics(topic, timeout=10)
        broker = cluster.brokers[cluster.topics[topic].partitions[0].leader]
        return self._signals[f"{broker.host}:{broker.port}"]

    async def sender_for_silence(self, topic: str) -> Single:
        return partial(self._python.send_one, _IMPATIENT_PRODUCER)

    async def heat(self, variant: Variant, scale: Scale) -> bool:
        """Variants in Python come first, and heat the brokers for all."""
        if variant.language in self._heated:
            return True
        self._heated.add(variant.language)
        if variant.language == PYTHON:
            return await self._heat_brokers(scale)
        await self._heat_java_client(scale)
        return True

    def close(self) -> None:
        self._python.close()
        self._java.close()

    def _new_topic(self, topic: str, variant: Variant, partitions: int, replicas: int) -> Any:
        """The brokers take turns as leaders."""
        assignment = [
            [(leader + number) % len(self.brokers) + 1 for number in range(replicas)]
            for leader in itertools.islice(self._created, partitions)
        ]
        settings = _ON_DISK if variant.on_disk else {}
        if variant.on_disk and replicas == 1:
            settings = settings | {"min.insync.replicas": "1"}
        return self._kafka.admin.NewTopic(
            topic, partitions, replica_assignment=assignment, config=settings
        )

    def _java_client(self) -> Client:
        """It has only calls for single records, so its bulk is also its *one by one*."""
        send = _ways(partial(self._java.run, "produce"), _JAVA_PRODUCERS)
        read = _ways(partial(self._java.run, "consume"), _JAVA_CONSUMERS)
        return Client(
            send_many=send,
            send_each=send,
            one_at_a_time=_ways(self._java.latencies, [_JAVA_SINGLE_PRODUCER]),
            read=read,
            read_each=read,
        )

    async def _heat_java_client(self, scale: Scale) -> None:
        """Without fsync, which would leave the client with little to do."""
        topic, count = "heat-java", scale.count(100_000)
        await self.create(topic, Variant(_NAME, on_disk=False))
        producer = _JAVA_PRODUCERS[0]
        async with asyncio.timeout(START_LIMIT_S):
            await self._java.run("produce", producer, topic, SMALL, 1)
            deadline = time.perf_counter() + _JAVA_HEAT_S * scale.factor
            while time.perf_counter() < deadline:
                await self._java.run("produce", producer, topic, SMALL, count)
                await self._java.run("consume", _JAVA_CONSUMERS[0], topic, SMALL, count)
                await self._java.latencies(_JAVA_SINGLE_PRODUCER, topic, SMALL, 0.3)
        self.delete(topic)

    async def _heat_brokers(self, scale: Scale) -> bool:
        """The JVM compiles a method fully after thousands of calls, and large batches make few
        requests. So each broker gets a request for each record, as leader and as follower."""
        topics = [f"heat-{number}" for number in range(2 * NODES)]
        for number, topic in enumerate(topics):
            await self.create(topic, Variant(_NAME, on_disk=number >= NODES))

        async def send_until(deadline: float, topic: str) -> int:
            sent = 1
            while await self._python.send_one(_SINGLE_PRODUCER, topic, SMALL) < deadline:
                sent += 1
            return sent

        counts: list[float] = []
        while len(counts) < _MOST_HEAT_RUNS:
            deadline = time.perf_counter() + _HEAT_RUN_S * scale.factor
            async with asyncio.timeout(START_LIMIT_S):
                counts.append(sum(await asyncio.gather(*(send_until(deadline, t) for t in topics))))
            if len(counts) >= _LEAST_HEAT_RUNS and is_steady(counts):
                break
        for topic in topics:
            self.delete(topic)
        return is_steady(counts)

    async def _ends(self, topic: str, partitions: int) -> list[int]:
        """Ask the leaders of the first ``partitions`` for their end offsets."""
        latest = self._kafka.admin.OffsetSpec.latest()
        wanted = {self._kafka.TopicPartition(topic, number): latest for number in range(partitions)}
        # The client that has created a topic sometimes finds no leaders for it, for over a minute.
        admin = self._kafka.admin.AdminClient(dict(self._python.common))
        answers = admin.list_offsets(wanted, request_timeout=10)
        return [answers[partition].result().offset for partition in wanted]

    async def _check_in_sync(self, topic: str) -> None:
        """An acknowledgement waits for the replicas that are in sync: all must be."""
        partitions = self._admin.list_topics(topic, timeout=10).topics[topic].partitions
        if not partitions or any(len(it.isrs) < len(it.replicas) for it in partitions.values()):
            raise ServerFailed(f"{topic} has replicas that are not in sync")
