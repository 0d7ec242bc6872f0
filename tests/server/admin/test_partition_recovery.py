"""Partitions that have lost their majority continue from the best surviving copy."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.cli.positions import resolve
from quorumlog.client.admin.partition_recovery import Recovery
from quorumlog.client.reports.topic_consumers import consumers_of
from quorumlog.errors import OutcomeUnknown, QuorumlogError, UnsafeChange
from quorumlog.log.segments.paths import QUARANTINE_INFIX
from quorumlog.protocol.names import GROUP_TABLE
from quorumlog.replication.replica import Replica
from quorumlog.server.broker.roles import replicas as replica_role
from quorumlog.server.control.controller import Controller
from quorumlog.server.control.placement import reassignment
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.types import METADATA_GROUP
from sim.mutant import Mutant
from sim.node import DATA_DIRECTORY
from sim.process import Process
from sim.restore.over_the_network import SimBucket
from support.cluster_backups import Site
from support.events import logged
from support.lost_majority import FIRST, LostMajority
from support.moving_cluster import RECORDS, SETTINGS, TOPIC

pytestmark = pytest.mark.long

LOST = [b"lost %d" % number for number in range(5)]


async def lose_the_newest(cluster: LostMajority) -> None:
    """``n4`` and ``n5`` commit ``LOST`` without ``n1``, and fail."""
    await cluster.start("n4", "n5", "n1")
    await asyncio.sleep(0.5)
    cluster.cut(["n1"], ["n4", "n5"])
    await asyncio.sleep(2.0)
    await cluster.append(*LOST, among=["n4", "n5"])
    await cluster.lose("n4", "n5")
    cluster.network.heal()


async def problems_of(client) -> list:
    """Simulated nodes do not report their own problems."""
    problems = (await client.cluster_status()).problems
    return [each for each in problems if each.name != "ProblemsUnknown"]


def is_set_aside(cluster: LostMajority, name: str) -> bool:
    return cluster[name].disk.exists(f"{DATA_DIRECTORY}/{cluster.group}{QUARANTINE_INFIX}1")


def test_one_of_two_replicas_loses_nothing_and_the_lost_node_can_be_replaced():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n3", "n1")
        await cluster.lose("n3")
        async with cluster.client("n1") as client:
            with pytest.raises(UnsafeChange, match="`quorumlog cluster recover-partitions`"):
                await client.remove_node("n3", "n4")
            (step,) = await cluster.recover()
            assert (step.node, step.loss, step.down) == ("n1", "nothing", ["n3"])
            await client.remove_node("n3", "n4")
            await cluster.until(lambda: cluster.metadata.is_removed("n3"))
        await cluster.produce(b"new")
        await cluster.until_regrown(2)
        assert await cluster.values() == [*FIRST, b"new"]
        assert cluster.open_replica("n1").log.end_offset == RECORDS + 1
        assert not await cluster.plan()

    LostMajority(4).run(scenario)


def test_two_of_five_nodes_are_replaced_right_after_the_recovery():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n4", "n5", "n1")
        async with cluster.client("n1") as client:
            await client.create_topic("spread", 10, replicas=3)
            await asyncio.sleep(1.0)
            await cluster.lose("n4", "n5")
            await cluster.recover()
            for lost in "n4", "n5":
                new = cluster.machines.join()
                await cluster.until(lambda new=new: cluster.metadata.node(new) is not None)
                await client.remove_node(lost, new)
                await cluster.until(lambda lost=lost: cluster.metadata.is_removed(lost))
            await cluster.until_regrown()
            while await problems_of(client):
                await asyncio.sleep(1.0)
        assert await cluster.values() == FIRST

    LostMajority().run(scenario)


def test_a_reader_of_lost_records_misses_no_new_one_and_a_producer_continues():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n4", "n5", "n1")
        async with cluster.client() as client, client.producer(TOPIC) as producer:
            await producer.send(b"kept")
            await asyncio.sleep(0.5)
            cluster.cut(["n1"], ["n4", "n5"])
            await asyncio.sleep(2.0)
            await producer.send_many(LOST)
            # Its first attempt goes to the lost leader, and gets no response.
            in_doubt = asyncio.create_task(producer.send(b"in doubt"))
            await asyncio.sleep(0)
            await cluster.lose("n4", "n5")
            cluster.network.heal()
            (step,) = await cluster.recover()
            assert (step.node, step.loss, step.end_offset) == ("n1", "newest", RECORDS + 1)
            new = [b"new %d" % number for number in range(10)]
            with pytest.raises(OutcomeUnknown):
                await in_doubt
            await producer.send_many(new)
        assert await cluster.values(start=RECORDS + 1 + len(LOST)) == new
        await cluster.until_regrown()
        assert await cluster.values() == [*FIRST, b"kept", *new]

    LostMajority().run(scenario)


def test_a_partition_that_can_elect_a_leader_is_left_alone():
    async def scenario(cluster: LostMajority) -> None:
        await lose_the_newest(cluster)
        async with cluster.client() as client:
            recovery = Recovery(client)
            steps = (await recovery.plan()).partitions
            cluster.restart(cluster["n4"])
            await cluster.until(lambda: cluster.open_replica("n4") is not None)
            assert not (await recovery.carry_out(steps, 5.0)).partitions
        assert await cluster.values() == [*FIRST, *LOST]
        assert len(cluster.partition.target) == 3

    LostMajority().run(scenario)


def test_a_node_that_is_up_and_silent_stops_the_plan():
    async def scenario(cluster: LostMajority) -> None:
        await lose_the_newest(cluster)
        cluster.roster.states.pop("n4")
        with pytest.raises(UnsafeChange, match="n4 seems to be up"):
            await cluster.plan()

    LostMajority().run(scenario)


def test_a_new_machine_at_the_address_of_a_lost_node_does_not_speak_for_it():
    async def scenario(cluster: LostMajority) -> None:
        await lose_the_newest(cluster)
        cluster.roster.says["n4"] = cluster["n2"].address
        (step,) = await cluster.recover()
        assert step.down == ["n4", "n5"]

    LostMajority().run(scenario)


def test_the_longest_copy_is_chosen_even_if_it_is_a_learner():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n4", "n5", "n1")
        await cluster.hand_metadata_to(cluster["n3"])
        await asyncio.sleep(0.5)
        cluster.cut(["n1"], ["n4", "n5"])
        await asyncio.sleep(2.0)
        await cluster.append(*LOST, among=["n4", "n5"])

        def fail_when_the_learner_has_all() -> None:
            learner = cluster.open_replica("n2")
            if learner and learner.log.end_offset == RECORDS + len(LOST):
                cluster.crash(cluster["n4"])
                cluster.crash(cluster["n5"])

        cluster.after_turn = fail_when_the_learner_has_all
        await cluster.move("n4", "n5", "n2")
        await cluster.until(lambda: not cluster["n4"].up)
        await asyncio.sleep(2.0)
        assert "n2" not in cluster.open_replica("n2").core.members.voting
        cluster.network.heal()
        with logged("old_replica_set_aside") as events:
            (step,) = await cluster.recover()
            assert step.node == "n2"
            await cluster.until_regrown()
        assert await cluster.values() == [*FIRST, *LOST]
        assert events.get_nowait()["end_offset"] == RECORDS
        # The recovered log has all its records.
        await cluster.until(lambda: not is_set_aside(cluster, "n1"))

    LostMajority().run(scenario)


def test_a_joint_configuration_whose_new_half_is_lost_is_recovered():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n1", "n2", "n3")

        def fail_during_the_switch() -> None:
            replica = cluster.open_replica("n1")
            if replica.core.members.outgoing:
                cluster.crash(cluster["n4"])
                cluster.crash(cluster["n5"])

        cluster.after_turn = fail_during_the_switch
        await cluster.move("n1", "n4", "n5")
        await cluster.until(lambda: not cluster["n4"].up)
        cluster.after_turn = lambda: None
        await asyncio.sleep(2.0)
        assert cluster.open_replica("n1").core.members.outgoing
        await cluster.recover()
        await cluster.until_regrown()
        assert await cluster.values() == FIRST

    LostMajority().run(scenario)


def test_a_majority_that_has_lost_its_logs_continues_from_the_intact_one():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n1", "n4", "n5")
        await cluster.lose("n4", "n5")
        for name in "n4", "n5":
            cluster[name].disk.remove_directory(f"{DATA_DIRECTORY}/{cluster.group}")
            cluster.restart(cluster[name])
        await asyncio.sleep(3.0)
        (step,) = await cluster.recover()
        assert (step.node, step.loss, step.down) == ("n1", "newest", [])
        await cluster.until_regrown()
        assert await cluster.values() == FIRST

    LostMajority().run(scenario)


@pytest.mark.parametrize("is_node_up", [False, True])
def test_a_partition_without_a_copy_continues_empty_only_on_request(is_node_up):
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n4")
        await cluster.lose("n4")
        if is_node_up:
            cluster["n4"].disk.remove_directory(f"{DATA_DIRECTORY}/{cluster.group}")
            cluster.restart(cluster["n4"])
            await asyncio.sleep(3.0)
        (step,) = await cluster.plan()
        assert f"`quorumlog cluster recover-partitions {TOPIC} --allow-missing`" in step.obstacle
        (step,) = await cluster.recover(allow_missing=True)
        assert step.loss == "everything"
        await cluster.produce(b"new")
        assert await cluster.values(start=RECORDS) == await cluster.values() == [b"new"]

    LostMajority(4).run(scenario)


def test_a_topic_without_a_copy_can_be_deleted_and_its_node_removed():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n4")
        await cluster.lose("n4")
        async with cluster.client("n1") as client:
            await client.delete_topic(TOPIC)
            await client.remove_node("n4")
        await cluster.until(lambda: cluster.metadata.is_removed("n4"))

    LostMajority(4).run(scenario)


def test_a_lost_directory_after_the_recovery_is_not_taken_for_an_empty_partition():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n4")
        await cluster.lose("n4")
        (step,) = await cluster.recover(allow_missing=True)
        await cluster.produce(b"new")
        await cluster.lose(step.node)
        cluster[step.node].disk.remove_directory(f"{DATA_DIRECTORY}/{cluster.group}")
        cluster.restart(cluster[step.node])
        await asyncio.sleep(5.0)
        assert "--allow-missing" in (await cluster.plan())[0].obstacle

    LostMajority(4).run(scenario)


def test_revisions_and_lock_tokens_of_a_table_do_not_go_back():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n1")
        create = metadata_pb2.CreateTopic(
            name="settings",
            partitions=1,
            replicas=3,
            config=metadata_pb2.TopicConfig(table=True),
            assignments=[metadata_pb2.Assignment(nodes=["n4", "n5", "n1"])],
        )
        await cluster.order(metadata_pb2.Command(create_topic=create))
        async with cluster.client() as client:
            table = client.table("settings")
            await table.put("kept", b"1")
            await asyncio.sleep(0.5)
            cluster.cut(["n1"], ["n4", "n5"])
            await asyncio.sleep(2.0)
            lost = [await table.put(f"lost {number}", b"2") for number in range(3)]
            await cluster.lose("n4", "n5")
            cluster.network.heal()
            (step,) = await cluster.recover()
            assert step.is_table
            assert await table.put("new", b"3") > max(lost)
            assert (await table.get("kept")).value == b"1"
            assert await table.get("lost 0") is None

    LostMajority().run(scenario)


def test_retention_records_does_not_count_the_skipped_offsets():
    async def scenario(cluster: LostMajority) -> None:
        await lose_the_newest(cluster)
        async with cluster.client() as client:
            await client.alter_topic(
                TOPIC, retention_records=1000, retention_bytes=10**9, force=True
            )
        await cluster.plan()
        assert cluster.metadata.topic(TOPIC).config.retention_records == 1000
        (step,) = await cluster.recover()
        config = cluster.metadata.topic(TOPIC).config
        assert (config.retention_records, config.retention_bytes) == (1000, 10**9)
        assert (step.reuses_offsets, step.removed_retention_records) == (False, 0)
        assert (config.loss_guard, step.sets_loss_guard) == (True, True)
        assert step.records_loss
        await cluster.produce(b"new")
        await asyncio.sleep(5.0)
        assert await cluster.values() == [*FIRST, b"new"]

    LostMajority().run(scenario)


def test_the_skipped_offsets_count_for_nothing():
    async def scenario(cluster: LostMajority) -> None:
        await lose_the_newest(cluster)
        await cluster.recover()
        await cluster.produce(b"new")
        async with cluster.client() as client:
            await client.alter_topic(TOPIC, retention_records=len(FIRST) + 1, force=True)
            await client.commit_checkpoint(TOPIC, "reader", {0: 1})
            await asyncio.sleep(65.0)
            [reader] = (await consumers_of(client, TOPIC, "")).consumers
            assert reader.lag == len(FIRST)
            assert await resolve(client, TOPIC, [], -2) == {0: len(FIRST) - 1}
        assert await cluster.values() == [*FIRST, b"new"]

    LostMajority().run(scenario)


def test_a_group_whose_table_is_lost_begins_again():
    async def read_as_group(cluster: LostMajority) -> list[bytes]:
        async with (
            cluster.client() as client,
            client.consumer(TOPIC, group="g", follow=False, auto_commit_s=5) as consumer,
        ):
            return [record.value async for record in consumer]

    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n1")
        assert await read_as_group(cluster) == FIRST
        table = f"{GROUP_TABLE}g"
        async with cluster.client() as client:
            await client.assign_replicas(table, 0, ["n4"])
        await cluster.until(lambda: cluster.metadata.partition(table, 0).replicas == ("n4",))
        await cluster.lose("n4")
        await cluster.recover(allow_missing=True)
        assert await read_as_group(cluster) == FIRST
        assert await read_as_group(cluster) == []
        await cluster.until(lambda: len(cluster.metadata.partition(table, 0).replicas) == 3)

    LostMajority(4).run(scenario)


def test_the_next_backup_drops_the_objects_of_lost_records():
    objects = SimBucket(Random(0))

    async def uploaded(cluster: LostMajority, name: str, end_offset: int) -> None:
        await cluster.until(lambda: cluster.open_replica(name).log.start_offset >= end_offset)

    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n4", "n5", "n1")
        async with cluster.client("n2") as client:
            site = Site(cluster, client, objects)
            await client.alter_topic(TOPIC, config={"local_retention_ms": 200}, force=True)
            await uploaded(cluster, "n1", RECORDS)
            await cluster.lose("n1")
            await cluster.append(*LOST)
            await uploaded(cluster, "n4", RECORDS + len(LOST))
            await site.back_up()
            await cluster.lose("n4", "n5")
            cluster.restart(cluster["n1"])
            await asyncio.sleep(2.0)
            await cluster.recover()
            await cluster.produce(b"new")
            await cluster.until_regrown()
            await uploaded(cluster, "n1", cluster.open_replica("n1").log.end_offset)
            await site.back_up()
            await site.restore_topic(TOPIC, "copy")
        assert await cluster.values("copy") == await cluster.values() == [*FIRST, b"new"]

    LostMajority(tiering=TieringConfig(objects)).run(scenario)


def test_a_survivor_that_is_lost_in_turn_is_fenced_by_the_next_recovery():
    async def scenario(cluster: LostMajority) -> None:
        await cluster.start("n4")
        await cluster.lose("n4")
        (first,) = await cluster.recover(allow_missing=True)
        await cluster.produce(b"first")
        await cluster.lose(first.node)
        cluster.restart(cluster["n4"])
        await asyncio.sleep(2.0)
        (second,) = await cluster.recover(allow_missing=True)
        await cluster.produce(b"second")
        cluster.restart(cluster[first.node])
        await cluster.until(lambda: is_set_aside(cluster, first.node))
        await cluster.move(second.node, first.node)
        await cluster.until_regrown(2)
        assert await cluster.values() == [b"second"]

    LostMajority(4).run(scenario)


# -- crashes -------------------------------------------------------------------------------------


def recover_with_a_crash(victim_of, is_due) -> None:
    """``is_due`` is asked after each turn from the start of the recovery on."""

    async def scenario(cluster: LostMajority) -> None:
        await lose_the_newest(cluster)

        def crash_once() -> None:
            if is_due(cluster):
                cluster.after_turn = never
                victim = victim_of(cluster)
                cluster.crash(victim)
                cluster.restart(victim, 1.0)

        def never() -> None:
            pass

        cluster.after_turn = crash_once
        await cluster.recover_patiently()
        await cluster.until(lambda: cluster.after_turn is never)
        await asyncio.sleep(1.5)
        await cluster.recover_patiently()
        await cluster.produce(b"new")
        await cluster.until_regrown()
        assert await cluster.values() == [*FIRST, b"new"]

    LostMajority().run(scenario)


STEPS = {
    "assigned": lambda cluster: cluster.partition.pending_replicas == ("n1",),
    "committed": lambda cluster: cluster.partition.replicas == ("n1",),
    "closed": lambda cluster: cluster.open_replica("n1") is None,
    "leading": lambda cluster: cluster.leads("n1"),
    "growing": lambda cluster: len(cluster.partition.pending_replicas) == 3,
    "switching": lambda cluster: (it := cluster.open_replica("n1")) and it.core.members.outgoing,
}


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("victim", ["survivor", "leader of the metadata"])
def test_a_recovery_survives_a_crash_at_each_step(step, victim):
    def victim_of(cluster: LostMajority):
        return cluster["n1"] if victim == "survivor" else cluster.leader()

    recover_with_a_crash(victim_of, STEPS[step])


def test_a_partition_that_an_interrupted_recovery_has_shrunk_is_reported():
    async def scenario(cluster: LostMajority) -> None:
        await lose_the_newest(cluster)
        first_command = metadata_pb2.AssignReplicas(group=cluster.group, wanted=["n1"], pin=False)
        await cluster.order(metadata_pb2.Command(assign_replicas=first_command))
        for name in "n4", "n5":
            cluster.restart(cluster[name])
        await cluster.until(lambda: cluster.partition.replicas == ("n1",))
        await asyncio.sleep(2.0)
        async with cluster.client() as client:
            (problem,) = await problems_of(client)
            assert problem.message == f"partition 0 of topic {TOPIC} has one replica instead of 3"
            assert f"`quorumlog topic alter {TOPIC} --replicas 3`" in problem.action
            await client.alter_topic(TOPIC, replicas=3)
            await cluster.until_regrown()
            await asyncio.sleep(2.0)
            assert not await problems_of(client)
            await client.assign_replicas(TOPIC, 0, ["n1"])
            await cluster.until_regrown(1)
            await asyncio.sleep(1.0)
            assert not await problems_of(client)
        assert await cluster.values() == [*FIRST, *LOST]

    LostMajority().run(scenario)


# -- old replicas that return --------------------------------------------------------------------


OLD, OTHERS = ["n4", "n5"], ["n1", "n2", "n3"]

_RAFT = replace(SETTINGS.replication.raft, max_append_bytes=1, max_inflight_messages=1)
SMALL_REQUESTS = replace(SETTINGS, replication=replace(SETTINGS.replication, raft=_RAFT))
"""A node that returns gets the metadata one command at a time."""


def serves_clients(cluster: LostMajority, name: str) -> bool:
    try:
        cluster[name].broker.led(TOPIC, 0)
    except QuorumlogError:
        return False
    return True


async def write_and_elect(cluster: LostMajority) -> None:
    for _ in range(3):
        await cluster.append(*[b"astray"] * 20, among=OLD)
        leader, follower = OLD if cluster.leads("n4") else OLD[::-1]
        transfer = cluster.open_replica(leader).transfer_leadership
        cluster[leader].process.context().run(transfer, follower)
        await asyncio.sleep(2.0)


async def recover_beside_a_running_majority(cluster: LostMajority) -> None:
    """The worst case: ``n4`` and ``n5`` are only cut off. They elect leaders and write on."""
    await cluster.start("n4", "n5", "n1")
    await cluster.hand_metadata_to(cluster["n2"])
    await asyncio.sleep(0.5)
    cluster.cut(OLD, OTHERS)
    cluster.roster.states |= dict.fromkeys(OLD, MemberState.FAILED)
    await asyncio.sleep(2.0)
    await cluster.recover()
    await cluster.produce(b"new")
    await cluster.until_regrown()
    await write_and_elect(cluster)
    cluster.roster.states.clear()
    cluster.network.heal()


async def meet_the_survivor_but_not_the_metadata(cluster: LostMajority) -> None:
    await recover_beside_a_running_majority(cluster)
    cluster.cut(OLD, ["n2"])
    term = cluster.open_replica("n1").core.term
    await write_and_elect(cluster)
    assert cluster.open_replica("n1").core.term == term
    assert cluster.open_replica("n4").core.term < 100
    assert await cluster.values() == [*FIRST, b"new"]


async def learn_of_the_recovery(cluster: LostMajority) -> None:
    await recover_beside_a_running_majority(cluster)

    def check_that_no_old_leader_serves() -> None:
        for name in OLD:
            if cluster[name].metadata.group(cluster.group).config_index:
                assert not serves_clients(cluster, name)

    cluster.after_turn = check_that_no_old_leader_serves
    await cluster.until(lambda: all(is_set_aside(cluster, name) for name in OLD))
    assert await cluster.values() == [*FIRST, b"new"]


async def become_replicas_again(cluster: LostMajority) -> None:
    """They do not learn of the recovery before the new leader adds them."""
    await recover_beside_a_running_majority(cluster)
    cluster.cut(OLD, ["n2"])
    await cluster.move("n1", *OLD)
    await cluster.until(lambda: set(cluster.partition.replicas) == {"n1", *OLD})
    await cluster.until_regrown()
    assert all(is_set_aside(cluster, name) for name in OLD)
    cluster.network.heal()
    await cluster.lose("n1")
    assert await cluster.values() == [*FIRST, b"new"]


async def restart_without_the_others(cluster: LostMajority) -> None:
    await cluster.start("n4", "n5", "n1")
    await asyncio.sleep(0.5)
    for name in OLD:
        # After a clean stop they know their partitions without the metadata's leader.
        cluster.loop.spawn(Process("supervisor"), cluster[name].stop(), "stop")
    await cluster.until(lambda: not any(cluster[name].up for name in OLD))
    cluster.roster.states |= dict.fromkeys(OLD, MemberState.FAILED)
    await asyncio.sleep(2.0)
    await cluster.recover()
    await cluster.produce(b"new")
    cluster.cut(OLD, OTHERS)

    def check_that_they_serve_nobody() -> None:
        assert not any(serves_clients(cluster, name) for name in OLD if cluster[name].ready)

    cluster.after_turn = check_that_they_serve_nobody
    for name in OLD:
        cluster.restart(cluster[name])
    await cluster.until(lambda: any(map(cluster.leads, OLD)))
    await asyncio.sleep(2.0)
    cluster.network.heal()
    await cluster.until(lambda: all(is_set_aside(cluster, name) for name in OLD))
    assert await cluster.values() == [*FIRST, b"new"]


@pytest.mark.parametrize(
    "scenario",
    [
        meet_the_survivor_but_not_the_metadata,
        learn_of_the_recovery,
        become_replicas_again,
        restart_without_the_others,
    ],
)
def test_an_old_majority_that_returns_is_fenced(scenario):
    LostMajority(settings=SMALL_REQUESTS).run(scenario)


def always(result):
    return lambda right: lambda *arguments, **options: result


ADDED_WITH_THEIR_LOGS = Mutant(
    "old replicas are added with their logs", reassignment, "is_after_recovery", always(False), 1
)


def _hears_of_a_leader(caught_up):
    def mutant(self: Controller) -> bool:
        """The node does not wait for the rest of the leader's log."""
        replica = self._host.replicas.get(METADATA_GROUP)
        if replica is not None:
            replica.core.leader_commit_index = 0
        return caught_up.fget(self)

    return property(mutant)


MESSAGES_ADMITTED = Mutant("all generations are admitted", Replica, "_admits", always(True), 1)


def test_a_replica_empties_its_old_log_even_if_the_leader_does_not_ask():
    with ADDED_WITH_THEIR_LOGS.applied():
        LostMajority().run(become_replicas_again)


@pytest.mark.parametrize(
    ("mutant", "scenario"),
    [
        (MESSAGES_ADMITTED, meet_the_survivor_but_not_the_metadata),
        (replace(MESSAGES_ADMITTED, also=ADDED_WITH_THEIR_LOGS), become_replicas_again),
        (
            Mutant("an old leader serves", replica_role, "is_left_behind", always(False), 1),
            learn_of_the_recovery,
        ),
        (
            Mutant("a node serves early", Controller, "caught_up", _hears_of_a_leader, 1),
            restart_without_the_others,
        ),
    ],
    ids=lambda each: getattr(each, "name", ""),
)
def test_each_part_of_the_fence_is_needed(mutant, scenario):
    assert (
        mutant.failure_of(lambda: LostMajority(settings=SMALL_REQUESTS).run(scenario)) is not None
    )
