"""Batches without an intact copy on real nodes: the status, the safety checks, ``cluster
accept-loss``, and what works across the gap afterwards."""

import json
import re
import urllib.request

import pytest
from confluent_kafka import Producer
from kafka import KafkaConsumer, TopicPartition

import quorumlog
from examples.local_cluster import LocalCluster, NodeProcess, Place, free_address
from quorumlog import Client
from quorumlog.errors import Corrupt, UnsafeChange, WrongExpectedVersion
from quorumlog.eventstore import NewEvent
from support.command_line import run, succeed, succeed_json
from support.corrupt_nodes import (
    NO_BACKGROUND,
    fill,
    flip,
    follow,
    forget_batches,
    kill,
    overwrite,
    place_of,
    problem_with,
    problems,
    read_all,
    start,
    zero_page,
)
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

DAMAGED = "BatchesDamaged"


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(tmp_path, environment=NO_BACKGROUND) as cluster:
        yield cluster


@pytest.fixture
def single(tmp_path):
    ports = {"QUORUMLOG_HTTP": free_address(), "QUORUMLOG_KAFKA": free_address()}
    addresses = {"listen": free_address(), "gossip": free_address()}
    node = NodeProcess("a", tmp_path / "a", **addresses, environment=NO_BACKGROUND | ports)
    node.http, node.kafka = ports.values()
    node.start()
    try:
        node.wait_serving(60)
        yield node
    finally:
        if node.running:
            node.kill()


@pytest.fixture
def spare(cluster, tmp_path):
    addresses = {"listen": free_address(), "gossip": free_address()}
    join = ["--join", cluster.nodes[0].gossip]
    node = NodeProcess("node-4", tmp_path / "node-4", **addresses, arguments=join)
    yield node
    if node.running:
        node.kill()


def scrub(servers, *topics):
    return run(servers, "cluster", "scrub", *topics)


def accept(servers, topic):
    return follow(servers, f"`quorumlog cluster accept-loss {topic} 0`", "--yes")


def lead_on(servers, topic, node):
    with Client(*servers) as client:
        ids = {each.name: each.id for each in client.cluster_status().nodes}
        assert client.transfer_leadership(topic, 0, ids[node.name]) == ids[node.name]


def get(node, path):
    with urllib.request.urlopen(f"http://{node.http}{path}", timeout=20) as response:
        return response.read().decode()


def test_the_status_says_what_was_repaired_and_from_where(cluster, client):
    servers, values = cluster.servers, fill(client, "t", replicas=3)
    forget_batches(cluster.nodes)
    flip(cluster.nodes[:2], values[4])
    assert scrub(servers, "t", "--node", "node-1").returncode == 0
    wait_for("the status", lambda: "node-1 has rep" in succeed(servers, "cluster", "status"))
    [repair] = (it for it in problems(servers, "Corruption") if it.message.startswith("node-1"))
    pattern = r"node-1 has repaired the record at offset 4 of t/0 from node-3 at 20\S+"
    assert re.fullmatch(pattern, repair.message)
    follow(servers, repair.action)
    assert "t/0 has no lost batch: there is nothing to do" in accept(servers, "t")
    assert read_all(servers, "t") == values
    for arguments, error in [(("missing", "0"), "missing"), (("t", "1"), "partition")]:
        refused = run(servers, "cluster", "accept-loss", *arguments, "--yes")
        assert refused.returncode != 0
        assert error in refused.stderr


@pytest.mark.parametrize("is_killed", [False, True], ids=["running", "killed"])
def test_a_bit_that_is_flipped_on_all_replicas_costs_one_batch(cluster, client, spare, is_killed):
    servers, nodes, values = cluster.servers, cluster.nodes, fill(client, "t", replicas=3)
    for node in nodes:
        place_of(node, values[-1])
    (kill if is_killed else forget_batches)(nodes)
    flip(nodes, values[4])
    start(nodes if is_killed else [])
    scrub(servers, "t")
    problem = problem_with(servers, DAMAGED, "t/0 has no intact copy of the record at offset 4")
    assert (problem.severity, problem.topic) == ("critical", "t")
    with pytest.raises(Corrupt, match=r"offset 4.*accept-loss t 0"):
        read_all(servers, "t")
    refused = run(servers, "cluster", "can-stop", "node-1")
    assert refused.returncode == 1
    assert "node-2 cannot read the record at offset 4" in refused.stdout
    with pytest.raises(UnsafeChange, match="no replica that is known to be intact"):
        client.assign_replicas("t", 0, ["node-1"])

    plan = follow(servers, problem.action, code=1)
    assert "  offset 4: records\n" in plan
    assert "a backup may have" in plan
    assert problems(servers, DAMAGED) == [problem]
    done = json.loads(follow(servers, problem.action, "--yes", "--json"))
    lost = {"first_offset": 4, "next_offset": 5, "content": "records", "accepted": True}
    assert (done["lost"], done["done"], done["sets_loss_guard"]) == ([lost], True, False)
    assert scrub(servers).returncode == 0
    wait_for("the status", lambda: not problems(servers, DAMAGED))
    del values[4]
    assert read_all(servers, "t") == values

    start([spare])
    succeed(servers, "cluster", "move", "t", "0", "--to", "node-4", "--wait", "50")
    assert read_all(servers, "t") == values


@pytest.mark.parametrize("is_killed", [False, True], ids=["running", "killed"])
def test_a_page_that_is_zeroed_on_all_replicas_costs_its_batches(cluster, client, is_killed):
    servers, nodes = cluster.servers, cluster.nodes
    values = fill(client, "t", 40, 500, replicas=3)
    for node in nodes:
        place_of(node, values[-1])
    (kill if is_killed else forget_batches)(nodes)
    zero_page(nodes, values[20])
    start(nodes if is_killed else [])
    scrub(servers, "t")
    problem = problem_with(servers, DAMAGED, "t/0 has no intact copy of the records at offsets")
    first, last = map(int, re.search(r"(\d+) to (\d+)$", problem.message).groups())
    assert first <= 20 <= last < first + 9
    if is_killed:
        problem_with(servers, "PartitionsWithoutLeader", "batches that are not repaired")
        assert "recover-partitions" not in succeed(servers, "cluster", "status")
        assert "nothing to recover" in succeed(servers, "cluster", "recover-partitions")
    assert "there may be commands among them" in follow(servers, problem.action, code=1)
    outcome = follow(servers, problem.action, "--yes").splitlines()
    problem_with(servers, "UnreviewedLoss", "loss guard of t")
    follow(servers, outcome[-1])
    assert client.append_at("t", 0, 40, [b"later"]).offset == 40
    assert read_all(servers, "t") == [*values[:first], *values[last + 1 :], b"later"]
    assert scrub(servers).returncode == 0


def test_the_node_with_the_only_copy_is_not_removed_until_the_loss_is_accepted(
    cluster, client, spare
):
    values = fill(client, "t", replicas=3)
    *nodes, gone = cluster.nodes
    servers = [node.listen for node in nodes]
    forget_batches(cluster.nodes)
    start([spare])

    def lose(offset):
        place_of(gone, values[-1])
        gone.kill()
        flip(nodes, values[offset])
        scrub(servers, "t")
        text = f"offset {offset}, and the replicas that may have a copy do not answer: node-3"
        return problem_with(servers, DAMAGED, text)

    assert lose(2).action.startswith("Start node-3")
    start([gone])
    wait_for("the repair", lambda: not problems(servers, DAMAGED), 60)
    assert read_all(servers, "t") == values

    problem = lose(6)
    refused = run(servers, "cluster", "remove", "node-3", "--yes")
    assert "t/0 would keep no replica that is known to be intact" in refused.stderr
    assert "node-3 was not checked" in follow(servers, problem.action, code=1)
    follow(servers, problem.action, "--yes")
    succeed(servers, "cluster", "remove", "node-3", "--yes", "--wait", "50")
    lead_on(servers, "t", spare)
    assert read_all(servers, "t") == values[:6] + values[7:]


def test_a_lost_checkpoint_that_the_leader_has_applied_is_kept(cluster, client, spare):
    servers, values = cluster.servers, fill(client, "t", replicas=3)
    client.commit_checkpoint("t", "the-reader", {0: 7})
    client.append_at("t", 0, 10, [b"later"])
    forget_batches(cluster.nodes)
    flip(cluster.nodes, b"the-reader")
    scrub(servers, "t")
    problem = problem_with(servers, DAMAGED, "a batch without records before offset 10")
    assert "before offset 10: commands" in follow(servers, problem.action, "--yes")
    start([spare])
    succeed(servers, "cluster", "move", "t", "0", "--to", "node-4", "--wait", "50")
    assert client.checkpoints("t") == {"the-reader": {0: 7}}
    assert read_all(servers, "t") == [*values, b"later"]


def test_all_replicas_of_a_table_lose_the_same_write(cluster, client):
    servers, table = cluster.servers, client.table("settings")
    table.put("a", b"first value")
    table.put("a", b"second value")
    table.put("b", b"third value")
    forget_batches(cluster.nodes)
    flip(cluster.nodes, b"second value")
    outcome = accept(servers, "settings").splitlines()
    follow(servers, outcome[-1])
    for node in cluster.nodes:
        lead_on(servers, "settings", node)
        assert [table.get(key).value for key in "ab"] == [b"first value", b"third value"]
    table.put("a", b"fourth value")
    assert table.get("a").value == b"fourth value"


def test_running_nodes_replace_lost_metadata_by_their_state(cluster, client):
    servers, values = cluster.servers, fill(client, "only-named-here", replicas=3)
    forget_batches(cluster.nodes)
    segments = [place_of(node, b"only-named-here")[0] for node in cluster.nodes]
    assert {path.parent.name for path in segments} == {"0"}
    flip(cluster.nodes, b"only-named-here")
    scrub(servers)
    wait_for("the removal", lambda: not any(path.exists() for path in segments), 150)
    wait_for("the status", lambda: not problems(servers, DAMAGED), 60)
    kill(cluster.nodes)
    start(cluster.nodes)
    assert read_all(servers, "only-named-here") == values
    assert scrub(servers).returncode == 0


def test_metadata_that_no_node_has_applied_needs_a_backup(cluster, client):
    servers = cluster.servers
    client.create_topic("only-named-here")
    for node in cluster.nodes:
        place_of(node, b"only-named-here")
    kill(cluster.nodes)
    flip(cluster.nodes, b"only-named-here")
    for node in cluster.nodes:
        node.start()
    problem = problem_with(servers, DAMAGED, "has no intact copy")
    assert problem.message.startswith("the cluster's metadata on node-")
    assert "restore a backup" in problem.action


def test_all_readers_of_a_single_replica_pass_the_gap(single, tmp_path):
    servers = [single.listen]
    with Client(*servers) as client:
        values = fill(client, "t")
        forget_batches([single])
        flip([single], values[4])
        with pytest.raises(Corrupt, match="accept-loss t 0"):
            read_all(servers, "t")
        problem = problem_with(servers, DAMAGED, "t/0 has no intact copy of the record at offset 4")
        assert "\nquorumlog_damaged_batches 1" in get(single, "/metrics")
        follow(servers, problem.action, "--yes")
        problem_with(servers, "Corruption", "a has given up the record at offset 4 of t/0")
        del values[4]
        assert read_all(servers, "t") == values
        with client.consumer("t", group="group", follow=False, auto_commit_s=5) as member:
            assert [record.value for record in member] == values
        with client.queue("t", "queue") as queue:
            assert sorted(queue.get(timeout_s=30).value for _ in values) == values
    page = json.loads(get(single, "/v1/topics/t/records?from=0"))
    assert [record["value"].encode() for record in page["records"]] == values
    consumer = KafkaConsumer(bootstrap_servers=single.kafka, consumer_timeout_ms=30_000)
    try:
        consumer.assign([TopicPartition("t", 0)])
        consumer.seek_to_beginning()
        assert [next(consumer).value for _ in values] == values
    finally:
        consumer.close()
    succeed(servers, "cluster", "backup", str(tmp_path / "backup"))
    succeed(servers, "cluster", "backups", str(tmp_path / "backup"), "--verify")
    assert "\nquorumlog_repaired_batches_total 1" in get(single, "/metrics")
    assert "loss_accepted" in single.output.read_text()


def test_streams_go_on_without_their_lost_events(single):
    servers = [single.listen]
    with Client(*servers) as client:
        store = client.event_store("events")
        for number in range(4):
            for stream in ("middle", "newest"):
                store.append(stream, NewEvent(f"<{stream} {number}>", "noted"))
        forget_batches([single])
        flip([single], b"<middle 1>")
        flip([single], b"<newest 3>")
        accept(servers, "events")
        middle, newest = store.load("middle"), store.load("newest")
        assert [(each.version, each.data) for each in middle] == [
            (number, f"<middle {number}>") for number in (0, 2, 3)
        ]
        assert (middle.version, newest.version) == (3, 2)
        with pytest.raises(WrongExpectedVersion):
            store.append("newest", NewEvent("stale", "noted"), expected=3)
        store.append("middle", NewEvent("next", "noted"), expected=3)
        store.append("newest", NewEvent("next", "noted"), expected=2)
        assert len(list(store.read_all())) == 8


def test_conditional_appends_go_on_after_a_lost_record_of_their_key(single):
    servers = [single.listen]
    with Client(*servers) as client:
        client.create_topic("t", config={"key_index": True})
        values = [f"<value {number}>".encode() for number in range(4)]
        for value in values:
            client.append_keyed("t", [(b"k", value)])
        forget_batches([single])
        flip([single], values[1])
        accept(servers, "t")
        assert [each.version for each in client.read_key("t", "k")] == [0, 2, 3]
        client.append_keyed("t", [(b"k", b"next")], expected={b"k": 3})


def test_a_group_reads_again_what_its_lost_commit_has_covered(single):
    servers = [single.listen]
    with Client(*servers) as client:
        values = fill(client, "t")
        with client.consumer("t", group="readers", follow=False, auto_commit_s=5) as member:
            assert [record.value for record in member] == values
    [segment] = single.data.glob("groups/2/*.log")
    forget_batches([single])
    stored = segment.read_bytes()
    overwrite(segment, stored.rindex(b"position/"), b"damage")
    outcome = accept(servers, "quorumlog-group.readers")
    assert "the committed offsets of group readers may go back" in outcome
    follow(servers, outcome.splitlines()[-1])
    with (
        Client(*servers) as client,
        client.consumer("t", group="readers", follow=False, auto_commit_s=5) as member,
    ):
        assert [record.value for record in member] == values


@pytest.mark.parametrize("is_applied", [True, False], ids=["applied", "not applied"])
def test_aborted_records_stay_hidden_when_the_end_of_their_transaction_is_lost(
    tmp_path, is_applied
):
    kafka = [free_address() for _ in range(3)]
    places = [
        Place(free_address(), free_address(), environment={"QUORUMLOG_KAFKA": each})
        for each in kafka
    ]
    with LocalCluster(tmp_path, environment=NO_BACKGROUND, places=places) as cluster:
        servers, nodes = cluster.servers, cluster.nodes
        with Client(*servers) as client:
            client.create_topic("t", replicas=3)
            abort_a_transaction(kafka[0], "t")
            with client.producer("t") as plain:
                plain.send(b"later")
        wait_for("the end", lambda: read_all(servers, "t") == [b"later"])
        segments = [place_of(node, b"QLE\x01\x01" + bytes(11) + b"\x02") for node in nodes]
        (forget_batches if is_applied else kill)(nodes)
        for segment, at in segments:
            overwrite(segment, at, b"lost")
        start([] if is_applied else nodes)
        assert "before offset 1: commands" in accept(servers, "t")
        # If the end was not applied, the sweep aborts the transaction, which no coordinator knows.
        assert wait_for("a record", lambda: read_all(servers, "t"), 200) == [b"later"]


def abort_a_transaction(address, topic):
    producer = Producer({"bootstrap.servers": address, "transactional.id": "writer"})
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce(topic, b"aborted")
    producer.flush(30)
    producer.abort_transaction(30)


def test_a_single_replica_that_cannot_apply_a_command_is_repaired_offline(single):
    servers = [single.listen]
    with Client(*servers) as client:
        values = fill(client, "t")
        client.commit_checkpoint("t", "the-reader", {0: 7})
    place_of(single, b"the-reader")
    single.kill()
    flip([single], b"the-reader")
    start([single])
    closed = problem_with(servers, "ReplicasClosed", "log repair")
    assert not re.search("accept-loss|recover-partitions", succeed(servers, "cluster", "status"))
    refused = follow(servers, "`quorumlog cluster accept-loss t 0`", "--yes", code=1)
    assert "its replica is closed" in refused
    assert single.terminate() == 0
    follow([], closed.message)
    start([single])
    assert read_all(servers, "t") == values


def test_a_directory_finds_the_lost_batch_again_for_the_command(tmp_path):
    node = NodeProcess("a", tmp_path, listen="", gossip="")
    servers = [f"file:{node.data}"]
    with quorumlog.connect(servers[0]) as client:
        values = fill(client, "t")
    flip([node], values[4])
    assert succeed_json(servers, "cluster", "accept-loss", "t", "0", "--yes")["lost"] != []
    with quorumlog.connect(servers[0]) as client, client.consumer("t", follow=False) as consumer:
        assert [record.value for record in consumer] == values[:4] + values[5:]


def test_a_queue_counts_a_waiting_job_whose_loss_was_accepted(single):
    servers = [single.listen]
    with Client(*servers) as client:
        values = fill(client, "t", 3)
        with client.queue("t", "q") as queue:
            for job in [queue.get(30) for _ in values]:
                job.retry_later(0)
    forget_batches([single])
    flip([single], values[1])
    scrub(servers, "t")
    problem_with(servers, DAMAGED, "offset 1")
    accept(servers, "t")
    with Client(*servers) as client, client.queue("t", "q") as queue:
        assert sorted(queue.get(60).offset for _ in range(2)) == [0, 2]
        assert client.group("q").describe().partitions[0].deleted == 1
