"""The Python client and generated stubs behind proxies, without a way to the nodes."""

import asyncio
import os
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from uuid import uuid4

import grpc
import pytest

from quorumlog import AsyncClient, Tls
from quorumlog._base.runtime.tasks import together
from quorumlog._shared.net.channels import CLIENT_OPTIONS, open_channel
from quorumlog._shared.net.tls.certificates import Certificates
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.testing import Cluster
from support.certificates import Issuer, settings_of
from support.group_members import records_of, send
from support.grpc_stubs import stubs_of
from support.permissions import token_settings
from support.proxies import (
    NEWEST_PROXIES,
    PROXIES,
    default_limits,
    retried,
    running_proxy,
    unreachable,
)
from support.waiting import until

pytestmark = pytest.mark.slow

PARTITIONS = 3
IDLE_S = 2.5
"""Longer than the timeouts of ``default_limits``."""


@pytest.fixture(scope="module", params=["clear", "tls"])
def site(request, tmp_path_factory):
    """A cluster, and the files of its proxies."""
    settings, files = {"stream_port": 0}, None
    if request.param == "tls":
        directory = tmp_path_factory.mktemp("tls")
        issuer = Issuer(directory / "ca")
        settings, files = (
            settings_of(issuer.node) | token_settings(directory),
            issuer.issue("proxy", "127.0.0.1"),
        )
    with Cluster(http="auto", **settings) as cluster, unreachable(cluster.servers):
        yield cluster, files


@asynccontextmanager
async def behind(site, kind, edit=str, *, checks_readiness=False):
    """Yield a Python program and one with stubs. Each has its own topic."""
    cluster, files = site
    tls = files and Tls(ca=files.ca)
    checked = [node.http_address for node in cluster.nodes if checks_readiness]
    with running_proxy(kind, cluster.servers, files, edit, http_addresses=checked) as address:
        async with (
            AsyncClient(address, tls=tls, connect_timeout_s=60) as client,
            open_channel(address, CLIENT_OPTIONS, tls and Certificates(tls)) as channel,
            together() as tasks,
        ):
            programs = PythonProgram(client), StubProgram(client, channel)
            for program in programs:
                await client.create_topic(program.topic, partitions=PARTITIONS)
            readers = [tasks.create_task(each) for it in programs for each in it.readers()]
            yield programs
            for program in programs:
                await program.check()
            for reader in readers:
                reader.cancel()


class Program:
    """Writes to a topic, and follows it."""

    def __init__(self, client):
        self.client = client
        self.topic = f"t{os.urandom(4).hex()}"
        self.written, self.followed, self.handled = [], [], set()

    async def write(self, records=1, size_bytes=16):
        for partition in range(PARTITIONS):
            values = [os.urandom(size_bytes) for _ in range(records)]
            await self.append(partition, values)
            self.written += values

    def readers(self):
        return self.follow(), self.work_in_group()

    async def check(self):
        await until(lambda: min(len(self.followed), len(self.handled)) >= len(self.written), 60)
        stored = [record.value for record in await records_of(self.client, self.topic)]
        for found in (stored, self.followed, self.handled):
            assert sorted(map(hash, found)) == sorted(map(hash, self.written))


class PythonProgram(Program):
    async def append(self, partition, values):
        await send(self.client, self.topic, values, partition)

    async def follow(self):
        async with self.client.consumer(self.topic) as consumer:
            async for record in consumer:
                self.followed.append(record.value)

    async def work_in_group(self):
        async with self.client.consumer(self.topic, group=self.topic, auto_commit_s=5) as member:
            async for record in member:
                self.handled.add(record.value)


class StubProgram(Program):
    """It also appends an event for each write, and commits its cursor."""

    def __init__(self, client, channel):
        super().__init__(client)
        stubs = stubs_of(pb.DESCRIPTOR)
        self._records = stubs["RecordsStub"](channel)
        self._groups = stubs["GroupServiceStub"](channel)
        self._events = stubs["EventServiceStub"](channel)
        self._stream = {"topic": f"{self.topic}-events", "stream": "writes"}
        self._event_ids, self._subscribed_ids = [], []
        self._has_store = asyncio.Event()
        self._cursor = {}
        self._producer_id = 0
        self._numbers = count(1)

    async def append(self, partition, values):
        if not self._producer_id:
            new = await retried(lambda: self._records.NewProducer(pb.NewProducerRequest()))
            self._producer_id = new.producer_id
        request = pb.AppendRequest(
            topic=self.topic,
            partition=partition,
            records=[{"value": value} for value in values],
            producer_id=self._producer_id,
            request_number=next(self._numbers),
        )
        await retried(lambda: self._records.Append(request, timeout=20))

    async def write(self, *size):
        await super().write(*size)
        event = pb.Event(id=str(uuid4()), type="Written", data=b"{}")
        version = len(self._event_ids) - 1
        append = pb.AppendEventsRequest(**self._stream, events=[event], expected_version=version)
        await retried(lambda: self._events.AppendEvents(append, timeout=20))
        self._event_ids.append(event.id)
        self._has_store.set()

    def readers(self):
        return *super().readers(), self._subscribe()

    async def follow(self):
        async def read():
            request = pb.ReadRequest(topic=self.topic, follow=True, next_offsets=self._cursor)
            async for response in self._records.Read(request):
                self.followed += (record.value for record in response.records)
                self._cursor.update(response.next_offsets)

        await retried(read)

    async def work_in_group(self):
        async def join():
            call = self._groups.JoinGroup()
            await tell(call, join={"topic": self.topic, "group": self.topic})
            delivered, arrived = 0, asyncio.Event()

            async def acknowledge():
                """These are also the heartbeats, without which Traefik hides the call's end."""
                while not call.done():
                    with suppress(TimeoutError):
                        async with asyncio.timeout(IDLE_S):
                            await arrived.wait()
                    arrived.clear()
                    await tell(call, ack_through=delivered)

            acknowledging = asyncio.create_task(acknowledge())
            try:
                async for response in call:
                    self.handled.update(record.value for record in response.records)
                    delivered += len(response.records)
                    arrived.set()
            finally:
                acknowledging.cancel()

        async def tell(call, **fields):
            with suppress(asyncio.InvalidStateError, grpc.RpcError):  # a read gets the status
                await call.write(pb.JoinGroupRequest(**fields))

        await retried(join)

    async def join_without_heartbeats(self, times):
        """Let the node end the call ``times`` times."""
        join = {"topic": self.topic, "group": f"silent-{self.topic}", "timeout_ms": 1000}
        calls = []

        async def stay_silent():
            if len(calls) < times:
                calls.append(call := self._groups.JoinGroup())
                await call.write(pb.JoinGroupRequest(join=join))
                async for _ in call:
                    pass

        await retried(stay_silent)
        assert len(calls) == times

    async def _subscribe(self):
        request = pb.ReadEventsRequest(**self._stream, follow=True)

        async def read():
            async for response in self._events.ReadEvents(request):
                self._subscribed_ids += (event.id for event in response.events)
                request.position = response.next_position

        await self._has_store.wait()
        await retried(read)

    async def check(self):
        await super().check()
        await until(lambda: len(self._subscribed_ids) >= len(self._event_ids))
        page = await retried(lambda: self._events.ReadStream(pb.ReadStreamRequest(**self._stream)))
        assert [event.id for event in page.events] == self._subscribed_ids == self._event_ids
        name = {"topic": self.topic, "name": "replay"}
        commit = pb.CommitCheckpointRequest(**name, next_offsets=self._cursor)
        await retried(lambda: self._records.CommitCheckpoint(commit))
        stored = await retried(lambda: self._records.GetCheckpoint(pb.GetCheckpointRequest(**name)))
        assert sum(stored.next_offsets.values()) == len(self.written)


def all_but(kind):
    return [each for each in PROXIES if each != kind]


@pytest.mark.parametrize("kind", PROXIES)
async def test_small_and_large_loads_pass(site, kind):
    async with behind(site, kind, checks_readiness=True) as programs:
        for program in programs:
            await program.write(500)
            await program.write(2, 900_000)


@pytest.mark.parametrize("kind", NEWEST_PROXIES)
async def test_small_and_large_loads_pass_the_newest_versions(site, kind):
    async with behind(site, kind, checks_readiness=True) as programs:
        for program in programs:
            await program.write(500)
            await program.write(2, 900_000)


@pytest.mark.parametrize("kind", all_but("Traefik, TCP"))  # which has no such limits
async def test_streams_that_the_default_limits_end_are_resumed(site, kind):
    async with behind(site, kind, default_limits) as programs:
        for program in programs:
            for _ in range(3):  # nginx ends a stream after 1 MiB of requests
                await program.write(1, 400_000)
        await asyncio.sleep(IDLE_S)
        for program in programs:
            await program.write(100)


async def test_the_retry_rule_holds_when_a_reset_replaces_the_status_of_a_node(site):
    """HAProxy resets a call that only the node has ended. Its status is then mostly CANCELLED."""
    async with behind(site, "HAProxy, HTTP/2") as (_, with_stubs):
        await with_stubs.join_without_heartbeats(4)


@pytest.mark.timeout(300)
async def test_nothing_is_lost_or_stored_twice_while_each_node_is_killed(site):
    cluster, _ = site
    is_over = False

    async def keep_writing(program):
        while not is_over:
            await program.write()
            await asyncio.sleep(0.3)

    async def progress():
        goals = {program: len(program.written) + PARTITIONS for program in programs}
        await until(lambda: all(len(each.followed) > goal for each, goal in goals.items()), 60)

    async with AsyncExitStack() as stack, together() as tasks:
        programs = []
        for kind in all_but("Traefik, HTTP/2"):  # there, a kill can cost the clients a timeout
            programs += await stack.enter_async_context(behind(site, kind))
        for program in programs:
            tasks.create_task(keep_writing(program))
        for node in cluster.nodes:
            await progress()
            node.kill()
            await progress()
            await asyncio.to_thread(node.restart)
        is_over = True
