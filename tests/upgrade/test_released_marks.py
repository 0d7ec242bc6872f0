"""This release keeps what release 0.8 added to the tables of groups and queues.

``make_marks.py`` has written it with the code of that release.
"""

import asyncio

import pytest

from examples.local_cluster import free_address
from quorumlog import Client
from quorumlog.cli.main import run
from quorumlog.server.kafka.groups.timing import SESSION
from quorumlog.server.kafka.wire.codes import Code
from support.kafka_groups import NewMember, committed, settings_of
from support.kafka_wire import connected
from support.waiting import until
from upgrade.make_marks import (
    DEAD,
    LOST_JOBS,
    REDRIVEN,
    SESSION_MS,
    WAITING,
    own_the_partition,
)
from upgrade.opening import running_node
from upgrade.release import extract_data
from upgrade.test_stored_formats import IGNORED_BY_RELEASE_0_7

pytestmark = pytest.mark.long


@pytest.fixture(params=["0.8"])
def data(request, tmp_path):
    extract_data(request.param, tmp_path)
    return tmp_path / "marks"


def test_the_archive_has_each_format_that_the_release_added(data):
    stored = b"".join(path.read_bytes() for path in data.glob("stopped/groups/*/*.log"))
    names = [*(each.removeprefix("key ") for each in IGNORED_BY_RELEASE_0_7), "quorumlog-commit"]
    assert [name for name in names if name.encode() not in stored] == []


@pytest.mark.parametrize("name", ["stopped", "killed", "restored"])
def test_groups_and_queues_continue_where_they_were(data, name):
    if name == "restored":
        assert run(["cluster", "restore", str(data / "backups"), str(data / name)]) == 0
    kafka = free_address()
    with running_node(data / name, kafka=kafka) as address, Client(address) as client:
        check_group(client)
        check_queue(client)
        check_lost_jobs(client)
        asyncio.run(check_kafka_group(kafka, int((data / "epoch").read_text())))


def dead_letters(group):
    return [each.record.offset for each in group.dead_letters("orders")]


def check_group(client):
    group, handled = client.group("billing"), []
    assert dead_letters(group) == [DEAD]
    with client.consumer("orders", group="billing", follow=False) as consumer:
        consumer.work(handled.append, dead_letter_topic="dead")
    assert [(each.offset, each.is_redriven) for each in handled] == [(REDRIVEN, True)]
    assert dead_letters(group) == [DEAD, WAITING]  # the skip
    assert group.describe().lag == 0


def check_queue(client):
    group = client.group("workers")
    assert dead_letters(group) == [DEAD]
    stuck = [each for partition in group.describe().partitions for each in partition.stuck]
    assert [(each.offset, each.reason) for each in stuck] == [(WAITING, "the bank is closed")]
    with client.queue("orders", "workers") as queue:
        alone = queue.get(60)
        alone.accept()
        assert group.redrive("orders") == 1
        other = queue.get(60)
        other.accept()
    assert [(it.offset, it.is_redriven) for it in (alone, other)] == [
        (REDRIVEN, True),
        (DEAD, True),
    ]


def check_lost_jobs(client):
    def lost():
        return sum(each.deleted for each in client.group("late").describe().partitions)

    assert lost() == LOST_JOBS
    client.group("late").accept_loss("trimmed")
    assert lost() == 0


async def check_kafka_group(kafka, last_epoch):
    async def has_left():
        return await member.beat(epoch=-1) in (Code.NONE, Code.UNKNOWN_MEMBER_ID)

    async with connected(kafka) as wire:
        member = NewMember(wire, "a")
        await until(has_left, 90)
        successor = await own_the_partition(wire, "b")
        assert successor.epoch > last_epoch
        assert (await committed(wire))[0][0] == 3
        assert (await settings_of(wire))[SESSION][0] == SESSION_MS
