"""Backups while a partition has no majority, and the restores from them."""

import asyncio
import gzip
import json

import pytest

from backups.cluster.test_golden import save
from backups.test_kafka_transactions import (  # noqa: F401
    Load,
    found_on,
    happen,
    restored_at,
    restored_node_is_n1,
    values_in,
)
from quorumlog.backups.cluster.calls import ClusterCalls
from quorumlog.backups.cluster.restoring.point import Point
from quorumlog.backups.cluster.restoring.topic import restore_topic
from quorumlog.cli.main import run
from quorumlog.errors import Corrupt, NotLeader, Unavailable
from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS
from quorumlog.server.broker.backups.reading import LogReading
from support.cluster_backups import TIMEOUT_S, at_a_site, restore_node, stored_values

pytestmark = pytest.mark.long


async def with_topics(site, *replicas, partitions=1):
    """``orders`` is on all nodes, and ``clicks`` on ``replicas``."""
    await site.client.create_topic("orders")
    await site.client.create_topic("clicks", partitions, assignments=[replicas] * partitions)
    await site.send("orders", b"order")
    await site.send("clicks", b"one")


async def lose_n3(site):
    await asyncio.sleep(1)
    site.cluster.crash(site.cluster.nodes["n3"])
    await asyncio.sleep(2)


@at_a_site
async def test_the_error_names_all_partitions_and_does_not_wait_for_each(site):
    await with_topics(site, "n1", "n3", partitions=16)
    await lose_n3(site)
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    with pytest.raises(Unavailable, match="add --allow-missing") as refusal:
        await site.back_up()
    assert all(f"clicks/{number}" in str(refusal.value) for number in range(16))
    assert "orders" not in str(refusal.value)
    assert await site.archive.ids() == []
    assert len((await site.back_up(allow_missing=True)).lacking) == 16
    assert loop.time() - began_s < 8 * TIMEOUT_S


@pytest.mark.parametrize("restarts", [False, True])
@at_a_site
async def test_the_backup_has_the_committed_records_of_the_survivor(site, restarts):
    await with_topics(site, "n1", "n3")
    await site.send("clicks", b"two")
    await asyncio.sleep(1)
    site.cluster.crash(site.cluster.nodes["n3"])
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(site.send("clicks", b"never committed"), 2)
    assert site.logs("clicks")[0].end_offset == 3
    if restarts:
        site.cluster.crash(site.cluster.nodes["n1"])
        site.cluster.restart(site.cluster.nodes["n1"])
        await asyncio.sleep(3)
    (line,) = (await site.back_up(allow_missing=True)).lacking
    # After a power failure, a replica may know less of what is committed.
    kept = await stored_values(site.archive, "clicks")
    assert kept in ([[b"one"], [b"one", b"two"]] if restarts else [[b"one", b"two"]])
    assert line.startswith(f"clicks/0: may lack the records from offset {len(kept)} on")
    assert await stored_values(site.archive, "orders") == [b"order"]
    restored, _ = await restore_node(site.archive)
    assert (restored.is_consistent, restored.notes) == (False, (line,))


@pytest.mark.parametrize("survivor", ["none", "refusing"])
@at_a_site
async def test_the_last_good_copy_stays_and_the_alarm_is_not_silenced(site, survivor, monkeypatch):
    async def refuse(*arguments, **options):
        raise NotLeader()

    if survivor != "none":
        monkeypatch.setattr(ClusterCalls, "read_replica", refuse)
    await with_topics(site, *(["n3"] if survivor == "none" else ["n1", "n3"]))
    good = (await site.back_up()).manifest
    await site.send("clicks", b"two")
    await lose_n3(site)
    for _ in range(2):
        assert not (await site.back_up(allow_missing=True, keep_s=0)).dropped
        assert await stored_values(site.archive, "clicks") == [b"one"]
    full = await site.back_up(allow_missing=True, keep_s=0, is_full=True)
    assert full.lacking[0].startswith("clicks/0: lacks all its records")
    assert site.cluster.metadata.last_backup.time_ms == good.point_ms

    site.cluster.restart(site.cluster.nodes["n3"])
    await asyncio.sleep(3)
    complete = await site.back_up(keep_s=0)
    assert (complete.lacking, complete.dropped) == ([], [])
    assert await stored_values(site.archive, "clicks") == [b"one", b"two"]
    assert site.cluster.metadata.last_backup.time_ms == complete.manifest.point_ms
    assert len((await site.back_up(keep_s=0)).dropped) == 4


@at_a_site
async def test_a_restore_to_a_time_names_the_gap_only_if_it_has_one(site):
    await with_topics(site, "n1", "n3")
    await site.back_up()
    early_ms = await site.moment()
    await site.send("clicks", b"two")
    await lose_n3(site)
    late_ms = await site.moment()
    (line,) = (await site.back_up(allow_missing=True)).lacking
    afterwards_ms = await site.moment()
    site.cluster.restart(site.cluster.nodes["n3"])
    await asyncio.sleep(3)
    await site.back_up()
    for number, (topic, time_ms, values, gaps) in enumerate(
        [
            ("orders", late_ms, [b"order"], []),
            ("clicks", early_ms, [b"one"], []),
            ("clicks", late_ms, [b"one", b"two"], [line]),
            ("clicks", afterwards_ms, [b"one", b"two"], []),
        ]
    ):
        await site.restore_topic(topic, f"copy-{number}", time_ms)
        assert (await site.values(f"copy-{number}"), site.announced) == (values, gaps)


@at_a_site
async def test_deleting_the_lost_topic_makes_backups_complete_again(site):
    await with_topics(site, "n3")
    await lose_n3(site)
    await site.back_up(allow_missing=True)
    assert not (await restore_node(site.archive))[0].is_consistent
    await site.client.delete_topic("clicks", force=True)
    assert not (await site.back_up()).lacking


@at_a_site
async def test_a_damaged_only_replica_is_missing_too_but_a_failing_location_is_not(
    site, monkeypatch
):
    await with_topics(site, "n3")
    read = LogReading.read

    async def read_unless_clicks(self, group, *arguments, **options):
        if group == 2:
            raise Corrupt("segment", 0, "a batch", "zeros")
        return await read(self, group, *arguments, **options)

    monkeypatch.setattr(LogReading, "read", read_unless_clicks)
    with pytest.raises(Unavailable, match=r"is damaged.*add --allow-missing"):
        await site.back_up()
    assert (await site.back_up(allow_missing=True)).manifest.unavailable == [2]

    def refuse(verb, name):
        if verb == "put" and name.startswith("logs/"):
            raise Unavailable("the bucket is away")

    site.bucket.before = refuse
    with pytest.raises(Unavailable, match="the bucket is away"):
        await site.back_up(allow_missing=True, is_full=True)


@pytest.mark.parametrize("replicas", [["n3"], ["n1", "n3"]])
@pytest.mark.parametrize("topic", [KAFKA_TRANSACTIONS, GROUP_TABLE + "g", "orders"])
def test_a_gap_in_one_log_does_not_shorten_the_logs_that_depend_on_it(topic, replicas):
    async def scenario(site):
        load = await Load(site).prepare()
        await site.client.alter_topic(topic, replicas=len(replicas), force=True)
        await asyncio.sleep(3)
        for partition in range(site.cluster.metadata.partition_count(topic)):
            await site.client.assign_replicas(topic, partition, replicas)
        await asyncio.sleep(3)
        await load.run(0, [0, 1])
        await asyncio.sleep(1)
        await site.send("out", b"plain")
        values = await values_in(site.client, "out")
        await lose_n3(site)
        lacking = (await site.back_up(allow_missing=True)).lacking
        assert lacking
        assert all(line.startswith(f"{topic}/") for line in lacking)
        restored, disk = await restored_at(site)
        assert set(lacking) <= set(restored.notes)
        assert not restored.is_consistent
        point = await Point.find(site.archive, None)
        await restore_topic(site.client, site.calls(), point, "out", "copy", replicas=2)
        assert await values_in(site.client, "copy") == values
        return load, disk, values

    load, disk, values = happen(scenario)
    assert found_on(disk, load.producers[0]).values == values


@at_a_site
async def write_backup_with_a_gap(site, folder):
    await with_topics(site, "n1", "n3")
    await lose_n3(site)
    await site.back_up(allow_missing=True)
    save(site, folder)


def test_no_command_and_no_earlier_release_takes_the_backup_for_complete(tmp_path, capsys):
    location = tmp_path / "backups"
    write_backup_with_a_gap(folder=location)
    (manifest,) = (location / "backups").iterdir()
    assert json.loads(gzip.decompress(manifest.read_bytes()))["format"] == 3
    assert run(["cluster", "backups", str(location), "--verify"]) == 1
    listed = capsys.readouterr().out
    assert "lacks records" in listed
    assert "clicks/0: may lack the records from offset 1 on" in listed
    restore = ["cluster", "restore", str(location), "--json"]
    assert run([*restore, str(tmp_path / "first")]) == 1
    assert json.loads(capsys.readouterr().out)["complete"] is False
    assert run([*restore, str(tmp_path / "second"), "--allow-missing"]) == 0


@pytest.mark.parametrize("is_metadata", [False, True])
@at_a_site
async def test_a_read_leaves_a_silent_leader(site, is_metadata):
    await with_topics(site, "n1", "n2", "n3")
    calls, loop = ClusterCalls(site.client, 30), asyncio.get_running_loop()
    await calls.describe()
    group = 0 if is_metadata else calls.metadata.partition("clicks", 0).group
    await calls.read(group, 0, False)
    leader, began_s = site.cluster.leader(group), loop.time()
    leader.pause()
    await calls.read(group, 0, False)
    assert loop.time() - began_s < 3
    leader.resume()
