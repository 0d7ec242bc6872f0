"""Writes what release 0.6 added to the stored data: the loss guard and the lost offsets.

``make_data.py`` calls it.
"""

import json
import shutil
from contextlib import ExitStack
from pathlib import Path

import quorumlog
from examples.local_cluster import free_address
from quorumlog import Client
from quorumlog.cli.main import run as run_in_process
from quorumlog.eventstore import NewEvent
from support.command_line import run, succeed
from support.waiting import wait_for
from upgrade.make_recovery import WAIT_S, started
from upgrade.make_storage import send

TOPICS = {"guarded": {}, "limited": {"retention_records": 1000}, "trimmed": {}}


def recover(servers):
    command = ("cluster", "recover-partitions")
    wait_for(
        "the plan",
        lambda: run(servers, *command, "--dry-run").stdout.count(": continues") == len(TOPICS),
        WAIT_S,
    )
    succeed(servers, *command, "--yes")
    succeed(servers, "cluster", "remove", "lost", "--yes")


def lost_ranges(client):
    return {
        topic: [[lost.start, lost.stop] for lost in client.lost_offsets(topic, 0)]
        for topic in TOPICS
    }


def write_recovered(root, scratch):
    """One of two nodes is lost. The other is copied after a kill, and after a clean stop."""
    with ExitStack() as stack:
        survivor = started(stack, scratch / "survivor", free_address(), free_address())
        survivor.wait_serving(WAIT_S)
        addresses = free_address(), free_address()
        lost = started(stack, scratch / "lost", *addresses, "--join", survivor.gossip)
        lost.wait_serving(WAIT_S)
        with Client(survivor.listen, request_timeout_s=WAIT_S) as client:
            for topic, config in TOPICS.items():
                client.create_topic(topic, replicas=2, config={"fsync": "interval", **config})
                send(client, topic, b"before")
            lost.kill()
            recover([survivor.listen])
            wait_for("the removal", lambda: len(client.cluster_status().nodes) == 1, WAIT_S)
            client.alter_topic("limited", config={"loss_guard": False})
            for topic in TOPICS:
                send(client, topic, b"after")
            # The command that moves the start repeats the lost range.
            client.delete_before("trimmed", 0, client.offset("trimmed", 0, "latest") - 1)
            (root / "lost.json").write_text(json.dumps(lost_ranges(client)))
        succeed([survivor.listen], "cluster", "backup", str(root / "backups"))
        survivor.kill()
        shutil.copytree(survivor.data, root / "killed")
        survivor.start()
        survivor.wait_serving(WAIT_S)
        with Client(survivor.listen, request_timeout_s=WAIT_S) as client:
            lost_ranges(client)  # waits for the partitions
        assert survivor.terminate(WAIT_S) == 0
    shutil.move(survivor.data, root / "stopped")


def write_repaired(directory):
    """An event store loses its only log, and continues after ``log repair``."""
    with quorumlog.connect(directory, exclusive=True) as client:
        client.event_store("shop").append("a", NewEvent(100, "paid"))
    for segment in directory.glob("groups/1/*.log"):
        segment.unlink()
    assert run_in_process(["log", "repair", str(directory), "--yes"]) == 0
    with quorumlog.connect(directory, exclusive=True) as client:
        client.event_store("shop").append("a", NewEvent(1, "paid"))


def write_losses(root: Path) -> None:
    root.mkdir()
    scratch = root.parent / "scratch"
    write_recovered(root, scratch)
    shutil.rmtree(scratch)
    write_repaired(root / "repaired")
