"""The metrics of real nodes follow what their clients do."""

import asyncio

import grpc
import pytest

from quorumlog import AsyncClient, InvalidArgument, LeaseEnded, UnknownTopic
from quorumlog._shared.net.channels import open_channel
from quorumlog._shared.net.rpc_status import error_from_rpc
from quorumlog.errors import Corrupt
from quorumlog.protocol._pb import peer_pb2, table_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.broker.limits import MAX_POSITIONS
from quorumlog.server.groups import queue_state
from quorumlog.server.node.metrics import group_lag
from support.grpc_stubs import peer_pb2_grpc, quorumlog_pb2_grpc
from support.requests import produce
from support.scrapes import node_in, scrape, scrape_until, three_nodes
from support.steps import let_steps_take
from support.waiting import until

LOG, TABLES = "quorumlog.v1.Log/", "quorumlog.tables.v1.Tables/"


@pytest.fixture
async def node(tmp_path):
    async with node_in(tmp_path, metrics_max_names=3, retention_interval_ms=100) as node:
        yield node


@pytest.fixture
async def client(node):
    async with AsyncClient(node.address) as client:
        yield client


async def fill(client, topic, *counts, **settings):
    """Create a topic with a partition for each count, and append one batch for each record."""
    await client.create_topic(topic, partitions=len(counts), **settings)
    async with client.producer(topic) as producer:
        for partition, count in enumerate(counts):
            for _ in range(count):
                await producer.send(b"value", partition=partition)


async def create_group(client, name, topic, to):
    await client.create_topic(f"quorumlog-group.{name}", config={"table": True})
    await client.group(name).reset(topic, to)


async def test_requests_errors_streams_and_traffic_are_counted(node, client):
    await fill(client, "t", 3, 2)
    before = await scrape(node)
    async with client.consumer("t") as consumer:
        for _ in range(5):
            await anext(consumer)
        # At the end of their partitions, both readers move to one stream.
        await scrape_until(
            lambda found: (
                [found("open_streams", method=LOG + name) for name in ("Consume", "Tail")] == [0, 1]
            ),
            node,
        )
    with pytest.raises(UnknownTopic):
        await client.describe_topic("missing")
    async with open_channel(node.address) as channel:
        log = quorumlog_pb2_grpc.LogStub(channel)
        requests = [produce(b"a", b"b"), produce(b"c", topic="missing")]
        assert len([each async for each in log.ProduceStream(iter(requests))]) == 2
        with pytest.raises(grpc.aio.AioRpcError):
            await log.Consume(pb.ConsumeRequest(topic="missing")).read()
        waiting = pb.FetchRequest(topic="t", start=pb.Start(latest=True), max_wait_ms=30_000)
        with pytest.raises(grpc.aio.AioRpcError):
            await log.Fetch(waiting, timeout=0.3)
    found = await scrape_until(
        lambda found: (
            found("open_streams", method=LOG + "Consume") == 0
            and found("request_errors_total", method=LOG + "Fetch", reason="CANCELLED") == 1
        ),
        node,
    )
    count, method = "request_duration_seconds_count", LOG + "ProduceStream"
    assert found(count, method=method) - before(count, method=method) == 2
    assert {
        each.labels["method"]: each.value
        for each in found.matching("request_errors_total", reason="UNKNOWN_TOPIC")
    } == {"quorumlog.v1.Admin/DescribeTopic": 1, LOG + "ProduceStream": 1, LOG + "Consume": 1}
    assert found("request_errors_total", method=LOG + "Consume") == 1
    assert (before("topic_appended_records_total"), found("topic_appended_records_total")) == (5, 7)
    assert (found("topic_records", topic="t"), found("topic_fetched_records_total")) == (7, 5)
    for size in ("topic_appended_bytes_total", "topic_fetched_bytes_total"):
        assert found(size, topic="t") >= 5 * len(b"value")
    assert found.by("state", "replicas")["leader"] == found("cluster_partitions") == 2
    assert found.by("kind", "raft_leader_changes_total") == {"metadata": 1, "partition": 2}
    assert found("disk_flush_duration_seconds_count") > before("disk_flush_duration_seconds_count")
    assert 0 < found("disk_free_bytes") <= found("disk_size_bytes")
    assert 0 < found("process_open_fds") < found("process_max_fds")
    assert found("process_resident_memory_bytes") > 10e6


async def test_names_of_users_are_escaped(tmp_path):
    name, rack = 'a"} 1\nup{b="\\', 'é"\\n'
    async with node_in(tmp_path, name=name, rack=rack) as node:
        found = await scrape(node)
    assert found("node_info", name=name, rack=rack, node_id=node.node_id) == 1
    assert found("up") is None


async def test_topics_beyond_the_limit_share_series_whose_counters_never_decrease(node, client):
    for name in "abcde":
        await fill(client, name, 1)
    appended = "topic_appended_records_total"
    assert (await scrape(node)).by("topic", appended) == {"a": 1, "b": 1, "c": 1, "(other)": 2}
    await client.delete_topic("a")
    found = await scrape_until(lambda found: found(appended, topic="d") is not None, node)
    assert found.by("topic", appended) == {"b": 1, "c": 1, "d": 0, "(other)": 2}
    assert found.by("topic", "topic_records") == {"b": 1, "c": 1, "d": 1, "(other)": 1}


@pytest.mark.long
async def test_the_groups_with_the_greatest_lag_have_their_own_series(node, client, monkeypatch):
    await fill(client, "t", 5)
    for offset in range(6):
        await create_group(client, f"g{offset}", "t", offset)
    found = await scrape(node)
    assert found.by("group", "group_lag_records") == {"g0": 5, "g1": 4, "g2": 3, "(other)": 3}
    assert found("group_max_lag_records", group="(other)") == 2
    assert set(found.by("topic", "topic_records")) == {"t", "(internal)"}
    assert found("group_measurement_age_seconds") == 0

    # Each group has a position and counts itself, so a scrape measures two of them.
    monkeypatch.setattr(group_lag, "POSITIONS_PER_SCRAPE", 4)
    async with client.producer("t") as producer:
        await producer.send(b"value")
    scrapes = [await scrape(node) for _ in range(4)]
    assert [each("group_lag_records") for each in scrapes] == [17, 19, 21, 21]
    assert scrapes[0]("group_measurement_age_seconds") > 0

    await client.group("g0").delete()
    await scrape_until(lambda found: found("group_lag_records") == 15, node)
    await client.delete_topic("t")
    await fill(client, "t", 1)
    await scrape_until(lambda found: found("group_lag_records") is None, node)


@pytest.mark.long
async def test_a_queue_at_its_limit_has_a_blocked_partition(node, client, monkeypatch):
    monkeypatch.setattr(queue_state, "MAX_PENDING", 1)
    await fill(client, "t", 2)
    async with client.queue("t", "q") as queue:
        job = await anext(queue)
        await scrape_until(lambda found: found("queue_blocked_partitions", group="q") == 1, node)
        await job.accept()
        await anext(queue)
        await scrape_until(lambda found: found("queue_blocked_partitions", group="q") == 0, node)


@pytest.mark.long
async def test_groups_and_queues_agree_with_describe(node, client, monkeypatch):
    await fill(client, "t", 4, 1)
    await create_group(client, "g", "t", 1)
    await client.alter_topic("t", partitions=3)
    async with client.producer("t") as producer:
        await producer.send(b"value", partition=2)

    async def check(group):
        before = await client.group(group).describe()
        found = await scrape(node)
        after = await client.group(group).describe()
        assert found("group_lag_records", group=group) == sum(each.lag for each in after.partitions)
        lags_s = [max(each.lag_s for each in info.partitions) for info in (before, after)]
        seconds = found.matching("group_lag_seconds", group=group)
        assert lags_s[0] <= max(each.value for each in seconds) <= lags_s[1]
        return found

    found = await check("g")
    assert (found("group_lag_records"), found("group_max_lag_records")) == (4, 3)
    assert (found("group_members"), found("queue_dead_letters")) == (0, None)

    async with client.queue("t", "q", max_attempts=2) as queue:
        jobs = [await anext(queue) for _ in range(6)]
        await jobs[0].accept()
        await jobs[1].release(delay_s=600)
        await jobs[2].reject("bad")
        await scrape_until(lambda found: found("queue_dead_letters", group="q") == 1, node)
        found = await check("q")
        assert (found("queue_delivered_records"), found("queue_waiting_records")) == (3, 1)
        assert (found("group_lag_records", group="q"), found("group_members", group="q")) == (4, 1)
        for job in jobs[3:]:
            await job.accept()
    assert await client.group("q").redrive("t") == 1
    found = await check("q")
    assert found("queue_dead_letters") == 0
    assert found("group_lag_records", topic="t.q.dead-letters") == 1
    await client.group("q").drop_topic("t")
    assert (await scrape(node))("group_lag_records", group="q") is None


async def test_a_redriven_record_has_an_age_and_a_deleted_group_leaves_no_lag(node, client):
    async def fail(record):
        raise ValueError

    await client.create_topic("t")
    await client.append_at("t", 0, 0, [b"a", b"b"])
    async with client.consumer("t", group="g", follow=False) as consumer:
        await consumer.work(fail, dead_letter_topic="bad")
    group = client.group("g")
    await group.discard_dead_letters("t", 1)
    await group.redrive("t")
    found = await scrape_until(lambda found: found("group_lag_seconds", group="g"), node)
    assert (found("group_lag_records"), found("queue_dead_letters")) == (1, 0)
    await group.delete()
    assert await client.checkpoints("bad") == {"quorumlog-redriven/g/t": {0: 1}}
    assert (await scrape(node))("checkpoint_lag_seconds") is None


@pytest.mark.long
async def test_tables_leases_and_locks(node, client):
    table = client.table("settings")
    await table.put("a", b"1")
    await table.put("b", b"2")
    async with client.lock("lock"):

        async def wait():
            async with client.lock("lock"):
                pass

        waiting = asyncio.create_task(wait())
        found = await scrape_until(lambda found: found("table_lock_waiters") == 1, node)
        assert found.by("table", "table_leases") == {"settings": 0, "quorumlog-locks": 2}
        assert (found("table_lock_holders"), found("table_keys", table="settings")) == (1, 2)
        assert found("table_memory_bytes", table="settings") > 0
    await waiting
    # A lease that no client renews.
    granted = await table._port.write(table_pb2.Command(grant=table_pb2.Grant(ttl_ms=100)))
    found = await scrape_until(lambda found: found("table_expired_leases_total"), node)
    assert found.by("table", "table_expired_leases_total") == {"settings": 1, "quorumlog-locks": 0}
    with pytest.raises(LeaseEnded):
        await table._port.write(table_pb2.Command(renew=granted.lease))
    found = await scrape(node)
    assert found("request_errors_total", method=TABLES + "Write", reason="LEASE_ENDED") == 1
    assert found("request_duration_seconds_count", method=TABLES + "WriteStream") >= 4
    assert found("table_expired_leases_total") == 1


async def test_retention_compaction_and_corruption(node, client):
    small = {"segment_bytes": 1 << 16}
    lags = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1}
    await client.create_topic("kept", retention_records=1, **small)
    await client.create_topic("compacted", cleanup="compact", config=lags, **small)
    for topic in ("kept", "compacted"):
        async with client.producer(topic) as producer:
            for _ in range(4):
                await producer.send(bytes(40_000), key=b"key")
    counters = (
        *("retention_deleted_records_total", "retention_freed_bytes_total"),
        *("compaction_removed_records_total", "compaction_freed_bytes_total"),
    )
    found = await scrape_until(lambda found: all(map(found, counters)), node)
    assert found("retention_freed_bytes_total") >= 40_000 <= found("topic_size_bytes", topic="kept")
    assert (found("cleaning_failures_total"), found("corruptions_total")) == (0, 0)
    node._host.report_damage(1, Corrupt("file", 0, "a", "b"))
    assert (await scrape(node))("corruptions_total") == 1


@pytest.mark.long
async def test_sizes_and_ages_of_segments_that_are_only_on_disk(tmp_path):
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        await client.create_topic("t", segment_bytes=1 << 16)
        async with client.producer("t") as producer:
            sent = [await producer.send(bytes(20_000)) for _ in range(8)]
        size_bytes = (await scrape(node))("topic_size_bytes")
    async with node_in(tmp_path) as node:
        found = await scrape_until(lambda found: found("topic_records"), node)
        assert 160_000 < size_bytes <= found("topic_size_bytes") < size_bytes + 1000
        log = node._host.replicas[1].log
        assert [log.timestamp_of(each.offset) for each in sent] == [
            each.timestamp_ms for each in sent
        ]


@pytest.mark.slow
async def test_a_scrape_survives_changes_between_its_steps(node, client):
    let_steps_take(1)

    async def change():
        for _ in range(3):
            await fill(client, "t", 1, 1)
            await create_group(client, "g", "t", 0)
            await client.delete_topic("t")
            await client.group("g").delete()

    changing = asyncio.create_task(change())
    while not changing.done():
        await scrape(node)
    await changing


async def test_a_call_for_too_many_backlogs_is_refused(node):
    request = peer_pb2.BacklogsRequest(positions=[{"group": 9}] * (MAX_POSITIONS + 1))
    async with open_channel(node.address) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await peer_pb2_grpc.PeerStub(channel).Backlogs(request)
    assert isinstance(error_from_rpc(caught.value), InvalidArgument)


@pytest.mark.slow
@pytest.mark.cluster
async def test_a_cluster_reports_each_group_once_and_the_loss_of_a_node(tmp_path):
    async with (
        three_nodes(tmp_path) as nodes,
        AsyncClient(*(node.address for node in nodes)) as client,
    ):
        await until(lambda: all(len(node._broker.alive_nodes()) == 3 for node in nodes))
        # The leader of the group has a replica of only one of these partitions.
        await fill(client, "spread", 1, 1, 1, replicas=1)
        await fill(client, "t", 1, replicas=3)
        await create_group(client, "g", "spread", 0)
        found = await scrape_until(
            lambda found: (
                found("group_lag_records") == 3
                and found("replicas", state="follower") == 4
                and found("under_replicated_partitions") == 0
            ),
            *nodes,
        )
        assert len(found.matching("group_lag_records")) == found("metadata_is_leader") == 1
        assert (found("peer_connected"), found("gossip_members", state="alive")) == (6, 9)

        await nodes[2].close()
        async with client.producer("t") as producer:
            await producer.send(b"value")
        found = await scrape_until(
            lambda found: (
                found("follower_replicas_out_of_sync", peer="c") == 2
                and found("group_unmeasured_partitions") == 1
                and found("peer_connected", peer="c") == 0
            ),
            *nodes[:2],
        )
        assert (found("group_lag_records"), found("under_replicated_partitions")) == (2, 2)
        assert found("replicas", state="leader") == 4
