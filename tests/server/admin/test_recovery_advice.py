"""Programs follow the sentences of a real plan, and no count includes the skipped offsets.

``tests/server/broker/test_lost_history.py`` has the programs for the other sentences.
"""

import asyncio
import re
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from quorumlog import OffsetOutOfRange, TimedOut
from quorumlog.cli.checkpoint import _positions
from quorumlog.cli.cluster.recover_partitions import _plan_lines
from quorumlog.client.metrics import ClientMetrics, recorder_of
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.names import (
    DEAD_LETTERS,
    GROUP_TABLE,
    IDS_TABLE,
    KAFKA_TRANSACTIONS,
    QUEUE_TABLE,
    SHARED_GROUPS,
)
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.partition.record_counts import RecordCounts
from quorumlog.server.status.backlogs import backlogs_here
from quorumlog.server.status.held_back import held_back_in
from quorumlog.server.status.reports.replica_states import seen_by_leader
from server.broker.test_lost_history import (
    DOOMED,
    NEW,
    SAFE,
    consume,
    guarded,
    lift_guard,
    losing,
    place,
    run,
)
from support.kafka_groups import commit, committed, wire_to
from support.kafka_transactions import WireProducer
from support.lost_majority import FIRST
from support.moving_cluster import RECORDS, TOPIC

pytestmark = pytest.mark.long


async def plan_after_losing(cluster, *nodes: str) -> str:
    await cluster.lose(*nodes)
    steps = await cluster.recover(allow_missing=True)
    return "\n".join(_plan_lines(pb.RecoverPartitionsResponse(partitions=steps)))


@pytest.mark.parametrize("prefix", [GROUP_TABLE, QUEUE_TABLE])
def test_a_group_that_has_lost_its_offsets_skips_nothing(prefix):
    async def scenario(cluster, client):
        async def read():
            if prefix == GROUP_TABLE:
                return await consume(client, group="g", start="latest")
            values = []
            async with client.queue(TOPIC, "g", start="latest") as queue:
                with suppress(TimedOut):
                    while job := await queue.get(1):
                        values.append(job.value)
                        await job.accept()
            return values

        table = prefix + "g"
        await client.create_topic(table, config={"table": True}, assignments=[["n4"]])
        assert await read() == []
        await cluster.produce(*NEW)
        plan = await plan_after_losing(cluster, "n4")
        assert re.search("skips.*`quorumlog group reset g --topic", plan)
        with guarded(table):
            await read()
        await client.group("g").reset(TOPIC, RECORDS)
        assert await read() == NEW

    run(scenario)


def test_a_running_member_stops_instead_of_skipping():
    async def scenario(cluster, client):
        table = GROUP_TABLE + "g"
        await client.create_topic(table, config={"table": True}, assignments=[["n4"]])
        async with client.consumer(TOPIC, group="g", start="latest", auto_commit_s=5) as consumer:
            assert not await consumer.getmany(timeout_s=1)
            await plan_after_losing(cluster, "n4")
            with guarded(table):
                await consumer.getmany(timeout_s=60)

    run(scenario)


def test_a_lost_record_of_append_once_is_resent_as_the_plan_says():
    async def scenario(cluster, client):
        await client.create_topic(IDS_TABLE + "pay", config={"table": True}, assignments=[SAFE])
        await client.create_topic("pay", assignments=[["n4"]])
        await client.append_once("pay", {"1": b"a", "2": b"b"}, window_s=3600)
        await asyncio.sleep(2)
        plan = await plan_after_losing(cluster, "n4")
        assert re.search("with a plain producer.*under new ids", plan)
        await cluster.produce(b"a", topic="pay")
        await lift_guard(client, "pay")
        result = await client.append_once("pay", {"1": b"a", "2 again": b"b"}, window_s=3600)
        assert result.duplicates == ("1",)
        assert await cluster.values("pay") == [b"a", b"b"]

    run(scenario)


def test_append_once_writes_twice_after_the_loss_of_its_ids():
    async def scenario(cluster, client):
        table = IDS_TABLE + TOPIC
        await client.create_topic(table, config={"table": True}, assignments=[["n4"]])
        await client.append_once(TOPIC, {"1": b"a"}, window_s=3600)
        assert "writes them twice" in await plan_after_losing(cluster, "n4")
        with guarded(table):
            await client.append_once(TOPIC, {"1": b"a"}, window_s=3600)
        await lift_guard(client, table)
        await client.append_once(TOPIC, {"1": b"a"}, window_s=3600)
        assert await cluster.values() == [*FIRST, b"a", b"a"]

    run(scenario)


def test_a_lost_checkpoint_is_set_as_the_plan_says():
    async def scenario(cluster, client):
        await place(cluster, client, TOPIC, ["n4"])
        await consume(client, checkpoint="c", start="latest")
        assert re.search("skips.*checkpoint set", await plan_after_losing(cluster, "n4"))
        await cluster.produce(*NEW)
        await client.commit_checkpoint(TOPIC, "c", {0: 0})
        assert await consume(client, checkpoint="c", start="latest") == NEW

    run(scenario)


def test_a_copy_that_was_never_written_has_no_date():
    async def scenario(cluster, client):
        await client.create_topic("empty", assignments=[DOOMED])
        await asyncio.sleep(2)
        plan = await plan_after_losing(cluster, "n4", "n5")
        assert "empty/0 (n4, n5 down): continues from the copy on n1, which is empty;" in plan

    run(scenario)


def test_deleting_the_skipped_offsets_deletes_no_record():
    async def scenario(cluster, client):
        positions = {"behind": RECORDS - 1, "level": RECORDS, "ahead": RECORDS + 1}
        async with losing(cluster):
            await cluster.produce(b"lost")
        await cluster.produce(*NEW)
        for name, offset in positions.items():
            await client.create_topic(
                GROUP_TABLE + name, config={"table": True}, assignments=[SAFE]
            )
            await client.group(name).reset(TOPIC, offset)
            await client.commit_checkpoint(TOPIC, name, {0: offset})
        [loss] = await client.lost_offsets(TOPIC, 0)
        with capture_logs() as logs:
            await client.delete_before(TOPIC, 0, loss.stop)
        assert [it["records"] for it in logs if it["event"] == "records_deleted"] == [RECORDS]

        checkpoints = {each.name: each for each in await _positions(client, TOPIC)}
        for name, offset in positions.items():
            host = cluster.leader(cluster.group).host
            [backlog] = (await backlogs_here(host, [(cluster.group, offset)])).values()
            [group] = (await client.group(name).describe()).partitions
            deleted = [group.deleted, checkpoints[name].deleted, backlog.deleted_from(offset)]
            assert deleted == [name == "behind"] * 3
        for kind in "group", "checkpoint":
            assert await consume(client, **{kind: "level"}) == NEW
            assert await consume(client, **{kind: "ahead"}) == NEW
            with pytest.raises(OffsetOutOfRange):
                await consume(client, **{kind: "behind"})

    run(scenario)


def test_a_lag_that_is_estimated_omits_the_skipped_offsets():
    """A leader estimates what is in the bucket, and what it has no time to count."""

    async def scenario(cluster, client):
        await plan_after_losing(cluster, "n4", "n5")
        await cluster.produce(*NEW)
        [loss] = await client.lost_offsets(TOPIC, 0)
        replica = cluster.replica(cluster.leader(cluster.group), cluster.group)
        unread = await RecordCounts(replica, until_s=0).unread([1, loss.stop - 1])
        assert unread == {1: (RECORDS - 1 + len(NEW), 1), loss.stop - 1: (len(NEW), loss.stop)}

    run(scenario)


def test_the_lag_of_a_client_omits_the_skipped_offsets():
    async def scenario(cluster, client):
        async def lag():
            await asyncio.sleep(5)
            [family] = [it for it in metrics.collect() if it.name.endswith("lag_records")]
            return family.samples[0].value

        metrics = ClientMetrics()
        client._nodes.metrics = recorder_of(metrics)
        async with client.consumer(TOPIC, start=0) as running:
            await anext(running)
            await plan_after_losing(cluster, "n4", "n5")
            await cluster.produce(*NEW)
            assert await lag() == RECORDS - 1 + len(NEW)
        async with client.consumer(TOPIC, start=0, follow=False) as later:
            await anext(later)
            assert await lag() == RECORDS - 1 + len(NEW)
        await client.fetch(TOPIC, 0, 0)
        [consumed] = [it for it in metrics.collect() if "consumed_records" in it.name]
        assert consumed.samples[0].value <= 3 * (RECORDS + len(NEW))

    run(scenario)


def test_a_queue_redrives_the_dead_letters_around_the_skipped_offsets():
    async def scenario(cluster, client):
        async def reject_two():
            async with client.queue(TOPIC, "q") as queue:
                for _ in range(2):
                    await (await queue.get(10)).reject("bad")
                await asyncio.sleep(2)

        await client.create_topic(QUEUE_TABLE + "q", config={"table": True}, assignments=[SAFE])
        await reject_two()
        [dead] = [it.name for it in cluster.metadata.topics() if it.name.endswith(DEAD_LETTERS)]
        await place(cluster, client, dead, DOOMED)
        await plan_after_losing(cluster, "n4", "n5")
        await reject_two()
        group = client.group("q")
        assert (await group.describe()).dead_letters == {TOPIC: 4}
        assert await group.redrive(TOPIC, count=3) == 3
        assert (await group.describe()).dead_letters == {TOPIC: 1}
        assert await group.redrive(TOPIC) == 1

    run(scenario)


def test_a_redrive_clears_the_count_of_lost_dead_letters():
    async def scenario(cluster, client):
        async def fail(record):
            raise ValueError

        async def fail_on(value):
            await cluster.produce(value, topic="in")
            async with client.consumer("in", group="g", follow=False) as consumer:
                await consumer.work(fail, dead_letter_topic="dead", max_attempts=1)

        await client.create_topic(GROUP_TABLE + "g", config={"table": True}, assignments=[SAFE])
        await client.create_topic("in", assignments=[SAFE])
        await client.create_topic("dead", assignments=[["n4"]])
        await fail_on(b"lost")
        await plan_after_losing(cluster, "n4")
        await fail_on(b"new")
        group = client.group("g")
        assert (await group.describe()).dead_letters == {"in": 2}
        assert await group.redrive("in") == 1
        assert not (await group.describe()).dead_letters.get("in")

    run(scenario)


def test_a_kafka_group_gets_its_offsets_as_the_plan_says():
    async def scenario(cluster, client):
        def coordinator():
            table = cluster.metadata.partition(SHARED_GROUPS, 0)
            return wire_to(cluster, cluster.leader(table.group))

        await client.create_topic("orders", assignments=[SAFE])
        await client.create_topic(SHARED_GROUPS, config={"table": True}, assignments=[["n4"]])
        await asyncio.sleep(2)
        async with coordinator() as wire:
            assert await commit(wire, 0, 0, group="a b") == Code.NONE
        assert re.search("skips.*Kafka admin client", await plan_after_losing(cluster, "n4"))
        await asyncio.sleep(2)
        async with coordinator() as wire:
            assert (await committed(wire, 0, group="a b"))[0][0] == -1
            assert await commit(wire, 0, 0, group="a b") == Code.NONE
            assert (await committed(wire, 0, group="a b"))[0][0] == 0

    run(scenario)


def test_new_replicas_and_open_transactions_are_not_billions_of_records_behind():
    async def scenario(cluster, client):
        def note_lags():
            if cluster.leads("n1"):
                views = seen_by_leader("n1", cluster.open_replica("n1"))
                lags.update(view.lag_records for view in views)

        lags = set()
        producer = WireProducer(cluster, 2)
        assert await producer.init() == Code.NONE
        await place(cluster, client, KAFKA_TRANSACTIONS, SAFE)
        assert await producer.send(TOPIC, 0, b"open") == Code.NONE
        await asyncio.sleep(0.5)
        cluster.after_turn = note_lags
        await plan_after_losing(cluster, "n4", "n5")
        await cluster.produce(b"new")
        assert held_back_in(cluster.open_replica("n1")).waiting_records == 2
        await cluster.until_regrown()
        assert RECORDS < max(lags) <= RECORDS + 2

    run(scenario)
