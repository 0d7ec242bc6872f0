"""Retention has passed a reader: no run hides that, and the description of a group shows it."""

import pytest

import quorumlog
from quorumlog import OffsetOutOfRange

BOUNDED = {
    "group": lambda client, **options: client.consumer("in", group="g", follow=False, **options),
    "group of topics": lambda client, **options: client.consumer(
        ["idle", "in"], group="g", follow=False, **options
    ),
    "group of a prefix": lambda client, **options: client.consumer(
        "i*", group="g", follow=False, **options
    ),
    "checkpoint": lambda client, **options: client.consumer(
        "in", checkpoint="g", follow=False, **options
    ),
    "checkpoint with an end": lambda client, **options: client.consumer(
        "in", checkpoint="g", end="latest", **options
    ),
    "checkpoint of topics": lambda client, **options: client.consumer(
        ["idle", "in"], checkpoint="g", follow=False, **options
    ),
    "checkpoint of a prefix": lambda client, **options: client.consumer(
        ["i*"], checkpoint="g", follow=False, **options
    ),
}


@pytest.fixture
def client():
    with quorumlog.connect("memory:") as client:
        client.create_topic("idle")
        client.create_topic("in", partitions=2)
        yield client


def send(client, count, partition=1):
    with client.producer("in") as producer:
        for _ in range(count):
            producer.send(b"scan", partition=partition)


def work(consumer):
    records = []
    consumer.work(records.append)
    return records


def run(client, kind="group", read=work):
    options = {} if read is work else {"auto_commit_s": 5}
    with BOUNDED[kind](client, **options) as consumer:
        return [record.offset for record in read(consumer)]


def deleted(client):
    return [each.deleted for each in client.group("g").describe().partitions]


@pytest.mark.parametrize("read", [work, list])
@pytest.mark.parametrize("kind", BOUNDED)
def test_a_bounded_run_raises_although_the_partition_is_empty(client, kind, read):
    send(client, 1)
    assert run(client, kind) == [0]
    send(client, 9)
    client.delete_before("in", 1, 10)
    for _ in range(2):
        with pytest.raises(OffsetOutOfRange, match="partition 1 of 'in': offset 1 "):
            run(client, kind, read)


@pytest.mark.parametrize("kind", BOUNDED)
def test_a_bounded_run_ends_if_only_read_or_earlier_records_were_deleted(client, kind):
    send(client, 3)
    client.delete_before("in", 1, 3)
    assert run(client, kind) == []
    send(client, 1)
    assert run(client, kind) == [3]
    client.delete_before("in", 1, 4)
    assert run(client, kind) == []


@pytest.mark.parametrize("read", [work, list])
def test_a_seek_accepts_the_loss_for_later_runs(client, read):
    run(client)
    send(client, 10)
    client.delete_before("in", 1, 10)
    assert deleted(client) == [0, 10]
    with client.consumer("in", group="g", follow=False, auto_commit_s=5) as consumer:
        with pytest.raises(OffsetOutOfRange):
            read(consumer)
        consumer.seek("in", 1, "earliest")
        assert read(consumer) == []
    assert deleted(client) == [0, 0]
    assert run(client) == []


def test_a_partition_without_a_committed_offset_is_not_out_of_range(client):
    run(client)
    client.alter_topic("in", partitions=3)
    send(client, 3, partition=2)
    client.delete_before("in", 2, 3)
    assert deleted(client) == [0, 0, 0]
    assert run(client) == []


@pytest.mark.parametrize("kind", [kind for kind in BOUNDED if kind.startswith("group")])
def test_a_group_notices_a_loss_in_an_added_partition(client, kind):
    send(client, 1)
    run(client, kind)
    client.alter_topic("in", partitions=4)
    send(client, 5, partition=2)
    client.delete_before("in", 2, 3)
    for _ in range(2):
        assert deleted(client)[-4:] == [0, 0, 3, 0]
        with pytest.raises(OffsetOutOfRange, match="partition 2 of 'in': offset 0 "):
            run(client, kind)
    client.group("g").reset("in", "earliest", partitions=[2])
    assert run(client, kind) == [3, 4]


def test_resets_of_some_partitions_of_a_new_topic_are_no_loss_in_the_others(client):
    with client.consumer("idle", group="g", follow=False) as consumer:
        work(consumer)
    send(client, 5)
    client.delete_before("in", 1, 3)
    for _ in range(2):
        client.group("g").reset("in", "earliest", partitions=[0])
    assert deleted(client) == [0, 0, 0]
    assert run(client) == [3, 4]


def test_a_checkpoint_of_some_partitions_has_no_loss_in_the_others(client):
    send(client, 1, partition=0)
    send(client, 5)
    client.delete_before("in", 1, 3)
    with client.consumer("in", checkpoint="g", partitions=[0], follow=False) as consumer:
        work(consumer)
    assert run(client, "checkpoint") == [3, 4]
