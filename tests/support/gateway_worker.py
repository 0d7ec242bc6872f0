"""A program that calls ``JoinGroup`` at a simulated node, with the interface of ``work``."""

import asyncio
import json
from types import SimpleNamespace

from quorumlog import Reject, Unavailable
from quorumlog._shared.handlers.failures import postponement
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.server.access.callers import Caller, Credentials
from quorumlog.server.gateway.services import GatewayServices
from support.coordinators import new_client


class GatewayWorker:
    """It only reports each outcome. Attempts, delays and the order are left to the node."""

    def __init__(self, cluster, **join):
        self._gateway = GatewayServices(
            cluster.leader().services, lambda *_: new_client(cluster, f"at {cluster.loop.time()}")
        )
        self._gateway._is_loaded = True  # virtual time does not wait for a thread
        self._requests = asyncio.Queue()
        self._send(join=join)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        await self._gateway.close()

    async def work(self, handler, stop, **_):
        running = []

        async def leave():
            await stop.wait()
            for task in running:
                task.cancel()
            self._send(stop=True)
            self._requests.put_nowait(None)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(leave())
            async for encoded in self._gateway.JoinGroup(self._sent(), Caller(Credentials())):
                response = pb.JoinGroupResponse.FromString(encoded.SerializeToString())
                for id, record in enumerate(response.records, response.first_id):
                    running.append(tasks.create_task(self._handle(handler, id, record)))
                self._send()

    async def _handle(self, handler, id, record):
        try:
            await handler(SimpleNamespace(value=json.loads(record.value)))
        except Exception as error:
            later = postponement(error)
            failure = {
                "id": id,
                "reject": isinstance(error, Reject),
                "retry_later": later is not None or isinstance(error, Unavailable),
                "delay_ms": int(1000 * (later.delay_s or 0)) if later else 0,
            }
            self._send(failures=[failure])
        else:
            self._send(ack_ids=[id])

    def _send(self, **fields):
        self._requests.put_nowait(pb.JoinGroupRequest(**fields))

    async def _sent(self):
        while (request := await self._requests.get()) is not None:
            yield request
