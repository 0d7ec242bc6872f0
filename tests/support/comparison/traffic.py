"""Each client writes to one partition and reads it, while a scenario makes the cluster ill."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

from support.comparison.clients import with_each_client
from support.comparison.requests import init_producer_id
from support.comparison.system import eventually
from support.kafka_clients import CLIENTS

_ROUND_RECORDS = 5
_PAUSE_S = 0.5

_PERSISTENT = ("confluent-kafka", "java", "aiokafka", "kafka-python")
"""These producers are idempotent, and by default repeat a batch for longer than any fault here
lasts. The others are not idempotent by default, and may give up or store duplicates."""


class _Writer:
    """A producer that sends numbered records in rounds. Their key is the name of its library."""

    def __init__(self, name, producer):
        self.name, self._producer = name, producer
        self.rounds = 0
        self.acknowledged = []
        self.errors = []
        self.stops = False

    async def send_round(self):
        first = self.rounds * _ROUND_RECORDS
        values = [f"{self.name} {n}" for n in range(first, first + _ROUND_RECORDS)]
        errors = await self._producer.send([(self.name, value) for value in values])
        self.errors += errors
        if not errors:
            self.acknowledged += values
        self.rounds += 1

    async def run(self):
        while not self.stops:
            await self.send_round()
            await asyncio.sleep(_PAUSE_S)


class Traffic:
    """The running producers."""

    def __init__(self, writers):
        self._writers = writers

    async def progress(self):
        """Wait until each producer has had further records acknowledged."""
        before = {writer: len(writer.acknowledged) for writer in self._writers}
        for writer, count in before.items():

            async def has_more(writer=writer, count=count):
                return len(writer.acknowledged) > count

            await eventually(f"an acknowledgement for {writer.name}", has_more)


@asynccontextmanager
async def traffic(system, seen, topic):
    """Yields the ``Traffic`` in a new topic. Afterwards observes what was stored and read."""
    await system.create_topic(topic)
    await prepare_producer_ids(system)
    async with AsyncExitStack() as stack:
        writers, consumers = [], {}
        for name, client in CLIENTS.items():
            starting = client.producer(system.servers, topic, idempotent=name in _PERSISTENT)
            producer = await stack.enter_async_context(starting)
            writers.append(_Writer(name, producer))
            consumers[name] = await stack.enter_async_context(
                client.consumer(system.servers, topic)
            )
        # Steady traffic would take the CPU from the clients that are still starting.
        for writer in writers:
            await writer.send_round()
        first_records = {name: await each.take(1) for name, each in consumers.items()}
        async with asyncio.TaskGroup() as tasks:
            for writer in writers:
                tasks.create_task(writer.run())
            running = Traffic(writers)
            yield running
            await running.progress()
            for writer in writers:
                writer.stops = True

        stored = [(offset, value.decode()) for offset, value in await system.stored(topic)]
        for writer in writers:
            _observe_writer(seen, writer, [value for _, value in stored])

        async def reads_the_log(client):
            read = first_records[client.name]
            while read[-1].offset < stored[-1][0]:
                read += await consumers[client.name].take(1)
            if client.name == "kafkajs":
                # It joins its group again after an error, and continues at its last commit.
                read = dict.fromkeys(read)
            return [(each.offset, each.value) for each in read] == stored

        await with_each_client(seen, "reads exactly the log", reads_the_log, True)


def _observe_writer(seen, writer, values):
    own = [value for value in values if value.split()[0] == writer.name]
    seen(f"{writer.name} has lost", sorted(set(writer.acknowledged) - set(own)), [])
    if writer.name in _PERSISTENT:
        seen(f"{writer.name} has the errors", writer.errors, [])
        seen(
            f"{writer.name} stores each record once and in order", own == writer.acknowledged, True
        )


async def prepare_producer_ids(system):
    """A broker of Kafka needs its controller for its first producer id."""
    for address in system.addresses:
        async with system.wire(address) as wire:
            await init_producer_id(wire)
