"""This release keeps the finished ranges and the groups' dead letters that release 0.7 added.

``make_groups.py`` has written them with the code of that release, and of each later one.
"""

import pytest

from quorumlog import Client
from quorumlog.cli.main import run
from upgrade.make_groups import DEAD, REDRIVEN, UNFINISHED
from upgrade.opening import running_node
from upgrade.release import extract_data

pytestmark = pytest.mark.long


@pytest.fixture(params=[pytest.param("0.7", marks=pytest.mark.slow), "0.8"])
def data(request, tmp_path):
    extract_data(request.param, tmp_path)
    return tmp_path / "groups"


@pytest.fixture(params=["stopped", "killed", "restored"])
def client(request, data):
    directory = data / request.param
    if request.param == "restored":
        assert run(["cluster", "restore", str(data / "backups"), str(directory)]) == 0
    with running_node(directory) as address, Client(address) as client:
        yield client


def handled(client, group):
    records = []
    with client.consumer("orders", group=group, follow=False) as consumer:
        consumer.work(records.append, dead_letter_topic="dead")
    assert all(record.value == b"%d" % record.offset for record in records)
    assert client.group(group).describe().lag == 0
    return [record.offset for record in records]


def test_the_archive_has_each_format_that_the_release_added(data):
    stored = b"".join(path.read_bytes() for path in data.glob("stopped/groups/*/*.log"))
    names = [b"finished/", b"letter-topic/", b"letters/", b"redriven/", b"quorumlog-group"]
    assert [name for name in names if name not in stored] == []


def test_a_member_skips_the_finished_ranges(client):
    assert handled(client, "overtaking") == UNFINISHED
    # The dead letters in that topic name the other group.
    assert client.group("overtaking").describe().dead_letters == {"orders": 0}


def test_a_group_has_its_dead_letters_and_finishes_its_redrive(client):
    group = client.group("rejecting")
    described = group.describe()
    assert (described.dead_letters, described.lag) == ({"orders": len(DEAD)}, len(REDRIVEN))
    letters = list(group.dead_letters("orders"))
    assert [each.record.offset for each in letters] == DEAD
    assert all("not an order" in each.reason for each in letters)
    assert handled(client, "rejecting") == REDRIVEN
    assert group.redrive("orders") == len(DEAD)
    assert handled(client, "rejecting") == DEAD
    assert list(group.dead_letters("orders")) == []
