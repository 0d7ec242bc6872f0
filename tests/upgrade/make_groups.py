"""Writes what release 0.7 added to the tables of consumer groups: finished ranges and dead letters.

``make_data.py`` calls it.
"""

import shutil
from pathlib import Path

from quorumlog import Client, Reject, RetryLater
from support.command_line import succeed
from upgrade.opening import running_node

RECORDS = 20
UNFINISHED = [3, 13]
REDRIVEN = [2, 5]
DEAD = [11, 17]


def write_finished_ranges(client):
    """One key waits, while the records of all others are finished."""
    finished = []

    def handle(record):
        if record.offset in UNFINISHED:
            raise RetryLater
        finished.append(record.offset)
        if len(finished) == RECORDS - len(UNFINISHED):
            consumer.stop()

    with client.consumer("orders", group="overtaking") as consumer:
        consumer.work(handle, concurrency=2)  # with 1, no record overtakes another


def write_dead_letters(client):
    """No member runs after the redrive, so it stays unfinished."""

    def handle(record):
        if record.offset in REDRIVEN + DEAD:
            raise Reject("not an order")

    with client.consumer("orders", group="rejecting", follow=False) as consumer:
        consumer.work(handle, dead_letter_topic="dead")
    assert client.group("rejecting").redrive("orders", len(REDRIVEN)) == len(REDRIVEN)


def write_groups(root: Path) -> None:
    root.mkdir()
    with running_node(root / "stopped") as address, Client(address) as client:
        client.create_topic("orders")
        with client.producer("orders") as producer:
            for number in range(RECORDS):
                producer.send(b"%d" % number, key=b"%d" % (number % 10))
        write_finished_ranges(client)
        write_dead_letters(client)
        succeed([address], "cluster", "backup", str(root / "backups"))
        # The copy is like a disk after a crash: all acknowledged records are synced.
        shutil.copytree(root / "stopped", root / "killed", ignore=shutil.ignore_patterns("*.lock"))
