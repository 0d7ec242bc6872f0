"""Problems of real nodes appear in the status, and go away again."""

import asyncio
import errno
import json
import os
import resource
import shlex
import shutil
import threading
from contextlib import suppress
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path
from random import Random

import pytest

from quorumlog import AsyncClient, Node, QuorumlogError
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog._shared.net.tls import certificates
from quorumlog.cli.main import cli
from quorumlog.errors import Corrupt, KeyMissing, TableFull
from quorumlog.eventstore import NewEvent
from quorumlog.log.segments.paths import segment_name
from quorumlog.log.segments.segment import DATA_START
from quorumlog.protocol import table_limits as limits
from quorumlog.server.groups import queue_state
from quorumlog.server.node import node as node_module
from quorumlog.server.node.metrics import checkpoint_lag, conditions, files, problems
from quorumlog.server.status import survey
from quorumlog.types import METADATA_GROUP
from sim.disk import SimDisk
from support.certificates import Issuer, replace_certificate, settings_of
from support.command_line import succeed
from support.corrupt_nodes import overwrite
from support.permissions import token_for, token_settings, turn_on
from support.scrapes import get, node_in, scrape, scrape_until, three_nodes
from support.small_disks import filled, mounted
from support.waiting import until

HOUR_S, DAY_S = 3600, 86_400
MIB = 1 << 20
OUT_OF_RANGE = "GroupOutOfRange", "GroupOutOfRange", "CheckpointOutOfRange"
"""Of the readers of ``place_readers``."""


@pytest.fixture(autouse=True)
def without_rests(monkeypatch):
    monkeypatch.setattr(problems, "RECENT_S", 0)
    monkeypatch.setattr(problems, "ASKED_REST_FACTOR", 0)


@pytest.fixture
def clock(monkeypatch):
    """The wall clock of the nodes that start from now on."""

    class Shifted(SystemClock):
        ahead_s = 0

        def wall_ms(self):
            return super().wall_ms() + 1000 * self.ahead_s

    monkeypatch.setattr(node_module, "SystemClock", Shifted)
    return Shifted


@pytest.fixture
async def node(tmp_path, clock):
    async with node_in(tmp_path, name="a", metrics_max_names=3) as node:
        yield node


@pytest.fixture
async def client(node):
    async with AsyncClient(node.address) as client:
        await client.create_topic("t")
        yield client


async def expect(client, *names, among=()):
    """Wait until the status has these problems and no others except those in ``among``."""
    # A busy machine causes these.
    others, found = {"DiskHangs", "FrequentElections", *among} - {*names}, []

    async def has_them():
        status = await client.cluster_status()
        found[:] = [each for each in status.problems if each.name not in others]
        return sorted(each.name for each in found) == sorted(names)

    with suppress(TimeoutError):
        await until(has_them, 60)
    assert sorted(each.name for each in found) == sorted(names), found
    for problem in found:
        for command in problem.action.split("`")[1::2]:
            check_command(shlex.split(command)[1:])
    return found


def check_command(words):
    """The command exists, and accepts the arguments if there are any."""
    command = cli
    while hasattr(command, "commands"):
        command = command.commands[words.pop(0)]
    if words not in ([], ["--help"]):
        command.make_context("", words)


async def send(client, count=1, size_bytes=5):
    async with client.producer("t") as producer:
        for _ in range(count):
            await producer.send(bytes(size_bytes))


async def fill_until_refused(client):
    sending = asyncio.create_task(send(client, 1000, 100_000))
    try:
        return await expect(client, "DiskFull", among=["RequestsFail", "CleaningFails"])
    finally:
        sending.cancel()
        await asyncio.gather(sending, return_exceptions=True)


@pytest.mark.slow
async def test_a_full_simulated_disk(monkeypatch):
    disk = SimDisk(Random(1), capacity_bytes=16 * MIB)
    monkeypatch.setattr(Node, "_new_disk", lambda self: disk)
    settings = {"name": "a", "disk_reserve_bytes": MIB}
    async with node_in(Path("/data"), **settings) as node, AsyncClient(node.address) as client:
        await client.create_topic("t", segment_bytes=MIB)
        await expect(client)
        (problem,) = await fill_until_refused(client)
        assert (problem.severity, problem.node) == ("critical", node.node_id)
        assert problem.message == "a refuses records, because its disk is full"
        _, body = await get(node.http_address, "/v1/cluster")
        assert asdict(problem) in json.loads(body)["problems"]
        disk.capacity_bytes *= 10
        await expect(client, among=["RequestsFail", "CleaningFails"])


@pytest.mark.slow
@pytest.mark.cluster
async def test_the_full_real_disk_of_another_node(tmp_path):
    with mounted(tmp_path / "c", 32):
        async with (
            three_nodes(tmp_path, disk_reserve_bytes=MIB) as nodes,
            AsyncClient(nodes[0].address) as client,
        ):
            await until(lambda: len(nodes[0]._broker.alive_nodes()) == 3)
            await client.create_topic("t", segment_bytes=MIB)
            await client.transfer_leadership("t", 0, nodes[0].node_id)
            await expect(client)
            with filled(tmp_path / "c"):
                await send(client, 40, 100_000)
                full, behind = await expect(client, "DiskFull", "UnderReplicated")
                assert full.message == "c refuses records, because its disk is full"
                assert "replicas on c are not in sync" in behind.message
            await expect(client)


@pytest.mark.long
async def test_dead_letters_and_a_blocked_queue(client, monkeypatch):
    monkeypatch.setattr(queue_state, "MAX_PENDING", 1)
    await send(client, 2)
    async with client.queue("t", "q") as queue:
        job = await anext(queue)
        await expect(client, "QueueBlocked")
        await job.reject("bad")
        await (await anext(queue)).accept()
    (problem,) = await expect(client, "DeadLetters")
    assert (problem.message, problem.group) == ("queue q has 1 dead letter of t", "q")
    await client.group("q").redrive("t")
    await expect(client)


@pytest.mark.long
async def test_dead_letters_of_a_consumer_group(client):
    async def fail(record):
        raise ValueError

    await send(client, 3)
    async with client.consumer("t", group="g", follow=False) as consumer:
        await consumer.work(fail, dead_letter_topic="bad")
    (problem,) = await expect(client, "DeadLetters")
    assert (problem.message, problem.group) == ("group g has 3 dead letters of t", "g")
    await client.delete_before("bad", 0, 3)
    await expect(client)


async def test_a_group_and_a_checkpoint_that_lag(node, client, clock):
    await send(client, 3)
    await client.create_topic("quorumlog-group.g", config={"table": True})
    await client.group("g").reset("t", 0)
    await client.commit_checkpoint("t", "old reader", {0: 1})
    await client.commit_checkpoint("t", "idle", {0: 3})
    await expect(client)
    clock.ahead_s = 601
    group, checkpoint = await expect(client, "GroupLags", "CheckpointLags")
    assert (group.group, checkpoint.group, checkpoint.topic) == ("g", "old reader", "t")
    found = await scrape(node)
    assert found.by("checkpoint", "checkpoint_lag_records") == {"old reader": 2, "idle": 0}
    assert found("checkpoint_lag_seconds", checkpoint="idle") == 0
    await client.group("g").delete()
    await client.forget_checkpoint("t", "old reader")
    await expect(client)


async def place_readers(client, topic, offset):
    """The consumer group g, the queue q and the checkpoint c."""
    for kind, name in (("group", "g"), ("queue", "q")):
        await client.create_topic(f"quorumlog-{kind}.{name}", config={"table": True})
        await client.group(name).reset(topic, offset)
    await client.commit_checkpoint(topic, "c", {0: offset})


async def test_a_group_and_a_checkpoint_that_retention_has_passed(node, client):
    await send(client, 5)
    await place_readers(client, "t", 1)
    await client.delete_before("t", 0, 1)
    await expect(client)
    await client.delete_before("t", 0, 5)
    await client.create_topic("busy")
    async with client.producer("busy") as producer:
        await producer.send(b"unread")
    for name in "xyz":  # their lags compete for the three series
        await client.create_topic(f"quorumlog-group.{name}", config={"table": True})
        await client.group(name).reset("busy", 0)
        await client.commit_checkpoint("busy", name, {0: 0})
    named = [(each.group, each.topic) for each in await expect(client, *OUT_OF_RANGE)]
    assert sorted(named) == [("c", "t"), ("g", "t"), ("q", "t")]
    found = await scrape(node)
    assert (found("group_deleted_records"), found("checkpoint_deleted_records")) == (8, 4)
    assert await client.group("q").accept_loss("t") == 4
    await client.group("g").reset("t", "earliest")
    await client.commit_checkpoint("t", "c", {0: 5})
    await expect(client)


async def test_a_group_and_a_queue_that_have_lost_records_of_an_added_partition(node, client):
    await send(client, 1)
    await place_readers(client, "t", 0)
    for name in "gq":
        await client.group(name).reset("t", 1)
    await client.alter_topic("t", partitions=2)
    await client.append_at("t", 1, 0, [b""] * 3)
    await expect(client)
    await client.delete_before("t", 1, 2)
    await expect(client, "GroupOutOfRange", "GroupOutOfRange")
    assert (await scrape(node))("group_deleted_records") == 4


@pytest.mark.long
@pytest.mark.parametrize("cleanup", ["compact", "scavenge"])
async def test_readers_among_compacted_records_are_no_problem(tmp_path, cleanup):
    async def is_cleaned():
        async with client.consumer("s", follow=False) as consumer:
            return (await anext(consumer)).offset > 1

    config = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1}
    config["key_index"] = cleanup == "scavenge"
    async with (
        node_in(tmp_path, retention_interval_ms=100) as node,
        AsyncClient(node.address) as client,
    ):
        await client.create_topic("s", cleanup=cleanup, config=config)
        await place_readers(client, "s", 0)
        if cleanup == "compact":
            async with client.producer("s") as producer:
                await producer.send_many([(b"k", b"v")] * 3)
        else:
            async with client.event_store("s") as store:
                await store.append("k", NewEvent(1, "t"), NewEvent(2, "t"))
                await store.delete("k")
                await store.append("other", NewEvent(3, "t"))
        await until(is_cleaned, 60)
        await expect(client)
        assert (await client.group("g").describe()).partitions[0].deleted == 0


@pytest.mark.long
async def test_a_waiting_job_that_compaction_removes_is_no_loss(tmp_path, monkeypatch):
    async def is_cleaned():
        async with client.consumer("s", follow=False) as consumer:
            return (await anext(consumer)).offset == 1

    monkeypatch.setattr(queue_state, "_CACHE_BYTES", 0)
    config = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1}
    async with (
        node_in(tmp_path, retention_interval_ms=100) as node,
        AsyncClient(node.address) as client,
    ):
        await client.create_topic("s")
        async with client.producer("s") as producer, client.queue("s", "q") as queue:
            await queue.open()
            await client.alter_topic("s", cleanup="compact", config=config, force=True)
            await producer.send(b"old", key="k")
            superseded = await queue.get(30)
            await producer.send(b"new", key="k")
            await until(is_cleaned, 60)
            await superseded.release()
            await (await queue.get(30)).accept()
        [partition] = (await client.group("q").describe()).partitions
        assert (partition.lag, partition.deleted) == (0, 0)
        await expect(client)


@pytest.mark.slow
async def test_lost_jobs_stay_a_problem_after_the_queue_has_passed_them(node, client):
    await send(client, 5)
    await place_readers(client, "t", 5)
    await client.group("q").reset("t", 0)
    await client.delete_before("t", 0, 3)
    async with client.queue("t", "q") as queue:
        for _ in range(2):
            await (await queue.get(30)).reject("")
    [problem] = await expect(client, "GroupOutOfRange", among=["DeadLetters"])
    assert (problem.group, problem.topic) == ("q", "t")
    await until(lambda: client.group("q").discard_dead_letters("t", partition=0, offset=4))
    found = await scrape(node)
    assert (found("group_deleted_records"), found("queue_dead_letters")) == (3, 1)
    describe = await asyncio.to_thread(succeed, [node.address], "group", "describe", "q")
    assert "t/0: 3 unfinished jobs deleted" in describe
    _, *advised = shlex.split(describe.split("`")[1])
    accepted = await asyncio.to_thread(succeed, [node.address], *advised)
    assert accepted == "accepted the loss of 3 jobs\n"
    await expect(client, among=["DeadLetters"])


@pytest.mark.long
async def test_readers_out_of_range_keep_no_node_from_stopping(tmp_path):
    async with (
        three_nodes(tmp_path, retention_interval_ms=100) as nodes,
        AsyncClient(nodes[0].address) as client,
    ):
        await client.create_topic("t", retention_records=1, segment_bytes=1 << 16)
        await place_readers(client, "t", 0)
        await send(client, 4, 40_000)
        await expect(client, *OUT_OF_RANGE)

        async def can_stop():
            return (await client.can_stop(nodes[1].node_id)).can_stop

        await until(can_stop)


async def test_checkpoints_have_a_limited_number_of_series_and_take_turns(
    node, client, monkeypatch
):
    await client.alter_topic("t", partitions=2)
    async with client.producer("t") as producer:
        for number in range(10):
            await producer.send(b"value", partition=number % 2)
    for offset in range(5):
        await client.commit_checkpoint("t", f"c{offset}", {0: offset, 1: offset})
    lags = (await scrape(node)).by("checkpoint", "checkpoint_lag_records")
    assert lags == {"c0": 10, "c1": 8, "c2": 6, "(other)": 6}
    monkeypatch.setattr(checkpoint_lag, "CHECKPOINTS_PER_SCRAPE", 5)
    await client.commit_checkpoint("t", "c0", {0: 5, 1: 5})
    assert [(await scrape(node))("checkpoint_lag_records") for _ in range(2)] == [25, 20]
    await client.delete_topic("t")
    await scrape_until(lambda found: found("checkpoint_lag_records") is None, node)


async def test_certificates_that_expire_or_cannot_be_reloaded(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(certificates, "WATCH_INTERVAL_S", 0.05)
    issuer = Issuer(tmp_path / "certs")
    settings = {"name": "a", "tls_mode": "accept", **settings_of(issuer.node)}
    async with node_in(tmp_path / "a", **settings) as node, AsyncClient(node.address) as client:

        async def days_left():
            ends = (await scrape(node)).by("certificate", "certificate_expiry_timestamp_seconds")
            now_s = SystemClock().wall_ms() / 1000
            return {kind: round((end_s - now_s) / DAY_S) for kind, end_s in ends.items()}

        await expect(client)
        clock.ahead_s = 20 * HOUR_S
        (problem,) = await expect(client, "CertificateExpires")
        assert problem.message.startswith("the certificate of a expires at 2")

        new = issuer.issue("new", "127.0.0.1", lifetime=timedelta(days=3700))
        shutil.copyfile(new.key, issuer.node.key)
        _, problem = await expect(client, "CertificateExpires", "CertificatesNotReloaded")
        assert "does not belong to the certificate" in problem.message
        assert await days_left() == {"node": 1, "authority": 3650}
        replace_certificate(issuer.node, new)
        await expect(client)
        assert await days_left() == {"node": 3700, "authority": 3650}

        clock.ahead_s = 3640 * DAY_S
        (problem,) = await expect(client, "CertificateExpires")
        assert problem.message.startswith("an authority that a trusts expires at 2")


async def test_tokens_that_expire_are_shown_without_their_names(tmp_path, clock):
    async with node_in(tmp_path / "a", **token_settings(tmp_path)) as node:
        async with AsyncClient(node.address, token="") as first:
            secret = await turn_on(first)
        async with AsyncClient(node.address, token=secret) as operator:
            await operator.permissions.create_token("payroll", ttl_s=30 * DAY_S)
            viewer = await token_for(operator, "viewer", ("describe", "cluster"))
            async with AsyncClient(node.address, token=viewer) as client:
                await expect(client)
                clock.ahead_s = 25 * DAY_S
                (problem,) = await expect(client, "TokensExpire")
                assert problem.message.startswith("a token expires at 2")
                bearer = [f"Authorization: Bearer {viewer}"]
                _, metrics = await get(node.http_address, "/metrics", headers=bearer)
                assert "\nquorumlog_tokens_expiring 1\n" in metrics
                assert "payroll" not in metrics + repr(await client.cluster_status())
                await operator.permissions.revoke_token("payroll")
                await expect(client)


@pytest.mark.long
async def test_open_files_near_and_at_the_limit(client):
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken = [os.open(os.devnull, os.O_RDONLY) for _ in range(600)]
    resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + 30, before[1]))
    try:
        await expect(client, "OpenFiles")
        with suppress(OSError):
            while True:
                taken.append(os.open(os.devnull, os.O_RDONLY))
        for _ in range(2):
            await expect(client, "OpenFiles")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
        for descriptor in taken:
            os.close(descriptor)
    await expect(client)


async def test_requests_that_fail_because_a_table_is_full(client, monkeypatch):
    await client.table("settings").put("a", b"1")
    monkeypatch.setattr(limits, "MAX_TABLE_BYTES", 0)
    for number in range(31):
        with pytest.raises(TableFull):
            await client.table("settings").put(f"key{number}", b"value")
    problem, _ = await expect(client, "RequestsFail", "NearLimit")
    assert problem.message == "a has failed 31 requests with TABLE_FULL in the last 5 minutes"


@pytest.mark.slow
async def test_a_disk_that_cannot_remove_files_and_then_cannot_write(tmp_path, monkeypatch):
    def fail(*arguments):
        raise OSError(errno.EIO, "Input/output error")

    async with (
        node_in(tmp_path, name="a", retention_interval_ms=100) as node,
        AsyncClient(node.address, request_timeout_s=5) as client,
    ):
        await client.create_topic("t", retention_records=1, segment_bytes=1 << 16)
        with monkeypatch.context() as patch:
            patch.setattr(SystemDisk, "remove", fail)
            await send(client, 4, 40_000)
            await expect(client, "CleaningFails")
        monkeypatch.setattr(os, "fdatasync", fail)
        also = ["CleaningFails", "RequestsFail", "UnderReplicated", "NodeNotReady"]
        with suppress(QuorumlogError):
            await client.commit_checkpoint("t", "c", {0: 4})
        leaderless, closed = await expect(
            client, "PartitionsWithoutLeader", "ReplicasClosed", among=also
        )
        assert leaderless.message == "1 partition has no leader: t/0"
        assert closed.message.startswith("a has closed its replica of t/0: ")
        with suppress(QuorumlogError):
            await client.create_topic("u")
        also += ["PartitionsWithoutLeader", "ReplicasClosed"]
        await expect(client, "NoMetadataLeader", among=also)


@pytest.mark.slow
@pytest.mark.cluster
async def test_a_wrong_clock_and_frequent_elections(tmp_path, clock):
    async with three_nodes(tmp_path) as nodes, AsyncClient(nodes[0].address) as client:
        await expect(client)
        own = nodes[0]._host.clock._own_wall_ms.__self__
        own.ahead_s = HOUR_S
        (problem,) = await expect(client, "ClocksDisagree")
        assert problem.message.startswith("the clock of a differs from most nodes' clocks")
        own.ahead_s = 0
        await expect(client)

        def has_elected_often():
            for node, successor in zip(nodes, [*nodes[1:], nodes[0]], strict=True):
                replica = node._host.replicas[METADATA_GROUP]
                if replica.serving and not replica.transferring:
                    if min(each._host.counts.metadata_leaders for each in nodes) > 5:
                        return True
                    replica.transfer_leadership(successor.node_id)

        await until(has_elected_often, 60)
        await expect(client, *["FrequentElections"] * 3)


@pytest.mark.long
async def test_a_new_topic_is_not_judged_by_an_older_survey(client, monkeypatch):
    await expect(client)
    monkeypatch.setattr(survey, "RECENT_S", HOUR_S)
    await client.create_topic("new")
    await client.commit_checkpoint("new", "c", {0: 0})
    assert (await client.cluster_status()).partitions_without_leader == 0


async def test_a_damaged_only_copy(node, client):
    await send(client)
    node._host.report_damage(1, Corrupt("file", 0, "a", "b"))
    also = ["ReplicasClosed", "PartitionsWithoutLeader", "UnderReplicated"]
    await expect(client, "Corruption", among=also)


async def test_damage_in_an_only_copy_is_a_problem_until_it_is_deleted(tmp_path, monkeypatch):
    monkeypatch.setattr(conditions, "_risen", lambda *_: [])  # as after an hour
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        await client.create_topic("t", segment_bytes=1 << 16)
        await send(client, 4, 40_000)
        path, at = f"{node._host.path_of(1)}/{segment_name(1)}", DATA_START + 20_000
    overwrite(Path(path), at, b"damage")
    async with node_in(tmp_path, name="a") as node, AsyncClient(node.address) as client:
        await until(lambda: 1 in node._host.replicas)
        node._host.report_damage(1, Corrupt(path, at, "a", "b"))
        lost, problem = await expect(client, "BatchesDamaged", "Corruption")
        assert lost.message.startswith("t/0 has no intact copy of the record")
        assert problem.message == "a has found damaged records in t/0"
        assert (await scrape(node))("damaged_only_copies") == 1
        await client.delete_before("t", 0, 4)
        await until(lambda: not node._host.repairs.damage(), 60)
        await expect(client, among=["Corruption"])
        assert (await scrape(node))("damaged_only_copies") == 0


async def test_a_replica_that_cannot_be_read_for_another_reason(node, client):
    await send(client)
    error = KeyMissing(f"{node._host.path_of(1)}/{segment_name(1)} needs the key 7")
    node._host.replicas[1].reads.report(error)
    (problem,) = await expect(client, "ReplicasUnreadable")
    assert problem.message.startswith("a could not read its replica of t/0 in the last 10 minutes")
    assert problem.message.endswith("needs the key 7")


@pytest.mark.slow
async def test_a_disk_that_hangs(tmp_path, monkeypatch):
    works = threading.Event()
    works.set()

    def hanging(function):
        return lambda *arguments: works.wait() and function(*arguments)

    monkeypatch.setattr(files, "TIMEOUT_S", 0.2)
    monkeypatch.setattr(os, "fdatasync", hanging(os.fdatasync))
    monkeypatch.setattr(SystemDisk, "space", hanging(SystemDisk.space))
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        await client.create_topic("t")
        await send(client)
        works.clear()
        sending = asyncio.create_task(send(client))
        try:
            also = ["PartitionsWithoutLeader", "UnderReplicated"]
            await expect(client, "DiskHangs", "MetricsIncomplete", among=also)
        finally:
            works.set()
        await sending


@pytest.mark.slow
@pytest.mark.cluster
async def test_nodes_that_stop_until_there_is_no_majority(tmp_path, monkeypatch):
    monkeypatch.setattr(node_module, "_LEADERLESS_S", 2.0)
    async with three_nodes(tmp_path) as nodes, AsyncClient(nodes[0].address) as client:
        await until(lambda: len(nodes[0]._broker.alive_nodes()) == 3)
        await client.create_topic("t")
        await expect(client)
        await nodes[2].close()
        down, _ = await expect(client, "NodeDown", "UnderReplicated")
        assert (down.message, down.node) == ("c is down: it has left", nodes[2].node_id)
        await nodes[1].close()
        await expect(
            client,
            *("NoMetadataLeader", "PartitionsWithoutLeader", "UnderReplicated"),
            *("NodeDown", "NodeDown", "NodeNotReady"),
        )
        async with Node(nodes[1].config), Node(nodes[2].config):
            await expect(client)


@pytest.mark.slow
@pytest.mark.cluster
async def test_a_removed_node_is_neither_listed_nor_counted_as_failed(tmp_path):
    async with three_nodes(tmp_path) as nodes, AsyncClient(nodes[0].address) as client:
        join = (nodes[0].gossip_address,)
        async with node_in(tmp_path / "d", name="d", bootstrap_expect=3, join=join) as removed:
            await removed.wait_ready(30)
            await client.remove_node("d")
            await removed.failed.wait()
        gossip = nodes[0]._gossip
        await until(lambda: [each for each in gossip.members() if each.state.value == "failed"], 60)
        await expect(client)
        status = await client.cluster_status()
        assert (sorted(each.name for each in status.nodes), status.others) == (list("abc"), ())
        found = await scrape(nodes[0])
        assert (found("gossip_members", state="failed"), found("cluster_nodes")) == (0, 3)


async def test_a_loss_guard_is_a_problem_until_it_is_turned_off(node, client):
    await client.create_topic("quorumlog-locks", config={"table": True, "loss_guard": True})
    [problem] = await expect(client, "UnreviewedLoss")
    assert problem.topic == "quorumlog-locks"
    assert "`quorumlog topic alter quorumlog-locks --loss-guard off`" in problem.action
    assert (await scrape(node))("topic_loss_guard") == 1
    await client.alter_topic("quorumlog-locks", config={"loss_guard": False})
    await expect(client)
