"""A consumer group's dead letters, redrives and finished ranges pass between releases."""

import os
import subprocess
import sys

import pytest

import quorumlog
from upgrade.release import RELEASE_0_6, RELEASE_0_7, source_of

REJECT_ONE = """
import sys, quorumlog
from quorumlog.eventstore import NewEvent

def handle(record):
    print(record.offset)
    raise quorumlog.Reject("no")

with quorumlog.connect(sys.argv[1]) as client:
    client.event_store("s").append("a", NewEvent({}, "e"))
    with client.consumer("s", group="g", follow=False) as consumer:
        consumer.work(handle, dead_letter_topic="dead")
    assert client.group("g").describe().lag == 0
"""


@pytest.mark.long
def test_its_dead_letters_are_redriven_and_it_keeps_a_redrive(tmp_path):
    address, versions = f"file:{tmp_path}?exclusive=1", []
    environment = os.environ | {"PYTHONPATH": str(source_of(RELEASE_0_6))}

    def work(client):
        with client.event_store("s").group_consumer("g", follow=False) as consumer:
            consumer.work(
                lambda each: versions.append(each.value.version), dead_letter_topic="dead"
            )

    for offset in range(2):
        command = [sys.executable, "-c", REJECT_ONE, address]
        assert subprocess.check_output(command, env=environment) == b"%d\n" % offset
        with quorumlog.connect(address) as client:
            work(client)
            assert versions == list(range(offset))
            assert client.group("g").describe().dead_letters == {"s": 1}
            assert client.group("g").redrive("s") == 1


REPEAT_FIRST = """
import sys, quorumlog

with quorumlog.connect(sys.argv[1]) as client:
    with client.consumer("t", group="g", auto_commit_s=None) as consumer:
        records = [next(consumer) for _ in range(2)]
        if sys.argv[2] == "commits":
            consumer.commit(records[0])
"""


@pytest.mark.long
@pytest.mark.parametrize("commits", ["commits", "does not"])
@pytest.mark.parametrize("release", [RELEASE_0_6, RELEASE_0_7])
def test_work_repeats_the_records_after_those_that_its_loop_has_repeated(
    tmp_path, release, commits
):
    address, finished = f"file:{tmp_path}?exclusive=1", []

    def all_but_the_first(record):
        if record.offset == 0:
            raise quorumlog.RetryLater
        finished.append(record.offset)
        if record.offset == 3:
            consumer.stop()

    with quorumlog.connect(address) as client:
        client.create_topic("t")
        with client.producer("t") as producer:
            producer.send_many((key, b"") for key in ("waits", "k", "k", "k"))
        with client.consumer("t", group="g") as consumer:
            consumer.work(all_but_the_first, concurrency=2)
    environment = os.environ | {"PYTHONPATH": str(source_of(release))}
    subprocess.run(
        [sys.executable, "-c", REPEAT_FIRST, address, commits], env=environment, check=True
    )
    with (
        quorumlog.connect(address) as client,
        client.consumer("t", group="g", follow=False) as again,
    ):
        again.work(lambda record: finished.append(record.offset))
    assert [each for each in finished if each] == [1, 2, 3] * 2


REJECT_ALL = """
import sys, quorumlog

with quorumlog.connect(sys.argv[1]) as client:
    with client.consumer("t", group="g", follow=False) as consumer:
        consumer.work(lambda record: 1 / 0, dead_letter_topic="dead")
"""


@pytest.mark.long
@pytest.mark.parametrize("is_same_topic", [True, False])
def test_its_dead_letters_end_only_when_their_records_are_finished(tmp_path, is_same_topic):
    address = f"file:{tmp_path}?exclusive=1"

    def work(client, handler):
        with client.consumer("t", group="g", follow=False) as consumer:
            consumer.work(handler, dead_letter_topic="dead")

    with quorumlog.connect(address) as client:
        client.create_topic("t")
        client.append_at("t", 0, 0, [b""])
        work(client, lambda record: 1 / 0)
        client.append_at("t", 0, 1, [b""])
    environment = os.environ | {"PYTHONPATH": str(source_of(RELEASE_0_7))}
    subprocess.run([sys.executable, "-c", REJECT_ALL, address], env=environment, check=True)
    with quorumlog.connect(address) as client:
        if is_same_topic:
            client.group("g").reset("t", 0)
        else:
            client.delete_topic("t")
            client.create_topic("t")
            client.append_at("t", 0, 0, [b"", b""])
        work(client, lambda record: None)
        assert len(list(client.group("g").dead_letters("t"))) == (0 if is_same_topic else 2)
