"""Going back to an earlier release is harmless, or refused before anything is changed."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

import quorumlog
from docs.examples import ROOT, examples
from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client
from quorumlog.errors import InvalidArgument, UnsafeChange
from quorumlog.protocol.releases import level_text
from quorumlog.protocol.shared_directory import SETTINGS_NAME, is_served
from support.command_line import succeed, succeed_json
from support.waiting import wait_for
from upgrade.opening import values
from upgrade.release import (
    DOWNGRADES,
    REFUSALS,
    RELEASE_0_1,
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_8,
    RELEASES,
    level_of,
    source_of,
)

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(600)]

PAGE = ROOT / "docs" / "operations" / "upgrade-older.md"
MARK = quorumlog.__version__[2]
"""What the programs below append when they run with this release."""

with_earlier_levels = pytest.mark.parametrize("earlier", REFUSALS, ids=level_text)
from_release_0_4_on = pytest.mark.parametrize(
    "earlier", [each for each in RELEASES if each >= (0, 4)], ids=level_text
)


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


@with_earlier_levels
def test_a_release_runs_on_a_directory_until_the_level_is_raised(new_node, tmp_path, earlier):
    node, commit = new_node("a"), RELEASES[earlier]
    for number, release in enumerate([commit, None, commit, None]):
        restart(node, release)
        use(node, number)
        forget_producer(node, number)
    quorumlog.back_up_node(node.data, tmp_path / "before")
    assert "quorumlog cluster raise-level" in succeed([node.listen], "cluster", "status")
    assert succeed_json([node.listen], "cluster", "raise-level") == {"feature_level": "0.6"}
    assert "raise-level" not in succeed([node.listen], "cluster", "status")
    quorumlog.back_up_node(node.data, tmp_path / "after")
    node.kill()
    assert_is_refused(node, commit, REFUSALS[earlier])
    restart(node)
    use(node, 4)
    forget_producer(node, 4)

    restored = new_node("restored")
    refused = run_with(commit, "-m", "quorumlog", "restore", tmp_path / "after", restored.data)
    assert refused.returncode
    assert not restored.data.exists()
    done = run_with(commit, "-m", "quorumlog", "restore", tmp_path / "before", restored.data)
    assert done.returncode == 0, done.stderr
    restart(restored, commit)
    use(restored, 4)


def test_release_0_3_restores_a_cluster_backup_only_from_before_the_raise(new_node, tmp_path):
    node, restored = new_node("a", "--initial-feature-level", "0.3"), new_node("restored")
    restart(node)
    use(node, 0)
    forget_producer(node, 0)
    succeed([node.listen], "cluster", "backup", str(tmp_path / "before"))
    succeed([node.listen], "cluster", "raise-level")
    succeed([node.listen], "cluster", "backup", str(tmp_path / "after"))

    restore = ("-m", "quorumlog", "cluster", "restore")
    refused = run_with(RELEASE_0_3, *restore, tmp_path / "after", restored.data)
    assert refused.returncode
    assert "was written by a later release" in refused.stderr
    assert not restored.data.exists()
    done = run_with(RELEASE_0_3, *restore, tmp_path / "before", restored.data)
    assert done.returncode == 0, done.stderr
    restart(restored, RELEASE_0_3)
    use(restored, 1)
    forget_producer(restored, 1)


def test_the_steps_of_the_guide_lead_back_to_release_0_3_with_a_bucket(new_node, tmp_path):
    (bucket := tmp_path / "bucket").mkdir()
    node = new_node(
        "a", QUORUMLOG_OBJECT_STORAGE=str(bucket), QUORUMLOG_RETENTION_INTERVAL_MS="100"
    )
    for release in (RELEASE_0_3, None):
        restart(node, release)
        with Client(node.listen, connect_timeout_s=60) as client:
            if release:
                client.create_topic("t", config={"local_retention_ms": 100})
            client.offset("t", 0, "latest")  # waits for the partition
            segment = max(node.data.glob("groups/1/*.log"))
            with client.producer("t") as producer:
                producer.send(b"old" if release else b"new")
            wait_for("the upload", lambda segment=segment: not segment.exists(), 60)
    taken = run_with(None, "-m", "quorumlog", "backup", node.data, tmp_path / "before")
    assert "For a downgrade to release 0.3, accept it and then copy the bucket" in taken.stderr
    (advice,) = re.findall("`quorumlog (backup .*?)`", taken.stderr)
    assert run_with(None, "-m", "quorumlog", *shlex.split(advice)).returncode == 0
    shutil.copytree(bucket, tmp_path / "copy")
    succeed([node.listen], "cluster", "raise-level")
    node.kill()
    shutil.rmtree(bucket)

    restored = new_node("restored", QUORUMLOG_OBJECT_STORAGE=str(tmp_path / "copy"))
    done = run_with(RELEASE_0_3, "-m", "quorumlog", "restore", tmp_path / "before", restored.data)
    assert done.returncode == 0, done.stderr
    restart(restored, RELEASE_0_3)
    with Client(restored.listen, connect_timeout_s=60) as client:
        assert values(client, "t") == [b"old", b"new"]


def test_release_0_3_runs_on_the_copy_of_a_directory_from_before_the_raise(new_node, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / SETTINGS_NAME).write_text('initial_feature_level = "0.3"')
    copy = new_node("copy")
    with quorumlog.connect(tmp_path / "data", exclusive=True) as client:
        client.table("config").put("mode", b"fast")
        with client.lock("l"):
            client.backup(copy.data)
    restart(copy, RELEASE_0_3)
    with Client(copy.listen, connect_timeout_s=60) as client:
        assert client.table("config").get("mode").value == b"fast"
        client.table("config").put("mode", b"slow")


@from_release_0_4_on
def test_a_release_runs_on_a_new_directory_and_restores_its_backups(new_node, tmp_path, earlier):
    node = new_node("a", "--initial-feature-level", level_of(level_text(earlier)))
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


def test_release_0_3_uses_a_shared_directory_until_the_level_is_raised(tmp_path):
    def use_with(release):
        wait_for("the end of the last process", lambda: not is_served(str(tmp_path)), 60)
        return run_with(release, "-c", IN_A_SHARED_DIRECTORY, tmp_path)

    (tmp_path / SETTINGS_NAME).write_text('initial_feature_level = "0.3"')
    printed = [use_with(release).stdout for release in (None, RELEASE_0_3)]
    assert printed == [f"{MARK} 0.3\n", f"{MARK}3 0.3\n"]
    wait_for("the end of the last process", lambda: not is_served(str(tmp_path)), 60)
    with quorumlog.connect(f"file:{tmp_path}") as client:
        assert client.raise_feature_level() == "0.6"
    assert REFUSALS[0, 3] in use_with(RELEASE_0_3).stderr
    assert use_with(None).stdout == f"{MARK}3{MARK} 0.6\n"


@from_release_0_4_on
def test_a_release_uses_a_new_shared_directory(tmp_path, earlier):
    level = level_of(level_text(earlier))
    (tmp_path / SETTINGS_NAME).write_text(f'initial_feature_level = "{level}"')
    for release in (None, RELEASES[earlier], None):
        printed = run_with(release, "-c", IN_A_SHARED_DIRECTORY, tmp_path).stdout
        wait_for("the end of its process", lambda: not is_served(str(tmp_path)), 60)
    _, minor = earlier
    assert printed == f"{MARK}{minor}{MARK} {level}\n"


def test_release_0_1_refuses_a_directory_of_level_0_2(new_node):
    node = new_node("a")
    restart(node, RELEASE_0_1)
    restart(node)
    use(node, 0)
    assert succeed_json([node.listen], "cluster", "status")["feature_level"] == "0.2"
    node.terminate(60)
    assert_is_refused(node, RELEASE_0_1, "Is a directory")


@with_earlier_levels
def test_a_node_that_has_gone_back_prevents_the_raise_and_cannot_join_later(new_node, earlier):
    commit = RELEASES[earlier]
    first = new_node("first", "--initial-feature-level", level_of(level_text(earlier)))
    old = new_node("old", "--join", first.gossip)
    restart(first)
    restart(old, commit)
    with Client(first.listen) as client:
        with pytest.raises(UnsafeChange, match=f"old runs {level_text(earlier)}"):
            client.raise_feature_level()
        restart(old)
        wait_for("the upgrade", lambda: client.cluster_status().available_feature_level == "0.6")
    # The metadata has no chance to learn of this before the raise.
    first.pause()
    old.kill()
    old.start(settings_of(commit))
    wait_for("the start", lambda: old.output.read_text().count("node_started") == 3, 60)
    first.resume()
    with Client(first.listen) as client:
        with pytest.raises(UnsafeChange, match="old"):
            client.raise_feature_level()
        old.wait_serving(90)
        restart(old)
        wait_for("the raise", lambda: is_raised(client), 60)
        late = new_node("late", "--join", first.gossip)
        late.start(settings_of(commit))
        wait_for("the refusal", lambda: "has feature level 0.6" in late.last_output(), 90)
        assert {node.name for node in client.cluster_status().nodes} == {"first", "old"}
    restart(late)


def is_raised(client):
    try:
        return client.raise_feature_level() == "0.6"
    except UnsafeChange:
        return False


def test_tables_that_release_0_1_has_turned_into_topics_are_repaired(new_node):
    node = new_node("a")
    restart(node, RELEASE_0_2)
    use(node, 0)
    restart(node, RELEASE_0_1)
    succeed([node.listen], "topic", "create", "plain")
    restart(node)
    (repair,) = (each for each in examples(PAGE) if "--table on" in each.content)
    with Client(node.listen) as client:
        with pytest.raises(InvalidArgument, match="not a table"):
            client.table("config").get("round")
        with pytest.raises(InvalidArgument, match="raise-level"):
            client.alter_topic("config", config={"table": True})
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
