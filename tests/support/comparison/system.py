"""What a scenario can do with a system under test, which is either Kafka or quorumlog."""

import asyncio
from abc import ABC, abstractmethod
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import timedelta

from kio.schema.errors import ErrorCode

from support.kafka_batches import batches_in
from support.kafka_wire import connected, schema

WAIT_S = 120
EARLIEST, LATEST = -2, -1

_POLL_S = 0.1
_ANSWER_S = 15
"""After this time, a search for a leader asks another broker."""
_TIMEOUT = timedelta(seconds=WAIT_S)


async def eventually(what, look):
    """Await ``look()`` until it returns a true value, and return that."""
    try:
        async with asyncio.timeout(WAIT_S):
            while not (found := await look()):
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        raise AssertionError(f"{what}: not within {WAIT_S} s") from None
    return found


class System(ABC):
    """Running brokers. All that Kafka's protocol can do is done with it, for both systems alike.

    Attributes:
        addresses: the HOST:PORT of each broker.
        password: that of the user ``app``, if the brokers demand SASL.
        network: the ``Namespaces`` of the brokers, if there are three.
        disk: their ``SlowDisk``, if there are three.
    """

    name: str

    def __init__(self, addresses, *, password="", network=None, disk=None):
        self.addresses = list(addresses)
        self.password = password
        self.network = network
        self.disk = disk

    @property
    def servers(self):
        """The setting ``bootstrap.servers``."""
        return ",".join(self.addresses)

    # -- what each system does in its own way ------------------------------------------------------

    @abstractmethod
    async def create_uploading_topic(self, topic, partitions=1):
        """Create a topic whose records move to object storage at once."""

    @abstractmethod
    async def is_uploaded(self, topic, partition, end):
        """Whether the records before ``end`` have left the disk."""

    @abstractmethod
    def silent_bucket(self):
        """A context manager in which object storage answers no read."""

    @abstractmethod
    async def start_leader_move(self, topic, partition, leader):
        """Ask, as an operator does, that the broker at ``leader`` hands the partition over."""

    @abstractmethod
    async def new_token(self, user, lifetime_s):
        """Return a token for OAUTHBEARER, if the brokers have that."""

    # -- connections -------------------------------------------------------------------------------

    @asynccontextmanager
    async def wire(self, address=None):
        """Yields an authenticated ``Wire``, by default to the first broker."""
        async with connected(address or self.addresses[0]) as wire:
            if self.password:
                await wire.authenticate(f"\0app\0{self.password}")
            yield wire

    async def call(self, request, address=None):
        async with self.wire(address) as wire:
            return await wire.call(request)

    async def wait_until_healthy(self):
        """Wait until each broker lists all brokers."""

        async def lists_all(address):
            with suppress(OSError, EOFError):
                async with self.wire(address) as wire:
                    return len((await wire.metadata(())).brokers) == len(self.addresses)

        for address in self.addresses:
            await eventually(f"all brokers at {address}", lambda at=address: lists_all(at))

    # -- topics ------------------------------------------------------------------------------------

    async def create_topic(self, topic, partitions=1, settings=None):
        """Create a topic with a replica on each broker, and wait until it serves."""
        pb = schema("create_topics", 7)
        configs = (pb.CreatableTopicConfig(name=n, value=v) for n, v in (settings or {}).items())
        new = pb.CreatableTopic(
            name=topic,
            num_partitions=partitions,
            replication_factor=len(self.addresses),
            assignments=(),
            configs=tuple(configs),
        )
        [result] = (await self.call(pb.CreateTopicsRequest(topics=(new,), timeout=_TIMEOUT))).topics
        assert result.error_code == ErrorCode.none, result
        await self.wait_for_topic(topic, partitions)

    async def wait_for_topic(self, topic, partitions):
        """Wait until each partition has a leader, and each broker names it."""

        async def is_known(address):
            async with self.wire(address) as wire:
                [found] = (await wire.metadata([topic])).topics
            return sum(each.leader_id >= 0 for each in found.partitions) == partitions

        for partition in range(partitions):
            await self.leader(topic, partition)
        for address in self.addresses:
            await eventually(f"{topic} at {address}", lambda at=address: is_known(at))

    async def delete_topic(self, topic):
        request = schema("delete_topics", 5).DeleteTopicsRequest(
            topic_names=(topic,), timeout=_TIMEOUT
        )
        [result] = (await self.call(request)).responses
        assert result.error_code == ErrorCode.none, result
        await self.wait_until_deleted(topic)

    async def wait_until_deleted(self, topic):
        """A broker of Kafka stops the partitions only after it has removed the topic from its
        metadata. Until then, they would pass for those of a new topic with this name."""

        async def is_gone():
            async with self.wire() as wire:
                is_listed = bool((await wire.metadata([topic])).topics[0].partitions)
            return not is_listed and not await self._serves(self.addresses[0], topic, 0)

        await eventually(f"the deletion of {topic}", is_gone)

    async def leader(self, topic, partition=0, *, other_than=None):
        """Wait until a broker serves the partition, and return its address."""

        async def find():
            for address in self.addresses:
                if address != other_than and await self._serves(address, topic, partition):
                    return address
            return None

        return await eventually(f"a leader of {topic}/{partition}", find)

    async def _serves(self, address, topic, partition):
        with suppress(OSError, EOFError):
            async with asyncio.timeout(_ANSWER_S), self.wire(address) as wire:
                found = await wire.offset_at(topic, LATEST, partition)
                return found.error_code == ErrorCode.none
        return False

    async def move_leader(self, topic, partition=0):
        """Let another broker lead the partition, and return its address."""
        before = await self.leader(topic, partition)

        async def has_moved():
            await self.start_leader_move(topic, partition, before)
            return not await self._serves(before, topic, partition)

        await eventually(f"another leader of {topic}/{partition}", has_moved)
        return await self.leader(topic, partition, other_than=before)

    # -- records -----------------------------------------------------------------------------------

    async def wait_until_expired(self, topic, end):
        async def has_expired():
            async with self.wire() as wire:
                return (await wire.offset_at(topic, EARLIEST)).offset >= end

        await eventually(f"the expiry of {topic}", has_expired)

    async def wait_until_uploaded(self, topic, end, partition=0):
        await eventually(f"the upload of {topic}", lambda: self.is_uploaded(topic, partition, end))

    async def stored(self, topic, partition=0):
        """Return the offsets and values of all records of a partition."""
        records = []

        async def has_all():
            records.clear()
            async with self.wire(await self.leader(topic, partition)) as wire:
                offset = (await wire.offset_at(topic, EARLIEST, partition)).offset
                while True:
                    [found] = await wire.fetch(topic, offset, first_partition=partition, wait_s=0.1)
                    batches = batches_in(bytes(found.records or b""))
                    if not batches:
                        return found.error_code == ErrorCode.none and offset >= found.high_watermark
                    read = (each for batch in batches for each in batch)
                    records.extend((it.offset, it.value) for it in read if it.offset >= offset)
                    offset = batches[-1].next_offset

        await eventually(f"the records of {topic}/{partition}", has_all)
        return records

    # -- faults ------------------------------------------------------------------------------------

    @contextmanager
    def cut_off(self, address):
        """In this block, a broker reaches no other one. Clients reach all."""
        self.network.cut_from_peers(self.addresses.index(address))
        try:
            yield
        finally:
            self.network.heal()
