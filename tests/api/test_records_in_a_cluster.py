"""Requests to the Records service at any node, in virtual time, while leaders fail and are
isolated."""

import asyncio
import random
from collections import Counter
from typing import TypeVar

import pytest
from google.protobuf.message import Message

from quorumlog.errors import OutcomeUnknown, QuorumlogError, Unavailable
from quorumlog.protocol._pb import plain_pb2 as pb
from sim.process import Process
from support.moving_cluster import RECORDS, TOPIC, MovingCluster

_RECORDS = "/quorumlog.v1.Records/"
_ANSWER_LIMIT_S = 15.0
_APPENDED = 60
_FAULTS = 6

MessageT = TypeVar("MessageT", bound=Message)


class PlainClient:
    """Calls any node, and another one if that fails."""

    def __init__(self, name: str, cluster: MovingCluster, rng: random.Random) -> None:
        self.name = name
        self._connector = cluster.fabric.client(Process(name))
        self._addresses = list(cluster.machines.addresses.values())
        self._rng = rng

    async def call(self, method: str, request: Message, response: type[MessageT]) -> MessageT:
        connection = self._connector.connect(self._rng.choice(self._addresses))
        return await connection.unary(_RECORDS + method, request, response, _ANSWER_LIMIT_S)

    async def call_until_done(
        self, method: str, request: Message, response: type[MessageT]
    ) -> MessageT:
        while True:
            try:
                return await self.call(method, request, response)
            except (Unavailable, OutcomeUnknown):
                await asyncio.sleep(0.1)

    def append_request(self, number: int) -> pb.AppendRequest:
        value = f"{self.name}/{number}".encode()
        return pb.AppendRequest(topic=TOPIC, records=[pb.Record(value=value)])

    async def append_with_numbers(self) -> None:
        new = await self.call_until_done(
            "NewProducer", pb.NewProducerRequest(), pb.NewProducerResponse
        )
        for number in range(_APPENDED):
            request = self.append_request(number)
            request.producer_id, request.request_number = new.producer_id, number + 1
            await self.call_until_done("Append", request, pb.AppendResponse)
            await asyncio.sleep(self._rng.uniform(0, 0.3))

    async def append_once(self, in_doubt: set[bytes]) -> None:
        """Send each record once. Returns those whose outcome is unknown."""
        for number in range(_APPENDED):
            request = self.append_request(number)
            try:
                await self.call("Append", request, pb.AppendResponse)
            except QuorumlogError:
                in_doubt.add(request.records[0].value)
            await asyncio.sleep(self._rng.uniform(0, 0.3))

    async def read(self, values: list[bytes], count: int) -> None:
        """Read the topic until there are ``count`` records."""
        while len(values) < count:
            connection = self._connector.connect(self._rng.choice(self._addresses))
            request = pb.ReadRequest(topic=TOPIC, follow=True, next_offsets={0: len(values)})
            stream = connection.stream(_RECORDS + "Read", pb.ReadResponse, request)
            try:
                while len(values) < count and (response := await stream.receive()) is not None:
                    for record in response.records:
                        assert record.offset == len(values)
                        values.append(record.value)
            except (Unavailable, OutcomeUnknown):
                await asyncio.sleep(0.1)
            finally:
                stream.cancel()


# If nodes forwarded batches without producer ids, seed 10 would duplicate a record.
@pytest.mark.long
@pytest.mark.parametrize("seed", [0, 10])
def test_each_record_is_appended_once_if_nodes_fail(seed: int) -> None:
    async def scenario(cluster: MovingCluster) -> None:
        rng = random.Random(seed)
        # The fourth node has no replica.
        await cluster.start("n1", "n2", "n3")
        numbered = [PlainClient(f"numbered-{n}", cluster, rng) for n in range(2)]
        single = [PlainClient(f"single-{n}", cluster, rng) for n in range(2)]
        in_doubt: set[bytes] = set()
        async with asyncio.TaskGroup() as tasks:
            for client in numbered:
                tasks.create_task(client.append_with_numbers())
            for client in single:
                tasks.create_task(client.append_once(in_doubt))
            for _ in range(_FAULTS):
                await asyncio.sleep(rng.uniform(0.5, 2.0))
                leader = await cluster.led()
                if rng.random() < 0.5:
                    cluster.crash(leader)
                    cluster.restart(leader, 1.0)
                else:
                    cluster.isolate(leader, 1.5)
                await asyncio.sleep(2.0)

        records = cluster.checker.history(cluster.group).records[RECORDS:]
        times = Counter(records)
        for client in (*numbered, *single):
            for number in range(_APPENDED):
                value = f"{client.name}/{number}".encode()
                assert times[value] == 1 or (value in in_doubt and not times[value]), value
        values: list[bytes] = []
        await PlainClient("reader", cluster, rng).read(values, RECORDS + len(records))
        assert values[RECORDS:] == records

    MovingCluster(4).run(scenario)
