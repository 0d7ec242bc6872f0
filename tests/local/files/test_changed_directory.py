"""A client that has seen one store refuses any other one at its path, and creates none."""

import filecmp
import json
import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

import quorumlog
from quorumlog import ABSENT, DirectoryChanged
from quorumlog.client import renewer
from quorumlog.client.directory.connector import connector_of
from quorumlog.client.known_store import KnownStore
from quorumlog.eventstore import NewEvent
from quorumlog.protocol.shared_directory import is_served, signature
from support.shared_directories import delete_in_one_step
from support.waiting import wait_for
from upgrade.release import RELEASE_0_3, environment_of

pytestmark = pytest.mark.cluster


def sell(client, seat):
    client.event_store("seats").append(seat, NewEvent({}, "Sold"), expected=ABSENT)


def without_sockets(directory, names):
    return [name for name in names if name.endswith(".sock")]


def copy(source, target):
    """Copy a directory whose node is idle. Files that are in the way are overwritten in place."""
    shutil.copytree(source, target, ignore=without_sockets, dirs_exist_ok=True)


def contents(path):
    files = (each for each in path.rglob("*") if each.is_file() and each.name != "quorumlog.runs")
    return {each: each.read_bytes() for each in files}


def logs_in(path):
    return contents(path / "groups")


def move(path, spare):
    path.rename(path.with_name("moved"))


def delete(path, spare):
    delete_in_one_step(path)


def empty(path, spare):
    delete_in_one_step(path)
    path.mkdir()


def swap(path, spare):
    delete_in_one_step(path)
    copy(spare, path)


def overwrite(path, spare):
    copy(spare, path)


def replace_changed_files(path, spare):
    """As rsync does."""
    for file in filter(Path.is_file, spare.rglob("*")):
        target = path / file.relative_to(spare)
        if not (target.exists() and filecmp.cmp(file, target, shallow=False)):
            os.rename(shutil.copy(file, target.with_name("draft")), target)


def kill_node(path):
    os.killpg(signature(path).process_group, signal.SIGKILL)
    wait_for("the end of the node", lambda: not is_served(path))


def assert_refuses(client, text):
    with pytest.raises((DirectoryChanged, quorumlog.OutcomeUnknown), match=text):
        sell(client, "2")  # its outcome is unknown if the node ends just now
    for _ in range(2):
        with pytest.raises(DirectoryChanged, match=text):
            sell(client, "2")


_CHANGES = [
    (move, "moved or deleted"),
    (delete, "moved or deleted"),
    (empty, "moved or deleted"),
    (swap, "replaced by a copy"),
    (overwrite, "replaced by a copy"),
    (replace_changed_files, "replaced by a copy"),
]


@pytest.mark.long
@pytest.mark.parametrize("exclusive", [True, pytest.param(False, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("change", "text"), _CHANGES)
def test_a_seat_is_not_sold_twice(tmp_path, exclusive, change, text):
    path, spare = tmp_path / "data", tmp_path / "spare"
    with quorumlog.connect(path, exclusive=exclusive) as client:
        sell(client, "1")
        copy(path, spare)
        sell(client, "2")
        change(path, spare)
        existed, before = path.exists(), logs_in(path)
        assert_refuses(client, text)
    assert (path.exists(), logs_in(path)) == (existed, before)
    if existed and before:
        with quorumlog.connect(path, exclusive=True) as restarted:
            assert restarted.event_store("seats").load("1")
            sell(restarted, "2")


@pytest.mark.slow
def test_other_data_is_named_and_left_alone_and_the_old_data_can_come_back(tmp_path):
    path, other = tmp_path / "data", tmp_path / "other"
    with quorumlog.connect(other, exclusive=True) as client:
        sell(client, "other")
    with quorumlog.connect(path) as client:
        sell(client, "2")
        path.rename(tmp_path / "moved")
        other.rename(path)
        before = contents(path)
        assert_refuses(client, "replaced by other data")
        wait_for("the end of the node", lambda: not is_served(tmp_path / "moved"))
        assert contents(path) == before
        path.rename(other)
        (tmp_path / "moved").rename(path)
        with pytest.raises(quorumlog.WrongExpectedVersion):
            sell(client, "2")


@pytest.mark.slow
@pytest.mark.parametrize("is_used", [False, True])
def test_an_older_copy_is_refused_although_no_node_saw_it_come(tmp_path, is_used):
    path, spare = tmp_path / "data", tmp_path / "spare"
    with quorumlog.connect(path) as client:
        sell(client, "1")
        copy(path, spare)
        sell(client, "2")
        connector = client._client._nodes._connector
        kill_node(path)
        wait_for("the end of the connection", lambda: not connector._tasks)
        overwrite(path, spare)
        if is_used:
            with quorumlog.connect(path, exclusive=True) as newcomer:
                for seat in range(3, 20):
                    sell(newcomer, str(seat))
        assert_refuses(client, "replaced by a copy")


@pytest.mark.slow
@pytest.mark.parametrize("exclusive", [False, True])
def test_all_that_waits_or_repeats_ends_and_creates_nothing(tmp_path, exclusive):
    path = tmp_path / "data"
    with ThreadPoolExecutor(10) as pool, quorumlog.connect(path, exclusive=exclusive) as client:
        sell(client, "1")
        for topic in ("t", "produced"):
            client.create_topic(topic)
        client.append_at("t", 0, 0, [b"first"])
        client.table("k").put("k", b"")
        held = client.lock("l", ttl_s=9).acquire()
        producer = client.producer("produced")
        readers = [
            client.event_store("seats").subscribe,
            lambda: client.consumer("t", start="earliest"),
            lambda: client.consumer("t", group="group", start="earliest", auto_commit_s=5),
            lambda: client.queue("t", group="queue"),
            lambda: client.table("k").watch(start_revision=1),
            lambda: iter(lambda: producer.send(b""), "never"),
        ]
        begun = set()

        def read_for_ever(reader):
            for _ in reader():
                begun.add(reader)

        calls = [pool.submit(read_for_ever, reader) for reader in readers]
        wait_for(
            "the first items", lambda: len(begun) == len(readers) or any(it.done() for it in calls)
        )
        calls.append(pool.submit(client.lock("l").acquire))
        move(path, None)
        for call in calls:
            assert "moved or deleted" in str(call.exception(60))
        wait_for("the loss of the lock", lambda: not held.is_valid)
        producer.abort()
    assert os.listdir(tmp_path) == ["moved"]


_FORK = """
import os, shutil, sys, quorumlog

client = quorumlog.connect("file:data")
client.table("t").put("k", b"")
os.rename("data", "deleted")
shutil.rmtree("deleted")
if not os.fork():
    try:
        client.table("t").get("k")
    except quorumlog.DirectoryChanged:
        os._exit(0)
    os._exit(1)
sys.exit(os.wait()[1] != 0)
"""


@pytest.mark.slow
def test_the_child_of_a_fork_knows_the_store_of_its_parent(tmp_path):
    subprocess.run([sys.executable, "-c", _FORK], cwd=tmp_path, check=True)
    assert not os.listdir(tmp_path)


@pytest.mark.slow
def test_the_renewer_process_knows_the_store_of_its_parent(tmp_path, monkeypatch):
    path, spare, opened = tmp_path / "data", tmp_path / "spare", []
    send = renewer._Process._send

    def record(process, *line):
        opened.extend([line[2]] if line[0] == "open" else [])
        send(process, *line)

    monkeypatch.setattr(renewer, "MANY_THREADS", 1)
    monkeypatch.setattr(renewer._Process, "_send", record)
    with quorumlog.connect(path) as client:
        client.lock("l", ttl_s=100).acquire()
        wait_for("the start of the renewer", lambda: opened)
        store = KnownStore.from_json(json.loads(json.dumps(opened[0])))
        with quorumlog.Client(connector=connector_of(store)) as renewing:
            assert renewing.list_topics()
            copy(path, spare)
            swap(path, spare)
            with pytest.raises(DirectoryChanged, match="a copy"):
                renewing.list_topics()


_PROGRAM = """
import sys, quorumlog

with quorumlog.connect(sys.argv[1]) as client:
    for line in sys.stdin:
        print(client.table("t").put(line.strip(), b"") > 0, flush=True)
"""


@contextmanager
def program_of_release_0_3(path):
    command = [sys.executable, "-c", _PROGRAM, f"file:{path}"]
    environment, pipe = os.environ | environment_of(RELEASE_0_3), subprocess.PIPE
    with subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, text=True) as process:

        def put(key):
            print(key, file=process.stdin, flush=True)
            assert process.stdout.readline() == "True\n"

        yield put


@pytest.mark.slow
def test_the_node_of_release_0_3_is_refused_in_all_modes(tmp_path):
    with program_of_release_0_3(tmp_path) as put:
        put("old")
        for mode in ("ro", "rw"):
            with (
                quorumlog.connect(tmp_path, mode=mode) as client,
                pytest.raises(quorumlog.NodeTooOld, match=r"runs release 0\.3"),
            ):
                client.table("t").get("old")


@pytest.mark.slow
def test_a_program_of_release_0_3_uses_the_node_of_this_release(tmp_path):
    with quorumlog.connect(tmp_path) as client, program_of_release_0_3(tmp_path) as put:
        sell(client, "1")
        put("old")
        assert client.table("t").get("old")


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize("mode", ["ro", "rw"])
def test_data_that_must_exist_is_not_created(tmp_path, mode, exclusive):
    for path, text in (tmp_path / "a" / "b", "does not exist"), (tmp_path, "has no data"):
        with (
            quorumlog.connect(path, mode=mode, exclusive=exclusive) as client,
            pytest.raises(quorumlog.UnusableDirectory, match=text),
        ):
            sell(client, "1")
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize("exclusive", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_client_that_only_reads_changes_no_file_although_it_could(tmp_path, exclusive):
    def files():
        return {it: it.stat().st_ctime_ns for it in (tmp_path, *tmp_path.rglob("*"))}

    with quorumlog.connect(tmp_path, exclusive=True) as writer:
        sell(writer, "1")
    before = files()
    with quorumlog.connect(f"file:{tmp_path}?mode=ro", exclusive=exclusive) as reader:
        assert reader.event_store("seats").load("1")
        with pytest.raises(quorumlog.PermissionDenied, match="without mode=ro"):
            sell(reader, "2")
        assert files() == before
        with quorumlog.connect(tmp_path, mode="rw", exclusive=exclusive) as writer:
            sell(writer, "2")
            assert reader.event_store("seats").load("2")
            with pytest.raises(quorumlog.PermissionDenied):
                sell(reader, "3")
