"""Programs that keep running while their cluster is replaced by a restored one."""

import asyncio
import json
import os
import sqlite3
import sys
from contextlib import AsyncExitStack, closing

import pytest
import sqlalchemy

import quorumlog
from examples.local_cluster import free_address
from quorumlog import ClusterRestored, RecordData, TopicRecreated, UnknownTopic
from quorumlog.backups import back_up_node, restore_node
from quorumlog.cli.main import run
from quorumlog.errors import ForeignReadModel
from quorumlog.eventstore import NewEvent
from quorumlog.outbox import AsyncRelay, Outbox
from quorumlog.projections import AsyncProjectionRunner, Projection
from quorumlog.server.node.node import Node
from support.http_calls import Api
from support.local_nodes import config_in, read_all
from upgrade.release import RELEASE_0_2, source_of

RESTORED = "the data was restored from a backup of 20"


class Site:
    """One address, first with a node and then with its restored copy, and one client."""

    def __init__(self, directory):
        self._directory = directory
        self.address = free_address()

    async def start(self, name):
        self.node = Node(config_in(self._directory / name, listen=self.address, http="127.0.0.1:0"))
        await self.node.__aenter__()

    def back_up(self):
        back_up_node(self._directory / "old", self._directory / "backup")

    async def restore(self):
        await self.node.close()
        restore_node([self._directory / "backup"], self._directory / "new")
        await self.start("new")


@pytest.fixture
async def site(tmp_path):
    site = Site(tmp_path)
    await site.start("old")
    try:
        async with quorumlog.AsyncClient(site.address) as site.client:
            await site.client.create_topic("events", partitions=1)
            yield site
    finally:
        await site.node.close()


async def drain(records):
    async for _ in records:
        pass


@pytest.mark.slow
async def test_each_kind_of_client_is_told_of_the_restore(site, caplog):
    client = site.client
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        producer = await enter(client.producer("events"))
        fenced = await enter(client.producer("events", fencing_token=1))
        table, store = client.table("t"), client.event_store("store")
        await fenced.send(b"kept")
        await table.put("k", b"")
        await store.append("s", NewEvent(1, "e"))
        lock = client.lock("l", ttl_s=1000)
        await lock.acquire()
        readers = [
            await enter(client.consumer("events")),
            await enter(client.consumer("events", group="g", auto_commit_s=5)),
            await enter(client.queue("events", "q")),
            await enter(table.watch()),
            await enter(store.subscribe()),
        ]
        site.back_up()
        await producer.send(b"lost")
        await client.create_topic("later")
        later = await enter(client.consumer("later"))
        await site.restore()

        for call in [
            *map(drain, readers),
            fenced.send(b""),
            table.put("k", b""),
            store.append("s", NewEvent(1, "e")),
            lock.holders(),
            client.append_at("events", 0, 1, [RecordData(b"")]),
        ]:
            with pytest.raises(ClusterRestored, match=RESTORED):
                await call
        with pytest.raises(UnknownTopic, match="in the backup that was restored"):
            await drain(later)
        assert (await producer.send(b"new")).offset == 1
        assert caplog.text.count("cluster_restored") == 1


@pytest.mark.long
async def test_http_and_the_command_line_tell_of_the_restore(site, capsys):
    async def output_of(*arguments):
        await asyncio.to_thread(run, [*arguments, "--server", site.address])
        return "".join(capsys.readouterr())

    client = site.client
    before, topic_id = await client.cluster_status(), (await client.describe_topic("events")).id
    cursor = (await Api(site.node.http_address)("GET /topics/events/records"))["cursor"]
    assert before.restored is None
    site.back_up()
    await site.restore()

    api = Api(site.node.http_address)
    refused = await api.send(f"GET /topics/events/records?cursor={cursor}")
    assert (refused.status, refused.body["error"]) == (409, "TOPIC_RECREATED")
    assert RESTORED in refused.body["message"]
    assert RESTORED in await output_of("consume", "events", "--topic-id", topic_id)
    assert f"from backups of cluster {before.cluster_id}" in await output_of("cluster", "status")
    restored = json.loads(await output_of("cluster", "status", "--json"))["restored"]
    assert restored == (await api("GET /cluster"))["restored"]
    assert restored["restore_ms"] >= restored["backup_ms"]
    assert refused.body["details"]["backup_ms"] == str(restored["backup_ms"])

    # A topic that is created again in a restored cluster is reported as such.
    topic_id = (await client.describe_topic("events")).id
    await client.delete_topic("events")
    await client.create_topic("events")
    assert "created again" in await output_of("consume", "events", "--topic-id", topic_id)


def test_the_id_of_another_cluster_is_not_reported_as_a_deletion():
    assert "in another cluster" in str(TopicRecreated("t", "00000001-1", "00000002-1"))


@pytest.mark.slow
async def test_a_read_model_with_lost_events_is_built_again_by_a_new_version(site, tmp_path):
    async def catch_up(version, database):
        projection = Projection("seen", version=version)
        table = projection.table("seen", "data TEXT")
        projection.on("e")(lambda e, db: db.execute(f"INSERT INTO {table} VALUES (?)", [e.data]))
        await AsyncProjectionRunner(
            projection, site.client.event_store("store"), tmp_path / database
        ).catch_up()
        with closing(sqlite3.connect(tmp_path / database)) as db:
            return [data for (data,) in db.execute("SELECT data FROM seen")]

    async def append(*values):
        for value in values:
            await site.client.event_store("store").append("s", NewEvent(value, "e"))

    await append("kept")
    await catch_up(1, "behind")
    site.back_up()
    await append("lost", "lost")
    await catch_up(1, "ahead")
    await site.restore()
    for values in (["a"], ["b", "c"]):  # first the store is shorter than the read model
        await append(*values)
        with pytest.raises(ForeignReadModel, match=r"restored from a backup.*increase the version"):
            await catch_up(1, "ahead")
    assert await catch_up(2, "ahead") == await catch_up(1, "behind") == ["kept", "a", "b", "c"]


@pytest.mark.slow
async def test_a_relay_continues_in_the_restored_cluster(site, tmp_path):
    metadata, engine = sqlalchemy.MetaData(), sqlalchemy.create_engine(f"sqlite:///{tmp_path}/db")
    outbox = Outbox(metadata)
    metadata.create_all(engine)

    async def relay(value):
        with engine.begin() as connection:
            outbox.add(connection, "events", value)
        async with site.client.consumer("events") as consumer:
            while (await anext(consumer)).value != value:
                pass

    async with AsyncRelay(outbox, engine, site.client, ttl_s=2):
        await relay(b"kept")
        site.back_up()
        await relay(b"lost")
        await site.restore()
        await site.client.describe_topic("events")
        await relay(b"new")
    engine.dispose()
    values = [*(await read_all(site.client, "events")).values()]
    # The row of the second record is relayed again if the old cluster ended before its deletion.
    assert values in ([b"kept", b"new"], [b"kept", b"lost", b"new"])


OLD_PROGRAM = """
import sys, grpc, quorumlog
from quorumlog.api._pb import quorumlog_pb2 as pb, quorumlog_pb2_grpc
from quorumlog.rpc_status import error_from_rpc

assert quorumlog.__version__.startswith("0.2")
with quorumlog.Client(sys.argv[1]) as client:
    table = client.table("t")
    print(table.put("k", b""), flush=True)
    input()
    try:
        table.put("k", b"")
    except quorumlog.TopicRecreated as error:
        # After a lost connection, this release compares the ids itself, and has its own text.
        old_id = quorumlog.broker.topic_id.parse_topic_id(error.topic_id)
log = quorumlog_pb2_grpc.LogStub(grpc.insecure_channel(sys.argv[1]))
try:
    log.Fetch(pb.FetchRequest(topic="t", topic_id=old_id))
except grpc.RpcError as status:
    print(repr(error_from_rpc(status)))
"""


@pytest.mark.slow
async def test_a_client_of_release_0_2_raises_its_own_class_with_the_message_of_the_node(site):
    program = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", OLD_PROGRAM, site.address),
        env=os.environ | {"PYTHONPATH": str(source_of(RELEASE_0_2))},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        await program.stdout.readline()
        site.back_up()
        await site.restore()
    finally:
        output, _ = await program.communicate(b"\n")
    assert output.decode().startswith(f'TopicRecreated("{RESTORED}')
