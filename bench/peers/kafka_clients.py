"""Kafka clients: librdkafka in Python, and the Java client."""

import asyncio
import contextlib
import os
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from bench.peers.system import Done

JARS: Final = Path(".cache/kafka")

Settings = Mapping[str, object]

_QUEUE_LIMIT: Final = "queue.buffering.max.messages"
_DEFAULT_QUEUE_LIMIT: Final = 100_000
_STEP: Final = 1_000
"""After this number of records, a producer handles the answers."""

_READ_STEP: Final = 2_000
_WAIT_S: Final = 10.0
_DONE: Final = "done"


def java(*arguments: str, options: Sequence[str] = ()) -> list[str]:
    """The command of a JVM with Kafka's jars. ``JAVA_HOME`` chooses it, as in Kafka's scripts."""
    home = os.environ.get("JAVA_HOME")
    program = f"{home}/bin/java" if home else "java"
    return [program, *options, "-cp", f"{JARS.absolute()}/*", *arguments]


class PythonClients:
    """librdkafka has threads of its own, so its calls may block the event loop.

    Long calls yield to the loop now and then, so that a timeout or Ctrl-C ends them.
    """

    def __init__(self, brokers: str) -> None:
        import confluent_kafka

        self._kafka: Any = confluent_kafka
        self._brokers = brokers
        self.common: Settings = {"bootstrap.servers": brokers, "log_level": 0}
        self._producers: dict[str, Any] = {}
        self._pollers: dict[str, threading.Thread] = {}
        self._closed = threading.Event()

    async def send_one(self, settings: Settings, topic: str, value: bytes) -> float:
        """A thread waits for the answers, and takes the time before it wakes the event loop."""
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[float] = loop.create_future()

        def resolve(error: object, at: float) -> None:
            if answer.cancelled():
                return
            if error is None:
                answer.set_result(at)
            else:
                answer.set_exception(self._kafka.KafkaException(error))

        def delivered(error: object, message: object) -> None:
            loop.call_soon_threadsafe(resolve, error, time.perf_counter())

        self._polled_producer(settings).produce(topic, value, on_delivery=delivered)
        return await answer

    async def send_many(self, settings: Settings, topic: str, value: bytes, count: int) -> Done:
        producer = self._producer(settings)
        messages = [{"value": value} for _ in range(_STEP)]
        started, queued = time.perf_counter(), 0
        for first in range(0, count, _STEP):
            await self._wait_for_space(producer, settings)
            queued += producer.produce_batch(topic, messages[: count - first], partition=0)
        await _flush(producer)
        return Done(queued, time.perf_counter() - started)

    async def send_each(self, settings: Settings, topic: str, value: bytes, count: int) -> Done:
        errors = []

        def delivered(error: object, message: object) -> None:
            if error is not None:
                errors.append(error)

        producer = self._producer(settings)
        produce = producer.produce
        started = time.perf_counter()
        for first in range(0, count, _STEP):
            await self._wait_for_space(producer, settings)
            for _ in range(min(_STEP, count - first)):
                produce(topic, value, on_delivery=delivered)
        await _flush(producer)
        return Done(count - len(errors), time.perf_counter() - started)

    async def read(
        self, settings: Settings, topic: str, value: bytes, count: int, *, each: bool = False
    ) -> Done:
        """``each``: with a call of ``poll`` for each record, instead of ``consume`` for many."""
        group = {"group.id": "bench", "enable.auto.commit": False}
        consumer = self._kafka.Consumer({**self.common, **group, **settings})
        with contextlib.closing(consumer):
            # This also connects to the leader. Otherwise the first fetch would wait for a timer.
            _, end = consumer.get_watermark_offsets(self._kafka.TopicPartition(topic, 0), _WAIT_S)
            seen, started = 0, time.perf_counter()
            consumer.assign([self._kafka.TopicPartition(topic, 0, end - count)])
            while seen < count:
                wanted = min(_READ_STEP, count - seen)
                if each:
                    polled = (consumer.poll(_WAIT_S) for _ in range(wanted))
                    found = len([message.value() for message in polled])
                else:
                    found = len([it.value() for it in consumer.consume(wanted, _WAIT_S)])
                if not found:
                    break
                seen += found
                await asyncio.sleep(0)
            return Done(seen, time.perf_counter() - started)

    def close(self) -> None:
        self._closed.set()
        for poller in self._pollers.values():
            poller.join()
        # What is still queued has no receiver any more.
        for producer in self._producers.values():
            producer.purge()
        self._producers.clear()

    def _producer(self, settings: Settings, use: str = "many") -> Any:
        key = f"{use} {settings}"
        if key not in self._producers:
            # Idempotence is the default of the Java client, and what quorumlog's producer does.
            idempotent = {**self.common, "enable.idempotence": True, **settings}
            self._producers[key] = self._kafka.Producer(idempotent)
        return self._producers[key]

    def _polled_producer(self, settings: Settings) -> Any:
        producer, key = self._producer(settings, "one"), str(settings)
        if key not in self._pollers:
            self._pollers[key] = threading.Thread(target=self._poll, args=[producer])
            self._pollers[key].start()
        return producer

    def _poll(self, producer: Any) -> None:
        while not self._closed.is_set():
            producer.poll(0.2)

    async def _wait_for_space(self, producer: Any, settings: Settings) -> None:
        limit = int(str(settings.get(_QUEUE_LIMIT, _DEFAULT_QUEUE_LIMIT)))
        producer.poll(0)
        await asyncio.sleep(0)
        while len(producer) > limit - _STEP:
            producer.poll(0.01)
            await asyncio.sleep(0)


async def _flush(producer: Any) -> None:
    while producer.flush(0.1):  # noqa: ASYNC110  # flush waits, and librdkafka has no event
        await asyncio.sleep(0)


class JavaClient:
    """Kafka's Java client, in ``KafkaLoad.java``."""

    def __init__(self, brokers: str) -> None:
        self._brokers = brokers
        self._program = JavaProgram(Path(__file__).with_name("KafkaLoad.java"))

    async def run(
        self, verb: str, settings: Settings, topic: str, value: bytes, count: int
    ) -> Done:
        """``verb`` is ``produce`` or ``consume``."""
        records, nanoseconds = await self._call(f"{verb} {topic} {len(value)} {count} 0", settings)
        return Done(records, nanoseconds / 1e9)

    async def latencies(
        self, settings: Settings, topic: str, value: bytes, seconds: float
    ) -> list[float]:
        """Of records that are each sent when the one before is acknowledged."""
        command = f"single {topic} {len(value)} 0 {round(seconds * 1e9)}"
        return [nanoseconds / 1e9 for nanoseconds in await self._call(command, settings)]

    async def _call(self, command: str, settings: Settings) -> list[int]:
        pairs = (f"{name}={it}" for name, it in settings.items())
        line = " ".join([command, f"bootstrap.servers={self._brokers}", *pairs])
        numbers = (await self._program.ask(line)).rpartition(_DONE)[2]
        return [int(number) for number in numbers.split()]

    def close(self) -> None:
        self._program.close()


class JavaProgram:
    """A JVM that answers lines. It starts with the first one, and again after one has failed."""

    def __init__(self, source: Path) -> None:
        self._source = source
        self._process: subprocess.Popen[str] | None = None

    async def ask(self, line: str) -> str:
        """Returns the output up to the end of the first line that begins with ``done``."""
        self._process = self._process or _start_java(self._source)
        try:
            return await asyncio.to_thread(_ask, self._process, line)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        if self._process is not None:
            with self._process as process:
                process.kill()
            self._process = None


def _start_java(source: Path) -> "subprocess.Popen[str]":
    return subprocess.Popen(
        java(str(source), options=("-Xms1G", "-Xmx1G", "-XX:+UseParallelGC")),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def _ask(process: "subprocess.Popen[str]", line: str) -> str:
    print(line, file=process.stdin, flush=True)
    output = []
    for answer in process.stdout or ():
        output.append(answer)
        if answer.startswith(_DONE):
            return "".join(output)
    raise RuntimeError(f"the Java client has ended: {''.join(output)[-600:]}")
