"""Writes what release 0.5 added to the stored data, most of it after the loss of a node.

``make_data.py`` calls it.
"""

import asyncio
import json
import shutil
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import quorumlog
from examples.local_cluster import NodeProcess, free_address
from quorumlog import AsyncClient, Client, Node, NodeConfig
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.transaction_keys import IDLE
from quorumlog.server.groups.control import rows_of
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.transactions import limits
from support.command_line import run, succeed
from support.waiting import until, wait_for
from upgrade.make_storage import send
from upgrade.transactional_producer import Producer

WAIT_S = 90
PACKED_IDS = [f"sink-{number}" for number in range(10, 22)]


def followed(node):
    """The committed values in the files of a node's partitions."""
    found = []
    for replica in sorted(node.glob("groups/[1-9]*")):
        with quorumlog.follow(replica) as log:
            found += [record.value for record in log.read()]
    return found


def started(stack, directory, listen, gossip, *arguments):
    node = NodeProcess(directory.name, directory, listen=listen, gossip=gossip, arguments=arguments)
    node.start()
    stack.callback(node.kill)
    return node


def write_replicated(client):
    """A recovery of the second topic may lose records, so it skips offsets."""
    client.create_topic("synced", replicas=2)
    client.create_topic("unsynced", replicas=2, config={"fsync": "interval"})
    for topic in ("synced", "unsynced"):
        send(client, topic, b"before")


def back_up_and_recover(servers, backups):
    recover = ("cluster", "recover-partitions")
    wait_for(
        "the plan",
        lambda: run(servers, *recover, "--dry-run").stdout.count(": continues") == 2,
        WAIT_S,
    )
    succeed(servers, "cluster", "backup", str(backups), "--allow-missing", "--timeout", "5")
    succeed(servers, *recover, "--yes")


def write_nodes(root, scratch):
    """One of two nodes is lost, and an empty one starts at its address. All three are killed."""
    with ExitStack() as stack:
        survivor = started(stack, scratch / "survivor", free_address(), free_address())
        survivor.wait_serving(WAIT_S)
        client = stack.enter_context(Client(survivor.listen, request_timeout_s=WAIT_S))
        client.create_topic("healthy", replicas=1)
        send(client, "healthy", b"untouched")
        addresses = free_address(), free_address()
        lost = started(stack, scratch / "lost", *addresses, "--join", survivor.gossip)
        lost.wait_serving(WAIT_S)
        write_replicated(client)
        wait_for("the commit file", lambda: followed(lost.data).count(b"before") == 2, WAIT_S)
        lost.kill()
        back_up_and_recover([survivor.listen], root / "backups")
        claimed = started(stack, scratch / "claimed", *addresses)
        assert claimed.wait(WAIT_S) == 78, claimed.last_output()
        # Otherwise the node in a test would call an address that another test may have by then.
        succeed([survivor.listen], "cluster", "remove", "lost", "--yes")
        wait_for("the removal", lambda: len(client.cluster_status().nodes) == 1, WAIT_S)
        for topic in ("synced", "unsynced"):
            send(client, topic, b"after")
        wait_for("the commit file", lambda: followed(survivor.data).count(b"after") == 2, WAIT_S)
    for node in (survivor, lost, claimed):
        shutil.move(node.data, root / node.name)


async def write_packed_ids(directory):
    """Return the producer id and the epoch of each transactional id."""
    kafka, producers = free_address(), {}
    config = NodeConfig(data_dir=directory, listen="127.0.0.1:0", gossip="127.0.0.1:0", kafka=kafka)
    async with Node(config) as node, AsyncClient(node.address) as client:
        await client.create_topic("out")
        await client.offset("out", 0, "latest")
        for name in PACKED_IDS:
            producer = await Producer(kafka, 2, name).init()
            assert await producer.send("out", 0, name.encode()) == Code.NONE
            assert await producer.end(commits=True) == Code.NONE
            producers[name] = [producer.id, producer.epoch]
        state = node._broker.tables.table(KAFKA_TRANSACTIONS, 0).replica.state
        await until(lambda: len(list(rows_of(state, IDLE + "sink"))) == len(PACKED_IDS))
        with patch.multiple(limits, PACK_AFTER_MS=0, PACK_ABOVE_BYTES=0):
            await Producer(kafka, 2, "other").init()
            await until(lambda: not list(rows_of(state, IDLE + "sink")))
    return producers


def write_recovery(root: Path) -> None:
    root.mkdir()
    scratch = root.parent / "scratch"
    write_nodes(root, scratch)
    shutil.rmtree(scratch)
    producers = asyncio.run(write_packed_ids(root / "packed"))
    (root / "producers.json").write_text(json.dumps(producers))
