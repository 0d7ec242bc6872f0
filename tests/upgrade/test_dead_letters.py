"""A consumer group's dead letters and redrives pass between this release and release 0.6."""

import os
import subprocess
import sys

import pytest

import quorumlog
from upgrade.release import RELEASE_0_6, source_of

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
