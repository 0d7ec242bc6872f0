"""A node that cannot read the cluster's objects changes nothing in its bucket, leads no such
partition, and gets none."""

import asyncio
from dataclasses import replace

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.errors import UnsafeChange
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.server.control.leaders.leader_balance import BalanceConfig
from quorumlog.server.partition.bucket.storage import PATIENCE_S
from quorumlog.server.tiering import object_check
from quorumlog.types import METADATA_GROUP
from support.changing_buckets import KEYS, TIERED, ChangingBuckets, CountingBucket
from support.virtual_time import simulated

WRONG = {
    "no_bucket": lambda: {"bucket": None},
    "other_bucket": lambda: {"bucket": CountingBucket()},
    "missing_key": lambda: {"keys": KeyRing.generate("second")},
}


def count_failures(cluster):
    return sum(each.controller.bucket_reader.storage.failures for each in cluster.nodes.values())


@pytest.mark.long
@pytest.mark.parametrize("cleanup", ["delete", "scavenge"])
@simulated
async def test_a_rolling_restart_during_uploads_is_no_failure_of_the_bucket(cleanup):
    async with ChangingBuckets() as cluster:
        await cluster.tiered(records=8, cleanup=cleanup, key_index=cleanup == "scavenge")
        for node in "abc":
            await cluster.lead("t", "b" if node == "a" else "a")
            # Gossip has the token of a new process before it has announced itself in the bucket.
            cluster.tags[node]["bucket"] = "starting"
            await cluster.write(records=8)
            await cluster.restart(node)
            await asyncio.sleep(1)
            before = len(cluster.bucket.with_records())
            await cluster.write(records=8)
            await asyncio.sleep(3)
            assert len(cluster.bucket.with_records()) > before
            assert count_failures(cluster) == 0


@pytest.mark.long
@simulated
async def test_uploads_that_wait_for_long_are_a_failure():
    async with ChangingBuckets() as cluster:
        await cluster.tiered(records=8)
        await cluster.lead("t", "a")
        cluster.tags["c"]["bucket"] = "never announced"
        await cluster.write(records=8)
        await asyncio.sleep(PATIENCE_S)
        assert count_failures(cluster)


# -- the verdict -------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("fault", WRONG)
@simulated
async def test_a_single_node_with_wrong_settings_changes_nothing_until_they_are_corrected(fault):
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        await cluster.tiered("deleted", on="a")
        await cluster.restart_with("a", **(settings := WRONG[fault]()))
        before = dict(cluster.bucket.objects)
        await cluster.delete("deleted")
        await cluster.tiered("new", on="a")
        await cluster.write()
        assert cluster.faults() == {"a": fault}
        assert cluster.bucket.objects == before
        if fault == "other_bucket":
            assert settings["bucket"].objects == {}
        await cluster.restart_with("a")
        assert cluster.faults() == {}
        assert await cluster.count_readable() == 200
        assert {name.split("/")[1] for name in cluster.bucket.with_records()} == {"1", "3"}


@pytest.mark.parametrize("state", ["deleted", "uploads no more"])
@simulated
async def test_the_objects_of_a_topic_that_does_not_upload_tell_the_bucket(state):
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        if state == "deleted":
            await cluster.propose(delete_topic={"name": "t", "kept_until_ms": 10**15})
        else:
            await cluster.propose(alter_topic={"name": "t", "config": {"local_retention_ms": -1}})
        for fault, settings in WRONG.items():
            await cluster.restart_with("a", **settings())
            assert cluster.faults() == {"a": fault}


@pytest.mark.slow
@simulated
async def test_a_complete_copy_is_accepted_and_an_outdated_one_is_not():
    async with ChangingBuckets() as cluster:
        await cluster.tiered()
        copy = CountingBucket(cluster.bucket.objects)
        await cluster.write()
        await cluster.restart_with("abc", bucket=copy)
        assert cluster.faults() == dict.fromkeys("abc", "other_bucket")
        await cluster.nodes[cluster.leader_of()].broker.delete_before("t", 0, 60)
        await asyncio.sleep(5)
        assert copy.requests["delete"] == 0
        copy.objects.update(cluster.bucket.objects)
        await asyncio.sleep(10)
        assert (cluster.faults(), cluster.count_lost()) == ({}, 0)
        await cluster.write()
        assert copy.with_records()[-1] > cluster.bucket.with_records()[-1]
        assert copy.with_records()[0] > cluster.bucket.with_records()[0]


@pytest.mark.slow
@simulated
async def test_one_node_cannot_move_to_a_copy_alone():
    async with ChangingBuckets() as cluster:
        await cluster.tiered()
        await cluster.restart_with("c", bucket=CountingBucket(cluster.bucket.objects))
        assert cluster.faults() == {"c": "other_bucket"}
        await cluster.restart("abc")
        await asyncio.sleep(8)
        assert cluster.faults() == {"c": "other_bucket"}


@pytest.mark.parametrize(("names", "wrong"), [("abc", "b"), ("ab", "ab")])
@simulated
async def test_before_the_first_upload_most_nodes_decide(names, wrong):
    async with ChangingBuckets(names, b={"bucket": (other := CountingBucket())}) as cluster:
        await cluster.tiered(on="b")
        assert cluster.faults() == dict.fromkeys(wrong, "other_bucket")
        assert other.with_records() == []


@pytest.mark.slow
@simulated
async def test_the_one_node_that_has_the_objects_is_right_against_two():
    async with ChangingBuckets() as cluster:
        await cluster.tiered()
        other = {"bucket": CountingBucket()}
        cluster.settings.update(a=other, b=other)
        await cluster.restart("abc")
        await asyncio.sleep(10)
        assert cluster.faults() == dict.fromkeys("ab", "other_bucket")
        assert cluster.leader_of() == "c"


@pytest.mark.slow
@simulated
async def test_a_bucket_that_is_away_is_no_verdict():
    async with ChangingBuckets() as cluster:
        await cluster.tiered()
        cluster.bucket.is_down = True
        await cluster.restart_with("ab")
        await cluster.write()
        await asyncio.sleep(40)
        assert (cluster.faults(), cluster.count_lost()) == ({}, 0)
        before, cluster.bucket.is_down = cluster.bucket.with_records(), False
        await asyncio.sleep(20)
        assert len(cluster.bucket.with_records()) > len(before)


@simulated
async def test_a_bucket_that_becomes_empty_under_a_running_node_is_another_one():
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        mounted = dict(cluster.bucket.objects)
        cluster.bucket.objects.clear()
        await asyncio.sleep(5)
        await cluster.write()
        assert (cluster.faults(), cluster.bucket.objects) == ({"a": "other_bucket"}, {})
        cluster.bucket.objects.update(mounted)
        await asyncio.sleep(10)
        assert (cluster.faults(), await cluster.count_readable()) == ({}, 200)


@simulated
async def test_a_cluster_whose_bucket_is_lost_takes_a_new_one_after_a_trim():
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        await cluster.restart_with("a", bucket=(new := CountingBucket()))
        await cluster.broker.delete_before("t", 0, 100)
        await cluster.write()
        await asyncio.sleep(10)
        assert cluster.faults() == {}
        assert new.with_records()


@simulated
async def test_a_restored_cluster_needs_the_folder_of_the_old_one_until_it_is_trimmed():
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a")
        cluster.cluster_id = "restored"
        await cluster.restart_with("a", bucket=CountingBucket())
        assert cluster.faults() == {"a": "other_bucket"}
        # The old cluster has run on, and its retention has removed what was the newest then.
        of_old = cluster.bucket.with_records()
        for name in of_old[-3:]:
            del cluster.bucket.objects[name]
        await cluster.restart_with("a")
        assert (cluster.faults(), cluster.count_lost()) == ({}, 3)
        await cluster.write()
        assert (await cluster.checked()).folders.keys() == {"cluster-1", "restored"}
        await cluster.broker.delete_before("t", 0, 150)
        report = await cluster.checked()
        assert (report.is_intact, report.folders.keys()) == (True, {"restored"})


@simulated
async def test_an_empty_file_makes_the_only_object_a_lost_one():
    async with ChangingBuckets("a") as cluster:
        await cluster.tiered(on="a", records=4)
        (name,) = cluster.bucket.with_records()
        del cluster.bucket.objects[name]
        await cluster.restart_with("a")
        assert name in cluster.broker.bucket.reason
        cluster.bucket.objects[name] = b""
        await asyncio.sleep(8)
        assert (cluster.faults(), cluster.count_lost()) == ({}, 1)


@pytest.mark.parametrize("old_key", [None, bytes(32)], ids=["removed", "replaced"])
@pytest.mark.slow
@simulated
async def test_an_old_key_is_needed_until_its_records_are_deleted(old_key, monkeypatch):
    monkeypatch.setattr(object_check, "_REMEMBERED_S", 10.0)
    rotated = KEYS.with_new_key("second")
    keys = {"second": rotated.key("second")} | ({"first": old_key} if old_key else {})
    async with ChangingBuckets() as cluster:
        await cluster.tiered()
        await cluster.restart_with("abc", keys=rotated)
        await cluster.write()
        await cluster.restart_with("ab", keys=KeyRing("second", keys))
        await asyncio.sleep(10)
        assert cluster.faults() == dict.fromkeys("ab", "missing_key")
        assert cluster.leader_of() == "c"
        await cluster.nodes["c"].broker.delete_before("t", 0, 150)
        await asyncio.sleep(12)
        assert cluster.faults() == {}


@simulated
async def test_a_node_without_a_bucket_is_no_problem_while_no_topic_needs_one():
    async with ChangingBuckets(c={"bucket": None}) as cluster:
        await cluster.create("plain", replicas=3)
        await asyncio.sleep(6)
        assert cluster.faults() == {}


@pytest.mark.slow
@simulated
async def test_a_node_without_a_report_is_not_confirmed():
    async with ChangingBuckets() as cluster:
        await cluster.tiered(on="b")
        usage = cluster.nodes["c"].controller.usage

        async def without_report(topic, here=usage.here):
            return replace(await here(topic), bucket=None)

        usage.here = without_report
        await cluster.restart_with("a")
        assert "a" not in cluster.faults()
        assert cluster.broker.bucket.access().unconfirmed.keys() == {"c"}


# -- leaders -----------------------------------------------------------------------------------


class Returning(ChangingBuckets):
    balance = BalanceConfig(settle_s=1.0)


@pytest.mark.parametrize("fault", WRONG)
@pytest.mark.slow
@simulated
async def test_an_unfit_node_gives_up_its_partitions_and_gets_none_back(fault):
    async with Returning() as cluster:
        await cluster.tiered()
        await cluster.restart_with("a", **WRONG[fault]())
        assert cluster.faults() == {"a": fault}
        replica = cluster.nodes["a"].host.replicas[cluster.group("t")]
        # As if it had won an election.
        replica.declines_leadership, declines = (lambda: False), replica.declines_leadership
        await cluster.lead("t", "a")
        replica.declines_leadership = declines
        await asyncio.sleep(2)
        leader = cluster.nodes[cluster.leader_of()].host.replicas[cluster.group("t")]
        transfers = []
        leader.transfer_leadership = transfers.append
        await asyncio.sleep(20)
        assert (leader is replica, leader.serving, transfers) == (False, True, [])
        assert await cluster.count_readable() == 100


@pytest.mark.long
@simulated
async def test_a_draining_node_keeps_a_partition_that_only_it_can_serve():
    async with ChangingBuckets("ab") as cluster:
        await cluster.tiered(on="ab")
        await cluster.restart_with("b", bucket=None)
        replica, transfers = cluster.nodes["a"].host.replicas[cluster.group("t")], []
        replica.transfer_leadership = transfers.append
        await cluster.admin()._cluster.drain_node("a")
        await asyncio.sleep(3)
        assert (replica.serving, transfers) == (True, [])


# -- placement ---------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("fault", WRONG)
@simulated
async def test_no_change_of_an_operator_gives_an_unfit_node_a_replica(fault):
    async with ChangingBuckets("abcd") as cluster:
        await cluster.tiered(on="ab")
        await cluster.restart_with("d", **WRONG[fault]())
        topics, nodes = cluster.admin()._topics, cluster.admin()._cluster
        await topics.create("new", 4, 2, TIERED)
        await topics.alter("new", 8, 0, {}, 0)
        await topics.alter("t", 0, 3, {}, 0)
        await topics.create("plain", 4, 1, {})
        assert cluster.nodes_of("new") == cluster.nodes_of("t") == {*"abc"}
        await asyncio.sleep(3)
        for change in (
            lambda: topics.create("wide", 1, 4, TIERED),
            lambda: topics.alter("t", 0, 4, {}, 0),
            lambda: topics.alter("plain", 0, 0, TIERED, 0),
            lambda: nodes.assign_replicas("t", 0, [*"abd"]),
            lambda: nodes.drain_node("c", replicas=True),
            lambda: nodes.remove_node("c", replaced_by="d"),
        ):
            with pytest.raises(
                UnsafeChange, match=r"needs object storage, but node-d (has|is missing)"
            ):
                await change()


@pytest.mark.long
@simulated
async def test_a_move_that_is_ordered_already_waits_for_an_unfit_node():
    async with ChangingBuckets("ab") as cluster:
        await cluster.tiered(on="a")
        await cluster.restart_with("b", bucket=CountingBucket())
        await cluster.propose(assign_replicas={"group": cluster.group("t"), "wanted": ["b"]})
        await asyncio.sleep(5)
        assert "node-b has another" in cluster.nodes["a"].controller.move_room.waiting["t/0"]
        assert await cluster.count_readable() == 100
        await cluster.restart_with("b")
        assert (cluster.leader_of(), await cluster.count_readable()) == ("b", 100)


@pytest.mark.long
@pytest.mark.parametrize("command", ["drain", "remove"])
@simulated
async def test_an_emptied_node_gives_only_other_topics_to_an_unfit_one(command):
    async with ChangingBuckets("abcd", d={"bucket": None}) as cluster:
        await cluster.tiered(on="c")
        await cluster.propose(alter_topic={"name": "t", "config": {"local_retention_ms": -1}})
        plain = {"name": "plain", "partitions": 1, "replicas": 3, "candidates": [*"abc"]}
        await cluster.propose(create_topic=plain)
        await asyncio.sleep(6)
        nodes = cluster.admin()._cluster
        if command == "drain":
            assert await nodes.drain_node("c", replicas=True) == 2
        else:
            assert await nodes.remove_node("c", replaced_by="d") == 2
        await asyncio.sleep(10)
        assert cluster.nodes_of("plain") == {*"abd"}
        assert cluster.nodes_of("t") < {*"ab"}
        assert await cluster.count_readable() == 100


@pytest.mark.parametrize("is_away", [False, True])
@pytest.mark.slow
@simulated
async def test_balancing_and_growth_wait_until_a_node_has_the_bucket(is_away):
    other = CountingBucket()
    other.is_down = is_away
    async with Returning(c={"bucket": other}) as cluster:
        await asyncio.sleep(12)
        for name, config in (("t", TIERED), ("plain", {})):
            topic = {"config": config, "replicas": 1, "candidates": ["a"]}
            await cluster.propose(create_topic=topic | {"name": name, "partitions": 4})
            growing = {"name": f"{name}-grows", "partitions": 1, "target_replicas": 3}
            await cluster.propose(create_topic=topic | growing)
        await cluster.propose(set_cluster={"balance": True})
        await asyncio.sleep(15)
        assert "c" in cluster.nodes_of("plain") & cluster.nodes_of("plain-grows")
        assert "c" not in cluster.nodes_of("t") | cluster.nodes_of("t-grows")
        await cluster.restart_with("c")
        assert cluster.nodes_of("t-grows") == {*"abc"}


@pytest.mark.parametrize(("is_away", "nodes"), [(False, "abc"), (True, "abd")])
@pytest.mark.slow
@simulated
async def test_a_replacement_skips_an_unfit_node_but_does_not_wait_for_the_bucket(is_away, nodes):
    async with ChangingBuckets("abcd") as cluster:
        await cluster.tiered()
        plain = {"name": "plain", "partitions": 1, "replicas": 3, "candidates": [*"abc"]}
        await cluster.propose(create_topic=plain)
        cluster.bucket.is_down = is_away
        await cluster.restart_with("d", **({} if is_away else WRONG["other_bucket"]()))
        await cluster._lead(METADATA_GROUP, "b")
        await cluster.propose(set_cluster={"replace_failed_after_s": 5})
        cluster.states["c"] = MemberState.FAILED
        cluster.down.add("c")
        await cluster.nodes["c"].close()
        await asyncio.sleep(30)
        assert set(cluster.metadata.partition("plain", 0).replicas) == {*"abd"}
        assert set(cluster.metadata.partition("t", 0).target) == {*nodes}
