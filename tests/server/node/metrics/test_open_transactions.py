"""The status, the description of a topic and the metrics show what transactions hold up."""

import asyncio
import io
import json
import re
import shlex
import subprocess
import sys
from contextlib import suppress
from functools import partial
from itertools import count

import confluent_kafka
import pytest

from quorumlog import AsyncClient, PermissionDenied, QuorumlogError
from quorumlog.api.admin import open_transactions
from quorumlog.cli import main
from quorumlog.client.admin import transactions
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.node.metrics import conditions, partitions
from quorumlog.server.transactions.node import NodeTransactions
from support.command_line import environment_for, run, succeed
from support.coordinators import in_cluster
from support.kafka_transactions import WireProducer
from support.partition_transactions import Writer
from support.permissions import token_for, token_settings, turn_on
from support.scrapes import get, node_in, scrape, scrape_until, three_nodes
from support.waiting import until

pytestmark = pytest.mark.long

HOSTILE_ID = "-job's `x` $HOME \x1b[2J\né1"


async def problems_of(client, name=open_transactions.PROBLEM):
    return [each for each in (await client.cluster_status()).problems if each.name == name]


async def open_in(client, topic="t"):
    return [each.open_transaction for each in (await client.describe_topic(topic)).partitions]


def test_an_open_transaction_is_described_at_once_and_is_a_problem_only_when_old(monkeypatch):
    monkeypatch.setattr(open_transactions, "MAX_OPEN_S", 5)

    async def scenario(cluster, client):
        await client.create_topic("out", 4)
        producer = WireProducer(cluster, 2, "job-1")
        assert await producer.init() == Code.NONE
        for partition in (2, 2, 0, 1):
            assert await producer.send("out", partition, b"open") == Code.NONE
            await asyncio.sleep(0.1)
        *opened, without = await open_in(client, "out")
        assert [each.waiting_records for each in opened] == [1, 1, 2]
        assert {each.transactional_id for each in opened} == {"job-1"}
        assert without is None
        assert await problems_of(client) == []

        await asyncio.sleep(6)
        [problem] = await problems_of(client)
        assert problem.topic == "out"
        assert "holds back 2 records in out/2; readers wait in 3 partitions" in problem.message
        assert problem.action.endswith("`quorumlog transaction abort job-1`.")

        with monkeypatch.context() as hanging:
            hanging.setattr(NodeTransactions, "find", lambda *_: asyncio.Event().wait())
            [unnamed] = await problems_of(client)
        assert unnamed.message == problem.message
        assert "needs a leader" in unnamed.action

        assert await producer.end(commits=True) == Code.NONE
        await asyncio.sleep(2)
        assert await open_in(client, "out") == [None] * 4
        assert await problems_of(client) == []

    in_cluster(scenario)


def test_the_status_names_five_topics_and_counts_the_others(monkeypatch):
    monkeypatch.setattr(open_transactions, "MAX_OPEN_S", 0)

    async def scenario(cluster, client):
        producer = WireProducer(cluster, 2)
        assert await producer.init() == Code.NONE
        for topic in "gfedcba":
            await client.create_topic(topic)
            assert await producer.send(topic, 0, b"open") == Code.NONE
            await asyncio.sleep(0.1)
        *named, more = await problems_of(client)
        assert [each.topic for each in named] == list("gfedc")
        assert "7 topics" in more.message

    in_cluster(scenario, size=1)


@pytest.fixture
async def held(tmp_path, monkeypatch):
    """A node on which a real producer has left three records of ``t`` in an open transaction."""
    monkeypatch.setattr(open_transactions, "MAX_OPEN_S", 0)

    def leave_open(servers):
        settings = {"transactional.id": HOSTILE_ID, "transaction.timeout.ms": 3_600_000}
        producer = confluent_kafka.Producer({"bootstrap.servers": servers, **settings})
        producer.init_transactions(60)
        producer.begin_transaction()
        for _ in range(3):
            producer.produce("t", b"open")
        assert producer.flush(60) == 0

    async with node_in(tmp_path / "data", kafka="127.0.0.1:0", **token_settings(tmp_path)) as node:
        async with AsyncClient(node.address, token="") as client:
            await client.create_topic("t")
            assert (await scrape(node))("topic_held_back_records") is None
        await asyncio.to_thread(leave_open, node.kafka_address)
        yield node


async def named_problem(client):
    """Wait for a status for which the coordinator has answered in time."""
    async with asyncio.timeout(60):
        while True:
            for problem in await problems_of(client):
                if "transaction abort" in problem.action:
                    return problem
            await asyncio.sleep(0.05)


async def test_only_callers_that_may_describe_the_id_see_it(held):
    async with AsyncClient(held.address, token="") as first:
        token = await turn_on(first)
    async with AsyncClient(held.address, token=token) as operator:
        sees = ("describe", "cluster"), ("describe", "topic:t")
        stranger = await token_for(operator, "stranger", *sees)
        owner = await token_for(operator, "owner", *sees, ("describe", "transactional-id:*"))

    async def over_http(path, token):
        headers = [f"Authorization: Bearer {token}"]
        status, body = await get(held.http_address, path, headers=headers)
        assert status == 200, body
        return body

    async def owner_sees_it():
        [partition] = json.loads(await over_http("/v1/topics/t", owner))["partitions"]
        is_in_status = "transaction abort" in await over_http("/v1/cluster", owner)
        return is_in_status and partition["open_transaction"]["transactional_id"] == HOSTILE_ID

    await until(owner_sees_it)
    status = await over_http("/v1/cluster", stranger)
    assert "holds back 3 records in t/0" in status
    assert "job" not in status
    async with AsyncClient(held.address, token=stranger) as client:
        [opened] = await open_in(client)
    assert (opened.waiting_records, opened.transactional_id) == (3, "")


@pytest.mark.slow
async def test_the_command_in_the_status_ends_the_transaction(held):
    found = await scrape(held)
    assert found("topic_held_back_records", topic="t") == 3
    assert found("topic_open_transaction_seconds", topic="t") > 0
    # A status may be a second old, and so from before the transaction.
    async with AsyncClient(held.address, token="") as client:
        problem = await named_problem(client)
    for command, expected in (("cluster status", "in t/0"), ("topic describe t", "OPEN SINCE")):
        printed = await asyncio.to_thread(succeed, [held.address], *command.split())
        assert expected in printed
        assert "\x1b" not in printed

    async with AsyncClient(held.address, token="") as client:
        _, command, _ = problem.action.split("`")
        script = command.replace("quorumlog", f"{shlex.quote(sys.executable)} -m quorumlog", 1)
        environment = environment_for([held.address])
        await asyncio.to_thread(
            subprocess.run,
            ["bash", "-c", script],
            check=True,
            env=environment,
            stdin=subprocess.DEVNULL,
        )
        assert await open_in(client) == [None]
    found = await scrape(held)
    assert found("topic_held_back_records") == found("topic_open_transaction_seconds") == 0
    assert found("topic_aborted_transactions", topic="t") == 1


@pytest.mark.slow
async def test_an_operator_aborts_a_transaction_and_its_producer_is_fenced(tmp_path):
    def scenario(node):
        servers = [node.address]
        assert json.loads(succeed(servers, "transaction", "list", "--json")) == []
        succeed(servers, "topic", "create", "t")
        producer = confluent_kafka.Producer(
            {"bootstrap.servers": node.kafka_address, "transactional.id": "job", "log_level": 0}
        )
        producer.init_transactions(60)
        producer.begin_transaction()
        producer.produce("t", b"open")
        assert producer.flush(60) == 0
        succeed(servers, "produce", "t", stdin="later\n")
        assert "job" in succeed(servers, "transaction", "list")

        aborted = json.loads(succeed(servers, "transaction", "abort", "job", "--json"))["aborted"]
        assert (aborted["transactional_id"], aborted["topics"]) == ("job", {"t": [0]})
        assert succeed(servers, "consume", "t").split() == ["later"]
        with pytest.raises(confluent_kafka.KafkaException) as raised:
            producer.commit_transaction(60)
        assert raised.value.args[0].name() == "_FENCED"
        again = run(servers, "transaction", "abort", "job")
        assert again.returncode == 1
        assert "has no open transaction" in again.stderr

    async with node_in(tmp_path / "data", kafka="127.0.0.1:0") as node:
        await asyncio.to_thread(scenario, node)


@pytest.mark.parametrize("version", [1, 2])
def test_an_abort_ends_only_the_transaction_that_was_listed(version, monkeypatch):
    monkeypatch.setattr("quorumlog.api.admin.transaction_calls._PAGE_BYTES", 1)

    async def scenario(cluster, client):
        await client.create_topic("out", 2)
        producer, other = (WireProducer(cluster, version, name) for name in ("job", "other"))
        for partition, each in enumerate((producer, other)):
            assert await each.init() == Code.NONE
            assert await each.send("out", partition, b"first") == Code.NONE
        first, _ = await transactions.open_transactions(client)
        assert await producer.end(commits=True) == Code.NONE
        assert await producer.send("out", 0, b"second") == Code.NONE
        assert not await transactions.abort_transaction(client, first)

        [second] = await transactions.open_transactions(client, "job")
        assert await transactions.abort_transaction(client, second)
        assert await producer.end(commits=True) == Code.PRODUCER_FENCED
        assert await other.end(commits=True) == Code.NONE
        assert await transactions.open_transactions(client) == []
        await asyncio.sleep(2)
        async with client.consumer("out", follow=False) as consumer:
            assert [record.value async for record in consumer] == [b"first"] * 2

    in_cluster(scenario)


async def test_an_abort_needs_write_on_the_id_and_shows_only_what_the_caller_may_see(held):
    async with AsyncClient(held.address, token="") as first:
        token = await turn_on(first)
    async with AsyncClient(held.address, token=token) as operator:
        stranger = await token_for(operator, "stranger", ("describe", "topic:t"))
        viewer = await token_for(operator, "viewer", ("describe", "transactional-id:*"))
        owner = await token_for(operator, "owner", ("write", "transactional-id:*"))
    async with AsyncClient(held.address, token=stranger) as client:
        assert await transactions.open_transactions(client) == []
    async with AsyncClient(held.address, token=viewer) as client:
        [opened] = await transactions.open_transactions(client)
        assert (dict(opened.topics), opened.hidden) == ({}, 1)
        with pytest.raises(PermissionDenied):
            await transactions.abort_transaction(client, opened)
    async with AsyncClient(held.address, token=owner) as client:
        assert await transactions.open_transactions(client, HOSTILE_ID) == [opened]
        assert await transactions.abort_transaction(client, opened)


async def test_the_confirmation_says_what_is_discarded(held, monkeypatch, capsys):
    answer = io.StringIO("n\n")
    answer.isatty = lambda: True
    monkeypatch.setattr(sys, "stdin", answer)
    monkeypatch.setattr("quorumlog.cli.transaction.with_client", lambda *_: [opened])
    async with AsyncClient(held.address, token="") as client:
        [opened] = await transactions.open_transactions(client)
    assert main.run(["transaction", "abort", "--", HOSTILE_ID]) != 0
    asked = capsys.readouterr().err
    assert "in 1 partition of topic t" in asked
    assert "\x1b" not in asked


@pytest.mark.slow
async def test_a_late_purge_names_the_node_for_which_it_waits(tmp_path, monkeypatch):
    monkeypatch.setattr("quorumlog.server.cleaning.aborted.PURGE_AT", 3)
    monkeypatch.setattr("quorumlog.server.cleaning.aborted.SEAL_AT", 3)
    for module in (conditions, partitions):
        monkeypatch.setattr(module, "MANY_ABORTED", 4)
    async with three_nodes(tmp_path, retention_interval_ms=200) as nodes:
        async with AsyncClient(nodes[0].address) as client:
            await client.create_topic("t", replicas=3)
            await client.fetch("t", 0)
        await nodes[2].close()

        async def abort_at_the_leader():
            """An election may interrupt it."""
            for node in nodes[:2]:
                with suppress(QuorumlogError):
                    for _ in range(4):
                        writer = Writer(node._broker, next(producer_ids))
                        await writer.send(b"aborted")
                        await writer.end(Outcome.ABORT)
                    return True

        producer_ids = count(1)
        await until(abort_at_the_leader)
        await scrape_until(lambda found: found("topic_aborted_transactions"), *nodes[:2])
        async with AsyncClient(nodes[0].address) as client:

            async def names_the_node():
                found = await problems_of(client, "AbortedNotPurged")
                return any(re.fullmatch("t/0 has .* waits for c", each.message) for each in found)

            await until(names_the_node, 60)


async def test_lags_and_the_last_records_leave_aborted_ones_out(tmp_path):
    async with node_in(tmp_path / "data") as node, AsyncClient(node.address) as client:
        await client.create_topic("t")
        await client.fetch("t", 0)
        writer = Writer(node._broker, 1)
        for outcome in (Outcome.ABORT, Outcome.COMMIT, Outcome.ABORT):
            await writer.send(*[outcome.name.encode()] * (3 if outcome is Outcome.COMMIT else 20))
            await writer.end(outcome)
        async with client.consumer("t", group="g", follow=False, auto_commit_s=5) as consumer:
            assert len([record async for record in consumer]) == 3

        for position, lag in ((0, 3), (23, 0)):
            await client.group("g").reset("t", position)
            await client.commit_checkpoint("t", "c", {0: position}, rewind=True)
            [partition] = (await client.group("g").describe()).partitions
            assert (partition.lag, partition.lag_s > 0) == (lag, lag > 0)
            _, body = await get(node.http_address, "/v1/topics/t/consumers")
            assert [each["lag"] for each in json.loads(body)["consumers"]] == [lag, lag]
            found = await scrape(node)
            assert found("group_lag_records", group="g", topic="t") == lag
            assert found("checkpoint_lag_records", topic="t", checkpoint="c") == lag
            assert (found("group_lag_seconds", group="g", topic="t") > 0) == (lag > 0)

        _, body = await get(node.http_address, "/v1/topics/t/records?from=-2")
        assert [each["offset"] for each in json.loads(body)["records"]] == [21, 22]
        _, body = await get(node.http_address, "/v1/topics/t/offsets?at=22&back=2")
        assert [each["offset"] for each in json.loads(body)["partitions"]] == [20]
        printed = partial(asyncio.to_thread, succeed, [node.address])
        assert (await printed("consume", "t", "--from", "-2")).split() == ["COMMIT"] * 2
        assert json.loads(await printed("checkpoint", "list", "t", "--json"))[0]["lag"] == 0
