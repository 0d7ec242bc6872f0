"""A client that has seen one store refuses any other one at its path, and creates none."""

import os
import shutil
import signal

import pytest

import quorumlog
from quorumlog import ABSENT, DirectoryChanged
from quorumlog.eventstore import NewEvent
from quorumlog.protocol.shared_directory import is_served, signature
from support.waiting import wait_for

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
    shutil.rmtree(path)


def empty(path, spare):
    shutil.rmtree(path)
    path.mkdir()


def swap(path, spare):
    shutil.rmtree(path)
    copy(spare, path)


def overwrite(path, spare):
    copy(spare, path)


def replace_changed_files(path, spare):
    """As rsync does."""
    for file, content in contents(spare).items() | {
        (spare / "quorumlog.runs", (spare / "quorumlog.runs").read_bytes())
    }:
        target = path / file.relative_to(spare)
        if target.exists() and target.read_bytes() != content:
            target.with_name("draft").write_bytes(content)
            target.with_name("draft").rename(target)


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
        link = client._client._nodes._connector
        kill_node(path)
        wait_for("the end of the connection", lambda: not link._tasks)
        overwrite(path, spare)
        if is_used:
            with quorumlog.connect(path, exclusive=True) as newcomer:
                for seat in range(3, 20):
                    sell(newcomer, str(seat))
        assert_refuses(client, "replaced by a copy")
