"""The limits of ``Admin.Scrub`` on a node."""

import asyncio
import threading
from pathlib import Path

import pytest

from quorumlog import AsyncClient
from quorumlog.errors import Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.node import scrub_calls
from quorumlog.server.node.scrubbing import Pace
from support.scrapes import node_in

TIMEOUT_S = 60


async def last_response(stream) -> pb.ScrubResponse:
    while not (response := await stream.receive()).is_done:
        pass
    return response


def scrub(client: AsyncClient, address: str, **request):
    connection = client._nodes.connection(address)
    return connection.stream(
        "/quorumlog.v1.Admin/Scrub", pb.ScrubResponse, pb.ScrubRequest(**request)
    )


async def test_a_missing_replica_is_not_counted_as_checked(tmp_path: Path) -> None:
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        response = await last_response(scrub(client, node.address, groups=[0, 77]))
    assert response.checked_replicas == 1
    assert [(each.group, each.reason) for each in response.unchecked] == [
        (77, "it is not open on the node")
    ]


async def test_the_number_of_calls_is_limited_and_each_ends_with_its_caller(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reading, ended = threading.Semaphore(0), threading.Semaphore(0)

    class EndlessPace(Pace):
        def spend(self, size_bytes: int) -> None:
            reading.release()
            try:
                super().spend(2**40)
            finally:
                ended.release()

    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        with monkeypatch.context() as patch:
            patch.setattr(scrub_calls, "Pace", EndlessPace)
            streams = [scrub(client, node.address, all=True) for _ in range(4)]
            for stream in streams:
                assert not (await stream.receive()).is_done
                assert await asyncio.to_thread(reading.acquire, timeout=TIMEOUT_S)
        with pytest.raises(Unavailable, match="runs 4 scrubs already"):
            await scrub(client, node.address, all=True).receive()
        for stream in streams:
            stream.cancel()
            assert await asyncio.to_thread(ended.acquire, timeout=TIMEOUT_S)
        assert (await last_response(scrub(client, node.address, all=True))).checked_replicas == 1
