"""Writes what release 0.8 added to the tables of groups and queues: the marks of single dead
letters, skipped and stuck records, lost jobs, and Kafka groups of the new protocol.

``make_data.py`` calls it.
"""

import asyncio
import shutil
from pathlib import Path

from examples.local_cluster import free_address
from quorumlog import Client, Reject, RetryLater
from quorumlog.server.kafka.groups.timing import SESSION
from quorumlog.server.kafka.wire.codes import Code
from support.command_line import succeed
from support.kafka_groups import NewMember, alter_settings, commit
from support.kafka_wire import connected
from support.waiting import until, wait_for
from upgrade.opening import running_node

DISCARDED, DEAD, REDRIVEN, REPEATED, WAITING = range(5)
"""The offsets in the topic ``orders``, by what the group and the queue have done with them."""
LOST_JOBS = 2
SESSION_MS = "50000"
TEN_YEARS_S = 10 * 365 * 86_400


def write_group(client):
    """No member runs after the redrive and the skip, so both are still to be carried out."""

    def reject_all_but_the_last(record):
        if record.offset != WAITING:
            raise Reject("not an order")
        if group.describe().partitions[0].stuck:
            consumer.stop()
        raise RetryLater

    def finish_one_again(record):
        if record.offset == WAITING:
            consumer.stop()
            raise RetryLater

    group = client.group("billing")
    with client.consumer("orders", group="billing") as consumer:
        consumer.work(reject_all_but_the_last, dead_letter_topic="dead")
    group.reset("orders", REPEATED)
    with client.consumer("orders", group="billing") as consumer:
        consumer.work(finish_one_again, dead_letter_topic="dead")
    assert group.discard_dead_letters("orders", partition=0, offset=DISCARDED) == 1
    assert group.redrive("orders", partition=0, offset=REDRIVEN) == 1
    group.skip("orders", 0, WAITING)


def write_queue(client):
    group = client.group("workers")
    with client.queue("orders", "workers") as queue:
        *dead, finished, waiting = [queue.get(30) for _ in range(WAITING + 1)]
        for job in dead:
            job.reject("not an order")
        finished.accept()
        waiting.release(TEN_YEARS_S, "the bank is closed")
    wait_for("the dead letters", lambda: group.describe().dead_letters == {"orders": len(dead)})
    wait_for("the note", lambda: group.describe().partitions[0].stuck)
    assert group.discard_dead_letters("orders", partition=0, offset=DISCARDED) == 1
    assert group.redrive("orders", partition=0, offset=REDRIVEN) == 1


def write_lost_jobs(client):
    client.create_topic("trimmed")
    client.append_at("trimmed", 0, 0, [b"finished"])
    with client.queue("trimmed", "late") as queue:
        queue.get(30).accept()
    client.append_at("trimmed", 0, 1, [b"lost"] * LOST_JOBS + [b"kept"])
    client.delete_before("trimmed", 0, 1 + LOST_JOBS, force=True)
    with client.queue("trimmed", "late") as queue:
        job = queue.get(30)
        assert job.value == b"kept"
        job.accept()


async def own_the_partition(wire, member_id):
    async def owns():
        assert await member.beat() in (Code.NONE, Code.NOT_COORDINATOR)
        return member.owned

    member = NewMember(wire, member_id)
    await until(owns, 90)
    return member


async def write_kafka_group(kafka):
    """Its member never leaves."""
    async with connected(kafka) as wire:
        assert await alter_settings(wire, {SESSION: SESSION_MS}) == Code.NONE
        member = await own_the_partition(wire, "a")
        assert await commit(wire, 0, 3, (member.epoch, "a"), version=9) == Code.NONE
        return member.epoch


def write_marks(root: Path) -> None:
    root.mkdir()
    kafka = free_address()
    with running_node(root / "stopped", kafka=kafka) as address, Client(address) as client:
        client.create_topic("orders")
        client.append_at("orders", 0, 0, [b"%d" % offset for offset in range(WAITING + 1)])
        write_group(client)
        write_queue(client)
        write_lost_jobs(client)
        (root / "epoch").write_text(str(asyncio.run(write_kafka_group(kafka))))
        succeed([address], "cluster", "backup", str(root / "backups"))
        # The copy is like a disk after a crash: all acknowledged records are synced.
        shutil.copytree(root / "stopped", root / "killed", ignore=shutil.ignore_patterns("*.lock"))
