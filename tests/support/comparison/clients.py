"""Runs a part of a scenario with all client libraries at once."""

import asyncio

from support.kafka_clients import CLIENTS, ClientFailed

IDEMPOTENT = [client for client in CLIENTS.values() if client.can_be_idempotent]


async def with_each_client(seen, what, use, expected, clients=None):
    """Observe the result of ``await use(client)`` for each client, or how it has failed."""

    async def observe(client):
        try:
            result = await use(client)
        except ClientFailed as error:
            result = str(error)
        seen(f"{client.name} {what}", result, expected)

    async with asyncio.TaskGroup() as tasks:
        for client in clients or CLIENTS.values():
            tasks.create_task(observe(client))
