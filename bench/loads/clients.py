"""The producer and the consumer group of a steady load, for each protocol.

Each function is the whole life of a process, which ends when it is killed. These processes share
the CPUs with the servers, so they do little for a record: its value begins with its number, and
they write the time of its acknowledgement or delivery into shared memory under that number.
"""

import asyncio
import itertools
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from bench.loads.traffic import PROBE, Protocol, Schedule, Times, number_in, value_of
from bench.peers.jetstream import stream_of
from bench.peers.system import START_LIMIT_S

GROUP: Final = "readers"

_START_POLL_S: Final = 0.02
_IDLE_POLL_S: Final = 1.0
_PULL: Final = 1_000
"""The number of records that the consumer of JetStream asks for at once."""


def _in_event_loop(
    work: Callable[[Schedule, Times], Any], schedule: Schedule, times: Times
) -> None:
    import uvloop

    uvloop.run(work(schedule, times))


async def _send_on_schedule(schedule: Schedule, times: Times, send: Callable[[int], Any]) -> None:
    """Await ``send(number)`` for each record when it is due, and then wait for ever."""
    while not times.counts.start_s:  # noqa: ASYNC110  # another process sets it
        await asyncio.sleep(_START_POLL_S)
    sent = 0
    while sent < schedule.records:
        due = times.due_now()
        for number in range(sent, due):
            await send(number)
        sent = max(sent, due)
        await asyncio.sleep(times.pause_s(sent))
    await asyncio.Event().wait()


async def _send_native(schedule: Schedule, times: Times) -> None:
    from quorumlog import AsyncClient, QuorumlogError

    def answered(number: int, outcome: object) -> None:
        if isinstance(outcome, QuorumlogError):
            times.fail(outcome)
        else:
            times.acknowledge(number)

    def send(number: int) -> Any:
        producer = producers[number % len(producers)]
        return producer.produce(
            value_of(number), partial(answered, number), key=schedule.key_of(number)
        )

    async with AsyncClient(*schedule.addresses) as client:
        producers = [client.producer(topic) for topic in schedule.topics]
        for producer in producers:
            for partition in range(schedule.partitions):
                await producer.produce(
                    value_of(PROBE), partial(answered, PROBE), partition=partition
                )
        await _send_on_schedule(schedule, times, send)


async def _read_native(schedule: Schedule, times: Times) -> None:
    from quorumlog import AsyncClient

    async def read(topic: str) -> None:
        async with client.consumer(topic, group=f"{GROUP}-{topic}", auto_commit_s=5) as consumer:
            async for record in consumer:
                times.deliver(number_in(record.value))

    async with AsyncClient(*schedule.addresses) as client, asyncio.TaskGroup() as readers:
        for topic in schedule.topics:
            readers.create_task(read(topic))


def _kafka_settings(schedule: Schedule) -> dict[str, object]:
    return {"bootstrap.servers": ",".join(schedule.addresses), "log_level": 0}


def _send_kafka(schedule: Schedule, times: Times, *, lingers: bool = True) -> None:
    """One thread does all: ``poll`` waits for the next record, and runs callbacks meanwhile."""
    import confluent_kafka

    def answered(number: int, error: object, message: object) -> None:
        if error is None:
            times.acknowledge(number)
        else:
            times.fail(error)

    (topic,) = schedule.topics
    # Idempotence is the default of the Java client, and what quorumlog's producer does.
    settings = {**_kafka_settings(schedule), "enable.idempotence": True}
    if not lingers:
        settings["linger.ms"] = 0
    producer = confluent_kafka.Producer(settings)
    for partition in range(schedule.partitions):
        answer = partial(answered, PROBE)
        producer.produce(topic, value_of(PROBE), partition=partition, on_delivery=answer)
    while not times.counts.start_s:
        producer.poll(_START_POLL_S)
    sent = 0
    while sent < schedule.records:
        due = times.due_now()
        try:
            while sent < due:
                answer = partial(answered, sent)
                producer.produce(topic, value_of(sent), schedule.key_of(sent), on_delivery=answer)
                sent += 1
        except BufferError:
            pass  # The queue is full. The records stay due, and their latency grows.
        producer.poll(times.pause_s(sent))
    while True:
        producer.poll(_IDLE_POLL_S)


def _read_kafka(schedule: Schedule, times: Times) -> None:
    """With ``poll``, because ``consume`` would hold records back until it has enough of them."""
    import confluent_kafka

    (topic,) = schedule.topics
    group = {"group.id": f"{GROUP}-{topic}", "auto.offset.reset": "earliest"}
    consumer = confluent_kafka.Consumer({**_kafka_settings(schedule), **group})
    consumer.subscribe([topic])
    while True:
        message = consumer.poll(_IDLE_POLL_S)
        # The client retries after errors. A record that never arrives is found at the end.
        if message is not None and message.error() is None:
            times.deliver(number_in(message.value()))


async def _nats_streams(schedule: Schedule) -> dict[str, Any]:
    """The stream of each partition, and a connection to its leader, which saves a hop.

    The schedule has the address of each partition's leader, or of the only server.
    """
    import nats

    (topic,) = schedule.topics
    connections = {each: await nats.connect(f"nats://{each}") for each in set(schedule.addresses)}
    leaders = zip(range(schedule.partitions), itertools.cycle(schedule.addresses))
    return {stream_of(topic, number): connections[address] for number, address in leaders}


async def _send_jetstream(schedule: Schedule, times: Times) -> None:
    """As ``publish_async`` of nats-py does, but without its future and its parsing of JSON."""

    async def answered(reply: Any) -> None:
        if not reply.data or b'"error"' in reply.data:
            times.fail(reply.data or reply.headers)
        else:
            times.acknowledge(int(reply.subject.rpartition(".")[2]))

    def send(number: int) -> Any:
        stream, connection = streams[number % len(streams)]
        return connection.publish(stream, value_of(number), f"{inboxes[connection]}.{number}")

    streams = list((await _nats_streams(schedule)).items())
    inboxes = {connection: connection.new_inbox() for _, connection in streams}
    for connection, inbox in inboxes.items():
        await connection.subscribe(f"{inbox}.*", cb=answered)
    for stream, connection in streams:
        await connection.publish(stream, value_of(PROBE), f"{inboxes[connection]}.{PROBE}")
    await _send_on_schedule(schedule, times, send)


async def _read_jetstream(schedule: Schedule, times: Times) -> None:
    streams = await _nats_streams(schedule)
    await asyncio.gather(*(_follow_stream(times, *each) for each in streams.items()))
    await asyncio.Event().wait()


async def _follow_stream(times: Times, stream: str, connection: Any) -> None:
    """With a plain subscription and two pulls in flight: ``fetch`` of nats-py costs more."""
    received = 0

    async def receive(message: Any) -> None:
        nonlocal received
        if not message.data:
            return  # A status of the server.
        times.deliver(number_in(message.data))
        received += 1
        if received % _PULL == 0:
            await connection.publish(pull, b"%d" % _PULL, inbox)

    pull = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{GROUP}"
    await connection.jetstream(timeout=START_LIMIT_S).add_consumer(
        stream, durable_name=GROUP, ack_policy="none", mem_storage=True, num_replicas=1
    )
    inbox = connection.new_inbox()
    await connection.subscribe(inbox, cb=receive)
    # A pull is lost if it arrives before this server has learned of the consumer on another.
    while not received:  # the probe
        await connection.publish(pull, b"%d" % (2 * _PULL), inbox)
        await asyncio.sleep(_IDLE_POLL_S)


NATIVE: Final = Protocol(
    "quorumlog", partial(_in_event_loop, _send_native), partial(_in_event_loop, _read_native)
)
KAFKA: Final = Protocol("confluent-kafka", _send_kafka, _read_kafka)
KAFKA_WITHOUT_LINGER: Final = Protocol(
    KAFKA.package, partial(_send_kafka, lingers=False), _read_kafka
)
JETSTREAM: Final = Protocol(
    "nats-py", partial(_in_event_loop, _send_jetstream), partial(_in_event_loop, _read_jetstream)
)
