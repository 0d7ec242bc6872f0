"""``quorumlog cluster scrub`` on real nodes, and the times of the last verification."""

import pty
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

import quorumlog
from examples.local_cluster import LocalCluster, NodeProcess, free_address
from quorumlog import Client
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.inspection.verify import verify_log
from quorumlog.log.segments.mark import MarkPages
from support.command_line import COMMAND, environment_for, run, succeed, succeed_json
from support.waiting import wait_for

pytestmark = pytest.mark.slow

NO_BACKGROUND = {"QUORUMLOG_SCRUB_BYTES_S": "0"}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, environment=NO_BACKGROUND) as cluster:
        yield cluster


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[NodeProcess]:
    node = NodeProcess("a", tmp_path / "a", listen=free_address(2), gossip=free_address(2))
    yield node
    if node.running:
        node.kill()


def fill(client: Client, topic: str, **options: int) -> list[bytes]:
    """Write ten batches of one record."""
    client.create_topic(topic, **options)
    values = [f"value {number} of {topic}".encode() for number in range(10)]
    with client.producer(topic) as producer:
        for value in values:
            producer.send(value, partition=0)
            producer.flush()
    return values


def flip(directory: Path, text: bytes) -> Path:
    """Flip a bit of ``text`` in the segment that has it, as soon as that is synced."""

    def find() -> tuple[Path, int] | None:
        for path in sorted(directory.rglob("*.log")):
            if path.parent.name.isdecimal() and (at := path.read_bytes().find(text)) >= 0:
                return (path, at) if synced_bytes(path) > at else None
        return None

    path, at = wait_for(f"{text!r} in a segment", find, 60)
    with path.open("r+b") as file:
        file.seek(at)
        file.write(bytes([text[0] ^ 1]))
    return path


def synced_bytes(path: Path) -> int:
    file = SystemDisk().open_readonly(str(path))
    try:
        return MarkPages().load(file).byte_position
    finally:
        file.close()


def verified_by_node(client: Client) -> dict[str, int | None]:
    return {node.name: node.verified_ms for node in client.cluster_status().nodes}


def test_a_scrub_verifies_the_chosen_replicas_and_names_a_node_that_is_down(
    cluster: LocalCluster, client: Client
) -> None:
    servers = cluster.servers
    fill(client, "one", replicas=3)
    fill(client, "other", replicas=3)
    ids = {node.id: node.name for node in client.cluster_status().nodes}

    def verified(topic: str) -> set[str]:
        [partition] = succeed_json(servers, "topic", "describe", topic)["partitions"]
        return {ids[each["node"]] for each in partition["replica_states"] if each["verified_ms"]}

    assert "never,never,never" in succeed(servers, "topic", "describe", "one")
    report = succeed_json(servers, "cluster", "scrub", "one", "--node", "node-2")
    assert [(node["name"], node["replicas"]) for node in report["nodes"]] == [("node-2", 1)]
    assert (verified("one"), verified("other")) == ({"node-2"}, set())
    assert set(verified_by_node(client).values()) == {0}
    assert succeed(servers, "cluster", "status").count(" never ") == 3

    lines = succeed(servers, "cluster", "scrub").splitlines()
    assert sorted(line.partition(" (")[0] for line in lines[:-1]) == [
        f"{node.name}: checked 3 replicas" for node in cluster.nodes
    ]
    assert lines[-1] == "no corruption"
    assert verified("other") == set(ids.values())
    wait_for("the status", lambda: all(verified_by_node(client).values()))
    assert "never" not in succeed(servers, "topic", "describe", "one")

    for arguments, error in [(["missing"], "missing"), (["--node", "x"], "there is no node 'x'")]:
        refused = run(servers, "cluster", "scrub", *arguments)
        assert refused.returncode != 0
        assert error in refused.stderr

    cluster.nodes[2].kill()
    incomplete = run(servers, "cluster", "scrub")
    assert incomplete.returncode == 1
    assert "node-3 was not checked: " in incomplete.stdout
    assert "node-1: checked 3 replicas" in incomplete.stdout
    assert "no corruption" not in incomplete.stdout
    wait_for("the status", lambda: verified_by_node(client)["node-3"] is None)


def test_a_scrub_repairs_active_segments_of_a_topic_a_table_and_the_metadata(
    cluster: LocalCluster, client: Client
) -> None:
    values = fill(client, "quiet", replicas=3)
    client.create_topic("named-only-in-the-metadata")
    client.table("settings").put("key", b"a value of the table")
    one, two, three = (node.data for node in cluster.nodes)
    damaged = {
        flip(one, values[2]),
        flip(one, values[7]),
        flip(two, b"named-only-in-the-metadata"),
        flip(three, b"a value of the table"),
    }
    report = succeed_json(cluster.servers, "cluster", "scrub")
    found = [(each["node"], each["topic"]) for each in report["corrupt"]]
    assert found == [("node-1", "quiet")] * 2 + [("node-2", None), ("node-3", "settings")]
    offsets = [(each["first_offset"], each["next_offset"]) for each in report["corrupt"][:2]]
    assert offsets == [(2, 3), (7, 8)]
    assert {each["file"] for each in report["corrupt"]} == set(map(str, damaged))
    assert all(each["is_repaired"] for each in report["corrupt"])
    assert succeed(cluster.servers, "cluster", "scrub").endswith("no corruption\n")
    with client.consumer("quiet", follow=False) as consumer:
        assert [record.value for record in consumer] == values
    for path in damaged:
        assert verify_log(SystemDisk(), str(path.parent)).report.findings == []


def test_a_scrub_replaces_a_damaged_snapshot(cluster: LocalCluster) -> None:
    with Client(*cluster.servers) as client:
        fill(client, "t")
    node = cluster.nodes[0]
    assert node.terminate() == 0
    node.start()
    node.wait_serving()
    snapshot = max(node.data.glob("groups/1/*.state"))
    snapshot.write_bytes(snapshot.read_bytes()[:-1])
    assert "1 corrupt place, all repaired" in succeed(cluster.servers, "cluster", "scrub")
    assert "no corruption" in succeed(cluster.servers, "cluster", "scrub")


def test_a_scrub_covers_all_workers_and_does_not_verify_a_corrupt_only_copy(
    machine: NodeProcess,
) -> None:
    http, servers = free_address(), [machine.listen]
    settings = NO_BACKGROUND | {"QUORUMLOG_WORKERS": "2", "QUORUMLOG_HTTP": http}
    machine.start(settings)
    machine.wait_serving(60)
    with Client(*servers) as client:
        fill(client, "intact", partitions=4)
        values = fill(client, "lone")
    # Otherwise the node would repair the batch from its memory.
    assert machine.terminate() == 0
    machine.start(settings)
    machine.wait_serving(60)
    with Client(*servers) as client:
        wait_for("the workers", lambda: run(servers, "cluster", "scrub", "intact").returncode == 0)
        flip(machine.data, values[4])
        result = run(servers, "cluster", "scrub", "--node", "a")
        assert result.returncode == 1
        assert "a+0: checked" in result.stdout
        assert "a+1: checked" in result.stdout
        assert ": corruption at offset 4, not repaired\n" in result.stdout
        assert verified_by_node(client) == {"a": 0}
    with urllib.request.urlopen(f"http://{http}/metrics", timeout=20) as response:
        lines = response.read().decode().splitlines()
    is_verified = sorted(
        (line.split('topic="')[1].split('"')[0], float(line.split()[-1]) > 0)
        for line in lines
        if line.startswith("quorumlog_verified_timestamp_seconds{")
    )
    assert is_verified == [("(metadata)", True)] * 2 + [("intact", True)] * 2 + [("lone", False)]


def test_the_background_verifies_the_metadata_a_quiet_topic_and_a_group(
    machine: NodeProcess,
) -> None:
    machine.start(NO_BACKGROUND)
    machine.wait_serving(60)
    with Client(machine.listen) as client:
        fill(client, "quiet")
    succeed([machine.listen], "consume", "quiet", "--group", "readers")
    assert machine.terminate() == 0
    machine.start()
    machine.wait_serving(60)
    with Client(machine.listen) as client:
        wait_for("the first passes", lambda: verified_by_node(client)["a"])
    [node] = succeed_json([machine.listen], "cluster", "scrub")["nodes"]
    assert node["replicas"] == 3  # the metadata, the topic and the group


def test_a_directory_is_scrubbed_with_progress_on_a_terminal(tmp_path: Path) -> None:
    servers = [f"file:{tmp_path}/data"]
    with quorumlog.connect(servers[0]) as client:
        values = fill(client, "quiet")
    ours, theirs = pty.openpty()
    command = [*COMMAND, "cluster", "scrub"]
    with open(ours, "rb", buffering=0) as terminal:
        with open(theirs, "wb") as stderr:
            output = subprocess.check_output(command, stderr=stderr, env=environment_for(servers))
        assert b"% read (" in terminal.read(1000)
    assert b"checked 2 replicas" in output
    flip(tmp_path, values[0])
    result = run(servers, "cluster", "scrub", "quiet")
    assert result.returncode == 1
    assert "quiet/0 on " in result.stdout
    assert "no corruption" not in result.stdout
