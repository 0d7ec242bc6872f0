"""Going back to an earlier release is harmless, or refused before anything is changed."""

import os
import shutil
import subprocess
import sys

import pytest

import quorumlog
from docs.examples import ROOT, examples
from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client
from quorumlog.errors import InvalidArgument
from quorumlog.protocol.releases import level_text
from quorumlog.protocol.shared_directory import is_served
from support.command_line import succeed, succeed_json
from support.waiting import wait_for
from upgrade.release import (
    DOWNGRADES,
    REFUSALS,
    RELEASE_0_1,
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_8,
    RELEASES,
    accepting_older_nodes,
    level_of,
    source_of,
)

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(600)]

PAGE = ROOT / "docs" / "operations" / "upgrade-older.md"
MARK = quorumlog.__version__[2]
"""What the programs below append when they run with this release."""


@pytest.fixture
def new_node(tmp_path):
    """Returns a function that makes a node. It is killed at the end."""

    def new(name, *arguments, **variables):
        addresses = {"listen": free_address(), "gossip": free_address()}
        nodes.append(
            NodeProcess(
                name, tmp_path / name, arguments=arguments, environment=variables, **addresses
            )
        )
        return nodes[-1]

    nodes = []
    yield new
    for node in nodes:
        if node.running:
            node.kill()


def settings_of(release):
    return {"PYTHONPATH": str(source_of(release))} if release else {}


def restart(node, release=None):
    """``release`` is a commit, or None for this release."""
    if node.running:
        assert node.terminate(60) == 0
    node.start(settings_of(release))
    node.wait_serving(90)


def files_in(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def assert_is_refused(node, release, reason):
    before = files_in(node.data)
    node.start(settings_of(release))
    assert node.wait(90) > 0
    assert reason in node.last_output()
    assert files_in(node.data) == before


def run_with(release, *arguments):
    return subprocess.run(
        [sys.executable, *map(str, arguments)],
        env=os.environ | settings_of(release),
        capture_output=True,
        text=True,
    )


def use(node, round_number):
    """Find what the last round has left, and leave what this release stores in its own way."""
    with Client(node.listen, connect_timeout_s=60) as client:
        table = client.table("config")
        if round_number:
            assert table.get("round").value == b"%d" % (round_number - 1)
        else:
            client.create_topic("jobs", replicas=1)
        table.put("round", b"%d" % round_number, ttl_s=3600)
        with client.lock("l"), client.producer("jobs") as producer:
            producer.send(b"%d" % round_number)
        with client.queue("jobs", group="workers") as queue:
            job = next(queue)
            assert job.value == b"%d" % round_number
            job.release(delay_s=3600)


def forget_producer(node, round_number):
    """Delete all records of a producer, so that the partition stores a new start."""
    with Client(node.listen, connect_timeout_s=60) as client:
        if not round_number:
            client.create_topic("trimmed", replicas=1)
        found = client.offsets("trimmed")[0]
        assert (found.start, found.end) == (round_number, round_number)
        with client.producer("trimmed") as producer:
            producer.send(b"")
        client.delete_before("trimmed", 0, round_number + 1)


@pytest.mark.parametrize("earlier", sorted(REFUSALS.keys() - {(0, 1)}), ids=level_text)
def test_a_release_of_a_lower_level_refuses_the_directory_and_later_backups(
    new_node, tmp_path, earlier
):
    node, commit = new_node("a"), RELEASES[earlier]
    restart(node, commit)
    with accepting_older_nodes():
        use(node, 0)
        forget_producer(node, 0)
    done = run_with(commit, "-m", "quorumlog", "backup", node.data, tmp_path / "before")
    assert done.returncode == 0, done.stderr
    restart(node)
    assert succeed_json([node.listen], "cluster", "status")["feature_level"] == "0.6"
    use(node, 1)
    forget_producer(node, 1)
    quorumlog.back_up_node(node.data, tmp_path / "after")
    node.kill()
    assert_is_refused(node, commit, REFUSALS[earlier])
    for number, release in enumerate([RELEASE_0_8, None], 2):
        restart(node, release)
        use(node, number)
        forget_producer(node, number)

    restored = new_node("restored")
    refused = run_with(commit, "-m", "quorumlog", "restore", tmp_path / "after", restored.data)
    assert refused.returncode
    assert not restored.data.exists()
    done = run_with(commit, "-m", "quorumlog", "restore", tmp_path / "before", restored.data)
    assert done.returncode == 0, done.stderr
    restart(restored)
    assert succeed_json([restored.listen], "cluster", "status")["feature_level"] == "0.6"
    use(restored, 1)


def test_release_0_1_refuses_the_directory(new_node):
    node = new_node("a")
    restart(node, RELEASE_0_1)
    restart(node)
    use(node, 0)
    node.terminate(60)
    assert_is_refused(node, RELEASE_0_1, REFUSALS[0, 1])


@pytest.mark.parametrize("earlier", DOWNGRADES, ids=level_text)
def test_a_release_runs_on_a_new_directory_and_restores_its_backups(new_node, tmp_path, earlier):
    node = new_node("a")
    from_node, from_cluster = new_node("b"), new_node("c")
    restart(node)
    use(node, 0)
    forget_producer(node, 0)
    quorumlog.back_up_node(node.data, tmp_path / "node")
    succeed([node.listen], "cluster", "backup", str(tmp_path / "cluster"))
    node.kill()
    for restore in (
        ("restore", tmp_path / "node", from_node.data),
        ("cluster", "restore", tmp_path / "cluster", from_cluster.data),
    ):
        done = run_with(RELEASES[earlier], "-m", "quorumlog", *restore)
        assert done.returncode == 0, done.stderr
    for each in (node, from_node, from_cluster):
        restart(each, RELEASES[earlier])
        use(each, 1)
        forget_producer(each, 1)


IN_A_SHARED_DIRECTORY = """
import sys, quorumlog

with quorumlog.connect(f"file:{sys.argv[1]}") as client:
    table = client.table("t")
    found = table.get("k")
    table.put("k", (found.value if found else b"") + quorumlog.__version__[2].encode())
    print(table.get("k").value.decode(), client.cluster_status().feature_level)
"""


def test_the_first_program_migrates_a_shared_directory_of_release_0_3(tmp_path):
    def use_with(release):
        wait_for("the end of the last process", lambda: not is_served(str(tmp_path)), 60)
        return run_with(release, "-c", IN_A_SHARED_DIRECTORY, tmp_path)

    printed = [use_with(release).stdout for release in (RELEASE_0_3, None)]
    assert printed == ["3 0.3\n", f"3{MARK} 0.6\n"]
    assert REFUSALS[0, 3] in use_with(RELEASE_0_3).stderr
    assert use_with(RELEASE_0_8).stdout == f"3{MARK}8 0.6\n"


@pytest.mark.parametrize("earlier", DOWNGRADES, ids=level_text)
def test_a_release_uses_a_new_shared_directory(tmp_path, earlier):
    level = level_of(level_text(earlier))
    for release in (None, RELEASES[earlier], None):
        printed = run_with(release, "-c", IN_A_SHARED_DIRECTORY, tmp_path).stdout
        wait_for("the end of its process", lambda: not is_served(str(tmp_path)), 60)
    _, minor = earlier
    assert printed == f"{MARK}{minor}{MARK} {level}\n"


def test_tables_that_release_0_1_has_turned_into_topics_are_repaired(new_node):
    node = new_node("a")
    restart(node, RELEASE_0_2)
    with accepting_older_nodes():
        use(node, 0)
        restart(node, RELEASE_0_1)
        with Client(node.listen) as client:
            client.create_topic("plain")
    restart(node)
    (repair,) = (each for each in examples(PAGE) if "--table on" in each.content)
    with Client(node.listen) as client:
        with pytest.raises(InvalidArgument, match="not a table"):
            client.table("config").get("round")
        for command, _ in repair.commands:
            succeed([node.listen], *command.split()[1:])
        for topic in client.list_topics():
            if topic.name.startswith("quorumlog-"):
                client.alter_topic(topic.name, config={"table": True})
        with pytest.raises(InvalidArgument, match="offset 0 is not one of a table"):
            client.alter_topic("jobs", config={"table": True}, force=True)
    use(node, 1)


WITHOUT_A_CLUSTER = """
import asyncio, sys, quorumlog

class Text:
    value = b""
    def apply(self, command):
        self.value += command.body
        return self.value
    def snapshot(self):
        return self.value
    def restore(self, state):
        self.value = bytes(state)

async def propose(directory, address, mark):
    peers = {"a": address}
    async with quorumlog.Replicated(Text(), node="a", peers=peers, data_dir=directory) as group:
        return await group.propose(mark)

root, address, mark = *sys.argv[1:], quorumlog.__version__[2].encode()
with quorumlog.open_tables(f"{root}/tables") as tables:
    table = tables.table("t")
    found = table.get("k")
    table.put("k", (found.value if found else b"") + mark, ttl_s=3600)
    assert not found or table.get("k").revision > found.revision
    print(table.get("k").value.decode())
with quorumlog.open(f"{root}/log", key_index=True) as log:
    log.append(mark, key=b"k")
    print(b"".join(record.value for record in log.read_key(b"k")).decode())
print(bytes(asyncio.run(propose(f"{root}/replicated", address, mark))).decode())
"""


@pytest.mark.parametrize("earlier", DOWNGRADES, ids=level_text)
def test_both_releases_use_directories_without_a_level_in_turn(tmp_path, earlier):
    address = free_address()

    def use_with(release):
        done = run_with(release, "-c", WITHOUT_A_CLUSTER, tmp_path, address)
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    use_with(None)
    (table,) = (tmp_path / "tables").glob("*-t")
    quorumlog.backup(table, tmp_path / "backup")
    shutil.rmtree(table)
    quorumlog.restore(tmp_path / "backup", table)
    _, minor = earlier
    assert use_with(RELEASES[earlier]) == [f"{MARK}{minor}"] * 3
    assert use_with(None) == [f"{MARK}{minor}{MARK}"] * 3


WITH_SNAPSHOTS = """
import dataclasses, os, sys, quorumlog
from quorumlog.eventstore import NewEvent

@dataclasses.dataclass
class Marks:
    text: str = ""

    def apply(self, event):
        self.text += os.environ["MARK"]

with quorumlog.open_event_store(sys.argv[1]) as store:
    store.append("s", NewEvent(1, "Marked"))
    print(store.aggregates(Marks, Marks.apply, version=1, snapshot_every=1).load("s").state.text)
"""


def test_release_0_8_and_this_one_use_only_their_own_snapshots(tmp_path, monkeypatch):
    def fold_with(release, mark):
        monkeypatch.setenv("MARK", mark)
        done = run_with(release, "-c", WITH_SNAPSHOTS, tmp_path)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    # The second run of each release folds only the new event, so its snapshots are in use.
    releases = [RELEASE_0_8, RELEASE_0_8, None, None, RELEASE_0_8]
    states = [fold_with(release, str(number)) for number, release in enumerate(releases)]
    assert states == ["0", "01", "222", "2223", "44444"]
