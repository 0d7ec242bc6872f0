"""A transactional Kafka producer for a single node of any release."""

import asyncio
from datetime import timedelta

from support.kafka_groups import find
from support.kafka_transactions import TRANSACTION_KEY, WireProducer
from support.kafka_wire import connected, schema


class Producer(WireProducer):
    """At the only node, whose Kafka port has the address ``cluster``."""

    async def call(self, request, *_):
        async with connected(self.cluster) as wire:
            return await wire.call(request)

    async def init(self):
        request = schema("init_producer_id", 4).InitProducerIdRequest(
            transactional_id=self.name, transaction_timeout=timedelta(minutes=10)
        )
        async with connected(self.cluster) as wire, asyncio.timeout(60):
            while (await find(wire, self.name, TRANSACTION_KEY)).error_code or self._take_epoch(
                await wire.call(request)
            ):
                await asyncio.sleep(0.1)
        return self
