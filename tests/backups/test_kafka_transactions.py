"""Every restore keeps Kafka's transactions whole. All clusters run in virtual time."""

import asyncio
import random
from collections import Counter
from contextlib import asynccontextmanager
from copy import copy
from itertools import count
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import pytest

from quorumlog.backups import new_cluster
from quorumlog.backups.cluster.calls import ClusterCalls
from quorumlog.backups.cluster.restoring.plan import Plan
from quorumlog.backups.cluster.stored.damage import DamageSearch
from quorumlog.backups.copying import copy_node
from quorumlog.backups.recovery import Recovery
from quorumlog.backups.restore import restore
from quorumlog.errors import Unavailable
from quorumlog.log.backup.manifest import read_manifest, write_manifest
from quorumlog.log.format.batch import TRANSACTIONAL, Kind
from quorumlog.log.format.transaction_end import is_transaction_end
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.replication.group_list import GroupList
from quorumlog.server.cleaning import aborted
from quorumlog.server.kafka.groups import limits as group_limits
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata.levels import LEVEL_0_3
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.identity import Identity, IdentityFile
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.server.transactions.ends import Ends
from sim.disk import SimDisk
from sim.node import DATA_DIRECTORY
from sim.restore.backups import DATA, Backups
from sim.restore.over_the_network import SimBucket
from support.cluster_backups import at_a_site, restore_node
from support.coordinators import new_client
from support.kafka_groups import wire_to
from support.kafka_transactions import WireProducer
from support.kafka_wire import schema
from support.moving_cluster import MovingCluster

pytestmark = pytest.mark.long

OK = Code.NONE
PARTITIONS = 3
INPUTS = 200
COMPACTED = {"cleanup": "compact", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 500}


@pytest.fixture(autouse=True)
def restored_node_is_n1(monkeypatch):
    monkeypatch.setattr(Plan, "node_id", "n1")
    monkeypatch.setattr(new_cluster, "random_id", lambda: "n1")


@pytest.fixture
def unreachable(monkeypatch):
    """The targets that get no ends."""
    targets, send = set(), Ends.send

    async def send_unless_unreachable(self, target, endings):
        if target in targets:
            raise Unavailable("it is down")
        return await send(self, target, endings)

    monkeypatch.setattr(Ends, "send", send_unless_unreachable)
    return targets


class Transaction(NamedTuple):
    """It sends ``value`` to each of ``partitions``, and commits the position ``number`` in the
    partition ``source`` of ``orders``."""

    source: int
    number: int
    partitions: list[int]
    commits: bool

    @property
    def value(self):
        return b"%d-%d" % (self.source, self.number)


class Found(NamedTuple):
    """What the readers of a restored cluster get."""

    values: Counter
    positions: list[int]


class Load:
    """One producer of each version of transactions."""

    def __init__(self, site, seed=0):
        self.site, self.rng = site, random.Random(seed)
        self.producers = [WireProducer(site.cluster, each, f"v{each}") for each in (1, 2)]
        self.begun, self.ended = [], []
        self._numbers = count(1)

    async def prepare(self, **config):
        await self.site.client.create_topic("out", PARTITIONS, config=config, exist_ok=True)
        await self.site.client.create_topic("orders", 2)
        async with self.site.client.producer("orders") as producer:
            for partition in (0, 1):
                for _ in range(INPUTS):
                    await producer.send(b"", partition=partition)
        for source, producer in enumerate(self.producers):
            assert await producer.init() == OK
            await self.run(source, [0, 1, 2])
        return self

    async def begin(self, source, partitions, *, commits=True):
        transaction = Transaction(source, next(self._numbers), partitions, commits)
        self.begun.append(transaction)
        producer = self.producers[source]
        for partition in partitions:
            assert await producer.send("out", partition, transaction.value) == OK
        assert await producer.send_offset(source, transaction.number) == OK
        return transaction

    async def end(self, transaction):
        assert await self.producers[transaction.source].end(commits=transaction.commits) == OK
        self.ended.append(transaction)

    async def run(self, source, partitions, *, commits=True):
        await self.end(await self.begin(source, partitions, commits=commits))

    @asynccontextmanager
    async def running(self):
        is_running = True

        async def loop(source):
            while is_running:
                partitions = self.rng.choices(range(PARTITIONS), k=self.rng.randint(2, 4))
                await self.run(source, partitions, commits=self.rng.random() < 0.7)
                await asyncio.sleep(self.rng.uniform(0, 0.02))

        tasks = [asyncio.create_task(loop(source)) for source in (0, 1)]
        yield
        is_running = False
        await asyncio.gather(*tasks)

    def faults(self, found, promised=()):
        """What is wrong in a restore that must have the ``promised`` transactions."""
        faults, last_numbers = [], [-1, -1]
        for each in self.begun:
            records = found.values[each.value]
            allowed = {0, len(each.partitions)} if each.commits else {0}
            if records not in allowed or (each.commits and each in promised and not records):
                faults.append(f"{each} has {records} records")
            if records:
                last_numbers[each.source] = each.number
        if found.positions not in (None, last_numbers):
            faults.append(f"the positions are {found.positions}, not {last_numbers}")
        return faults


def happen(scenario, **options):
    """Run ``scenario(site)``, and return its result."""
    results = []

    async def test(site):
        results.append(await scenario(site))

    at_a_site(test, **options)()
    return results[0]


async def values_in(client, topic):
    async with client.consumer(topic, start="earliest", follow=False) as consumer:
        return Counter([record.value async for record in consumer])


async def restored_at(site, time_ms=0, backup=None, **options):
    now_ms = site.cluster.nodes["n1"].clock.wall_ms()
    backup = backup or (await site.archive.ids())[-1]
    return await restore_node(site.archive, Plan(backup, time_ms, now_ms, 1, 1, 1), **options)


async def restored_topic(site, name, time_ms=None, **options):
    """Restore ``out``, and check that its logs have nothing of transactions."""
    result = await site.restore_topic("out", name, time_ms, **options)
    values = await values_in(site.client, name)
    for log in site.logs(name):
        for batch in log.batches(log.start_index):
            assert not batch.header.flags & TRANSACTIONAL
            assert batch.header.kind is not Kind.COMMAND or not is_transaction_end(batch.body)
    return result, Found(values, None)


def found_on(disk, old_producer, tiering=None):
    """Start the restored node, and read. Then check that only new producers can write."""
    cluster, found = MovingCluster(1, tiering=tiering), []
    cluster.loop.after_turn = None
    node = cluster.nodes["n1"]
    GroupList(disk, DATA_DIRECTORY).rebuild(is_complete=True)
    node.disk = disk

    async def scenario(_):
        node.start()
        await cluster.until(lambda: node.ready and node.metadata.nodes())
        async with new_client(cluster, "client") as client:
            values = await values_in(client, "out")
            found.append(Found(values, await stable_positions(cluster)))
            old = copy(old_producer)
            old.cluster = cluster
            assert OK not in (await old.send("out", 0, b"old"), await old.end(commits=True))
            new = WireProducer(cluster, 2, old.name)
            assert await new.init() == OK
            for partition in range(PARTITIONS):
                assert await new.send("out", partition, b"new-%d" % partition) == OK
            assert await new.end(commits=True) == OK
            await asyncio.sleep(0.5)
            added = Counter(b"new-%d" % partition for partition in range(PARTITIONS))
            assert await values_in(client, "out") == values + added
            assert await stable_positions(cluster) == found[0].positions

    cluster.run(scenario)
    return found[0]


async def stable_positions(cluster):
    pb = schema("offset_fetch", 7)
    topics = (pb.OffsetFetchRequestTopic(name="orders", partition_indexes=(0, 1)),)
    request = pb.OffsetFetchRequest(group_id="g", topics=topics, require_stable=True)
    await cluster.until(lambda: all(it.serving for it in cluster.leader().host.replicas.values()))
    async with wire_to(cluster, cluster.leader()) as wire:
        [topic] = (await wire.call(request)).topics
    assert [each.error_code for each in topic.partitions] == [OK, OK]
    return [each.committed_offset for each in topic.partitions]


def slow_reads(rng):
    """So that a backup copies each log at another time."""
    read = ClusterCalls.read

    async def read_late(*arguments):
        await asyncio.sleep(rng.uniform(0, 0.04))
        return await read(*arguments)

    return patch.object(ClusterCalls, "read", read_late)


# -- under load --------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(2))
def test_backups_of_a_cluster_under_load_have_whole_transactions(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(group_limits, "MAX_OWN_TABLES", 0)

    async def scenario(site):
        load = await Load(site, seed).prepare()
        with slow_reads(load.rng):
            async with load.running():
                await site.back_up()
                promised = list(load.ended)
                time_ms = await site.moment()
                # A commit that was still on its way at the time may be left out.
                points = [(None, time_ms, promised[:2])]
                points.append(((await site.back_up()).manifest.id, None, promised))
        clusters = []
        for number, (backup, time_ms, promised) in enumerate(points):
            _, found = await restored_topic(site, f"copy-{number}", time_ms, backup=backup or "")
            assert load.faults(found, promised) == []
            clusters.append((*await restored_at(site, time_ms or 0, backup), promised))
        return load, clusters

    load, clusters = happen(scenario)
    for restored, disk, promised in clusters:
        assert restored.is_consistent, restored.notes
        assert load.faults(found_on(disk, load.producers[seed % 2]), promised) == []


@pytest.mark.parametrize("seed", range(2))
def test_backups_of_nodes_under_load_have_whole_transactions(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(group_limits, "MAX_OWN_TABLES", 0)

    async def scenario(site):
        load = await Load(site, seed).prepare()
        backups = Backups(site.cluster.machines, load.rng, site.cluster.trace)
        await asyncio.sleep(0.1)
        promised = list(load.ended)
        async with load.running():
            await backups.take(between_nodes_s=0.05, between_logs_s=0.03)
        return load, backups, promised, site.cluster.nodes["n1"].clock

    load, backups, promised, clock = happen(scenario)
    for keep_all in (False, True):
        disk = backups.storage.copy()
        restored = restore(disk, list(backups.paths.values()), DATA, clock, keep_all=keep_all)
        faults = load.faults(found_on(disk, load.producers[0]), promised)
        if keep_all and faults:
            assert not restored.is_consistent
            assert any("Kafka's transactions" in note for note in restored.notes)
        else:
            assert faults == []
            assert keep_all or restored.is_consistent


# -- ends that are on their way ----------------------------------------------------------------


def test_a_commit_from_before_the_backup_is_completed_where_its_end_is_missing(unreachable):
    async def scenario(site):
        load = await Load(site).prepare()
        await asyncio.sleep(0.1)
        unreachable.add(site.cluster.metadata.partition("out", 1).group)
        await load.run(0, [0, 1])
        await load.begin(1, [2, 0], commits=False)
        await site.back_up()
        _, found = await restored_topic(site, "copy")
        assert load.faults(found, load.ended) == []
        return load, *await restored_at(site)

    load, restored, disk = happen(scenario)
    unreachable.clear()
    assert (restored.is_consistent, restored.notes) == (True, ())
    assert load.faults(found_on(disk, load.producers[1]), load.ended) == []


@pytest.mark.parametrize("early", ["out", KAFKA_TRANSACTIONS, "quorumlog-group.g"])
def test_a_log_that_is_behind_takes_the_others_back_or_is_named(early):
    """With ``keep_all``, this is the recovery of a survivor whose replica was behind."""

    async def scenario(site):
        load = await Load(site).prepare()
        await asyncio.sleep(0.1)
        promised = list(load.ended)
        first, second = (Backups(site.cluster.machines, load.rng, site.cluster.trace) for _ in "12")
        await first.take(between_nodes_s=0, between_logs_s=0)
        await load.run(0, [0, 1, 2])
        await asyncio.sleep(0.1)
        await second.take(between_nodes_s=0, between_logs_s=0)
        group = site.cluster.metadata.partition(early, 0).group
        return load, first, second, group, promised, site.cluster.nodes["n1"].clock

    load, first, second, group, promised, clock = happen(scenario)
    for keep_all in (False, True):
        disk, backup = second.storage.copy(), second.paths["n1"]
        earlier_log = first.storage.copy()._directory(f"{backup}/groups/{group}")
        disk._directory(f"{backup}/groups").names[str(group)] = earlier_log
        manifest = read_manifest(disk, backup)
        earlier = read_manifest(first.storage, backup)["logs"][str(group)]
        manifest["logs"][str(group)] |= {key: earlier[key] for key in ("last_index", "end_offset")}
        write_manifest(disk, backup, manifest)
        restored = restore(disk, [backup], DATA, clock, keep_all=keep_all)
        if keep_all:
            assert not restored.is_consistent
            assert any(each.startswith(early) and "Kafka's" in each for each in restored.notes)
        else:
            assert restored.is_consistent
            found = found_on(disk, load.producers[0])
            assert load.faults(found, promised) == []
            assert not found.values[load.ended[-1].value]


def test_a_deleted_topic_with_a_commit_that_is_left_out_is_named(unreachable):
    async def scenario(site):
        await site.client.alter_cluster(keep_deleted_s=3600)
        load = await Load(site).prepare()
        await site.client.create_topic("gone", 2)
        producer = load.producers[0]
        assert await producer.send("gone", 1, b"kept") == OK
        await load.run(0, [0])
        await asyncio.sleep(0.1)
        await site.back_up()
        unreachable.add(site.cluster.metadata.partition("out", 1).group)
        assert await producer.send("gone", 0, b"left out") == OK
        await load.run(0, [1])
        await site.client.delete_topic("gone")
        time_ms = await site.moment()
        await site.back_up()
        return [(await restored_at(site, each))[0].notes for each in (time_ms, 0)]

    at_the_time, at_the_end = happen(scenario)
    [note] = [each for each in at_the_time if each.startswith("gone")]
    assert note.startswith("gone/0 (deleted): has records of 1 of Kafka's transactions")
    assert at_the_end == ()


def test_a_recovery_completes_a_commit_and_aborts_what_was_open(unreachable):
    async def scenario(site):
        load = await Load(site).prepare()
        await load.run(1, [0, 1], commits=False)
        await asyncio.sleep(0.1)
        unreachable.add(site.cluster.metadata.partition("out", 1).group)
        await load.run(0, [0, 1])
        await load.begin(1, [2, 0], commits=False)
        await asyncio.sleep(0.5)
        node = site.cluster.nodes["n1"]
        disk = node.disk.copy()
        IdentityFile(disk, DATA).save(Identity(node.node_id, node.world.cluster_id))
        return load, disk, node.clock

    load, disk, clock = happen(scenario)
    unreachable.clear()
    assert Recovery(disk, clock, DATA, None).run(lambda *_: None, lambda _: True).is_done
    assert load.faults(found_on(disk, load.producers[1]), load.ended) == []


async def power_failure_after_a_commit(site, unreachable, replicas):
    """Return the load, the disks of all nodes, and a clock. The end of the last transaction has
    reached one partition of ``out``, and not the other."""
    await site.client.create_topic("out", PARTITIONS, assignments=[replicas] * PARTITIONS)
    load = await Load(site).prepare()
    await asyncio.sleep(0.1)
    unreachable.add(site.cluster.metadata.partition("out", 1).group)
    await load.run(0, [0, 1])
    await asyncio.sleep(0.5)
    disks = []
    for node in site.cluster.nodes.values():
        disks.append(disk := node.disk.copy())
        IdentityFile(disk, DATA).save(Identity(node.node_id, node.world.cluster_id))
    return load, disks, site.cluster.nodes["n1"].clock


@pytest.mark.parametrize("keep_all", [False, True])
@pytest.mark.parametrize("replicas", [["n1"], ["n1", "n2", "n3"]], ids=["one", "three"])
def test_backups_of_nodes_that_have_stopped_just_after_a_commit_have_all_of_it(
    unreachable, replicas, keep_all
):
    load, disks, clock = happen(
        lambda site: power_failure_after_a_commit(site, unreachable, replicas)
    )
    unreachable.clear()
    later = SimpleNamespace(wall_ms=lambda: clock.wall_ms() + 61_000, monotonic_s=lambda: 0.0)
    storage = SimDisk(random.Random(0))
    for number, disk in enumerate(disks):
        copy_node(disk, DATA, f"backup-{number}", later)
        storage.mount(disk, f"backup-{number}")
    restored = restore(storage, storage.list_directory(""), DATA, later, keep_all=keep_all)
    assert (restored.is_consistent, restored.notes) == (True, ())
    assert load.faults(found_on(storage, load.producers[1]), load.ended) == []


@pytest.mark.parametrize("replicas", [["n1"], ["n1", "n2", "n3"]], ids=["one", "three"])
def test_a_recovery_just_after_a_commit_doubts_only_replicas_that_may_be_behind(
    unreachable, replicas
):
    _, disks, clock = happen(lambda site: power_failure_after_a_commit(site, unreachable, replicas))
    plan = Recovery(disks[0], clock, DATA, None).run(lambda *_: None, lambda _: True).plan
    assert any(note.startswith("out/1") for note in plan.result.notes) == (len(replicas) > 1)


def test_a_verified_topic_is_restored_below_level_0_4():
    async def scenario(site):
        load = await Load(site).prepare()
        await load.run(0, [0, 1], commits=False)
        await load.begin(1, [2, 0], commits=False)
        manifest = (await site.back_up()).manifest
        search = await DamageSearch.begin(site.archive)
        await search.verify(manifest)
        assert search.known_damage(manifest) == {}
        with patch.object(MetadataState, "has_level", lambda _, level: level <= LEVEL_0_3):
            restored, found = await restored_topic(site, "copy")
        assert (restored.notes, load.faults(found, load.ended)) == ([], [])

    happen(scenario)


# -- cleaning ----------------------------------------------------------------------------------


def purged_to(site):
    group = site.cluster.metadata.partition("out", 0).group
    leader = site.cluster.leader(group)
    return leader.host.replicas[group].state_machine.transactions.purge.purged_to if leader else 0


@pytest.mark.parametrize("config", [{}, COMPACTED], ids=["delete", "compact"])
def test_aborted_records_that_were_purged_after_their_backup_stay_hidden(config, monkeypatch):
    async def scenario(site):
        load = await Load(site).prepare(**config)
        transaction = await load.begin(0, [0, 1], commits=False)
        await site.back_up()
        await load.end(transaction)
        for _ in range(2):
            await load.run(1, [0, 1])
            await asyncio.sleep(2)
        with patch.object(aborted, "PURGE_AT", 1), patch.object(aborted, "SEAL_AT", 1):
            await site.cluster.until(lambda: purged_to(site))
        for _ in range(2):
            await load.run(1, [0, 1])
            await asyncio.sleep(2)
        await site.back_up()
        _, found = await restored_topic(site, "copy")
        return load, found, *await restored_at(site)

    load, in_topic, restored, disk = happen(scenario)
    assert restored.is_consistent, restored.notes
    for found in (in_topic, found_on(disk, load.producers[0])):
        assert load.faults(found, load.ended) == []


def test_transactions_in_object_storage_are_restored_also_to_a_time():
    async def scenario(site):
        load = await Load(site).prepare(local_retention_ms=200)
        await site.back_up()
        for commits in (False, True, False, True):
            await load.run(0, [0, 0, 1], commits=commits)
        await asyncio.sleep(0.1)
        promised, time_ms = list(load.ended), await site.moment()
        end_offset = site.logs("out")[0].end_offset
        for _ in range(6):
            await load.run(1, [0, 0, 1])
        logs = site.logs("out")
        await site.cluster.until(lambda: all(it.origin.base_offset > end_offset for it in logs))
        await site.back_up()
        restored, found = await restored_topic(site, "then", time_ms)
        assert (restored.notes, load.faults(found, promised)) == ([], [])
        assert not found.values[load.ended[-1].value]
        restored, found = await restored_topic(site, "now")
        assert (restored.notes, load.faults(found, load.ended)) == ([], [])
        return load, *await restored_at(site, bucket=bucket)

    bucket = SimBucket(random.Random(0))
    load, restored, disk = happen(scenario, has_bucket=True)
    assert (restored.is_consistent, restored.notes) == (True, ())
    assert bucket.objects
    found = found_on(disk, load.producers[0], TieringConfig(bucket))
    assert load.faults(found, load.ended) == []
