"""``quorumlog cluster recover`` makes a new cluster of the only node that is left."""

import asyncio
import json
import os
import shutil
import socket
from contextlib import asynccontextmanager, closing, suppress
from random import Random
from types import SimpleNamespace

import pytest

from quorumlog import AsyncClient, Client, Rule
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog.backups.contents import read_metadata
from quorumlog.backups.recovery import Recovery, recover_node
from quorumlog.errors import Corrupt, QuorumlogError, UnsafeChange, UnusableDirectory
from quorumlog.log.config import LogConfig
from quorumlog.log.log import Log
from quorumlog.replication.catch_up.resync import ResyncMarker, write_marker
from quorumlog.replication.journal.files import empty_journal
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from quorumlog.server.node.storage import DataDirectory
from quorumlog.testing import Cluster
from sim.disk import SimDisk, SimulatedCrash
from support.certificates import Issuer, flags_of, settings_of
from support.command_line import run, succeed, succeed_json
from support.permissions import token_settings
from support.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ORDERS = [b"%d " % number + b"x" * 50_000 for number in range(25)]


def numbers_of(client):
    with client.lock("job") as lock:
        return client.table("settings").put("counter", b""), lock.token


def wait_in_sync(client):
    wait_for("all replicas", lambda: not client.cluster_status().problems)


def metadata_in(directory, scratch):
    source = f"{directory}/groups/0"
    return read_metadata(SystemDisk(), source, str(scratch), LogConfig(), SystemClock())[0]


@pytest.fixture(scope="module")
def disaster(tmp_path_factory):
    """The survivor is killed first, so that it lacks the last writes of its cluster."""
    directory = tmp_path_factory.mktemp("disaster")
    with Cluster(directory=directory / "nodes") as cluster, cluster.client() as client:
        survivor, second, third = cluster.nodes
        client.create_topic("orders", partitions=1, segment_bytes=1 << 20)
        client.create_topic("elsewhere", partitions=1, replicas=1)
        succeed(
            cluster.servers, "cluster", "move", "elsewhere", "0", "--to", "node-2", "--wait", "30"
        )
        client.table("settings").put("colour", b"red")
        numbers_of(client)
        with client.producer("orders") as producer:
            for value in ORDERS[:-1]:
                producer.send(value)
            succeed(cluster.servers, "consume", "orders", "--group", "billing", "--count", "7")
            succeed(cluster.servers, "cluster", "drain", "node-1", "--wait", "30")
            succeed(cluster.servers, "cluster", "drain", "node-3", "--wait", "30")
            wait_in_sync(client)
            # The acknowledgement then needs the survivor, which gets no further batch.
            third.kill()
            producer.send(ORDERS[-1])
            survivor.kill()
            third.restart()
            producer.send(b"lost")
        numbers = [numbers_of(client) for _ in range(3)][-1]
        with client.producer("orders") as producer:
            producer.send(b"lost too")
        client.close()
        second.kill()
        third.kill()
        metadata = metadata_in(second.data_dir, directory / "scratch")
        # Within the block, which keeps the ports of the lost nodes reserved.
        yield SimpleNamespace(
            data=survivor.data_dir,
            numbers=numbers,
            orders=metadata.topic("orders").partitions[0].group,
            next_producer_id=metadata.next_producer_id,
        )


@pytest.fixture
def data(disaster, tmp_path):
    return shutil.copytree(disaster.data, tmp_path / "data")


def recover(data, *flags):
    return run([], "cluster", "recover", "--data-dir", str(data), *flags)


@asynccontextmanager
async def running(data, **settings):
    addresses = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0", "http": "off"}
    async with Node(NodeConfig(data_dir=data, **addresses | settings)) as node:
        yield node


async def values_of(client, topic):
    async with client.consumer(topic, start="earliest", follow=False) as consumer:
        return [record.value async for record in consumer]


def open_log(disk, directory):
    return closing(Log.open(disk, str(directory), LogConfig(), SystemClock(), is_complete=True))


async def test_the_survivor_serves_all_that_it_had_and_no_number_goes_back(disaster, data):
    # The last batch may be only in the journal, where the recovery has to find it too.
    copy = shutil.copytree(data, data.parent / "copy")
    empty_journal(SystemDisk(), str(copy / "groups"), SystemClock(), None)
    with open_log(SystemDisk(), copy / f"groups/{disaster.orders}") as log:
        assert log.committed_offset() < log.end_offset == len(ORDERS)

    result = succeed_json([], "cluster", "recover", "--data-dir", str(data), "--yes")

    assert (result["done"], result["missing"]) == (True, ["elsewhere/0"])
    assert result["end_offsets"]["orders/0"] == len(ORDERS)
    assert [each["name"] for each in result["lost_nodes"]] == ["node-2", "node-3"]
    assert metadata_in(data, data.parent / "scratch").next_producer_id > disaster.next_producer_id
    async with running(data) as node, AsyncClient(node.address) as client:
        status = await client.cluster_status()
        assert status.cluster_id == result["cluster_id"] != result["old_cluster_id"]
        assert await values_of(client, "orders") == ORDERS
        assert await values_of(client, "elsewhere") == []
        assert (await client.table("settings").get("colour")).value == b"red"
        assert (await client.group("billing").describe()).partitions[0].position == 7
        revision, token = disaster.numbers
        assert await client.table("settings").put("counter", b"") > revision
        async with client.lock("job") as lock:
            assert lock.token > token
    succeed([], "log", "verify", str(data))


def test_no_record_is_copied(disaster, data):
    def inodes(pattern):
        paths = data.glob(f"{pattern}/{disaster.orders}/*.log")
        return {path.stat().st_ino for path in paths if b"x" * 1000 in path.read_bytes()}

    def confirm(plan):
        assert len(inodes("groups")) > 1
        assert inodes("groups.recovered") == inodes("groups")
        return True

    assert recover_node(NodeConfig(data_dir=data), confirm).is_done
    assert not list(data.glob("groups.recover*"))


def test_without_consent_the_command_only_says_what_may_be_lost(data):
    # The records of the journal go to their segments, as at a start of the node.
    names = sorted(set(os.listdir(data)) - {"groups.journal"})
    identity = (data / "node.json").read_text()
    result = recover(data)
    assert result.returncode == 1
    assert "lost: all of elsewhere/0" in result.stdout
    assert "--yes" in result.stdout
    assert json.loads(recover(data, "--json").stdout)["done"] is False
    assert (sorted(os.listdir(data)), (data / "node.json").read_text()) == (names, identity)


async def test_a_repeated_recovery_changes_nothing(data):
    assert recover(data, "--yes").returncode == 0
    identity = json.loads((data / "node.json").read_text())
    for _ in range(2):
        result = json.loads(recover(data, "--yes", "--json").stdout)
        assert (result["done"], result["cluster_id"]) == (True, identity["cluster_id"])
        async with running(data):
            pass


def test_logs_that_are_not_used_are_kept(disaster, data):
    orders = data / f"groups/{disaster.orders}"
    shutil.copytree(orders, f"{orders}.damaged-1")
    write_marker(SystemDisk(), str(orders), ResyncMarker(0, 1, "damage"))
    result = json.loads(recover(data, "--yes", "--json").stdout)
    assert f"{orders.name}.damaged-1" in os.listdir(result["unused"])
    assert "orders/0: may be far behind, because it was being copied" in result["notes"]


def test_damage_is_reported_and_stops_the_recovery_only_if_a_log_does_not_open(disaster, data):
    orders = data / f"groups/{disaster.orders}"
    first, second, *_ = sorted(orders.glob("*.log"))
    with first.open("r+b") as file:
        file.seek(100_000)
        file.write(b"damage")
    assert "orders/0: was not checked" in recover(data).stdout
    second.unlink()
    assert f"move {orders} out of" in recover(data, "--yes").stderr
    orders.rename(data.parent / "orders")
    assert json.loads(recover(data, "--yes", "--json").stdout)["missing"] == [
        "elsewhere/0",
        "orders/0",
    ]


def test_a_directory_without_a_node_or_its_metadata_is_refused(data, tmp_path):
    assert "not the data directory of a node" in recover(tmp_path / "none", "--yes").stderr
    assert not (tmp_path / "none").exists()
    shutil.rmtree(data / "groups/0")
    assert "no complete copy of the cluster's metadata" in recover(data, "--yes").stderr


def address_of_a_lost_node(data):
    voters = json.loads((data / "node.json").read_text())["voters"]
    return next(each["address"] for each in voters if each["name"] == "node-2")


def listener_at(address):
    host, _, port = address.rpartition(":")
    return socket.create_server((host, int(port)))


def test_an_unknown_process_at_the_address_of_a_node_counts_as_that_node(data):
    with listener_at(address_of_a_lost_node(data)):
        assert "--assume-lost node-2" in recover(data, "--yes").stderr
        assert recover(data, "--yes", "--assume-lost", "node-2").returncode == 0


async def test_a_new_node_at_the_address_of_a_lost_one_is_no_obstacle(data, tmp_path):
    async with running(tmp_path / "new", listen=address_of_a_lost_node(data)):
        assert (await asyncio.to_thread(recover, data, "--yes")).returncode == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_another_user_than_that_of_the_node_is_refused(data):
    os.chown(data / "node.json", 12345, -1)
    assert "run this command as that user" in recover(data, "--yes").stderr


def test_a_node_that_returns_during_the_question_stops_the_recovery(data):
    listeners = []

    def confirm(plan):
        listeners.append(listener_at(address_of_a_lost_node(data)))
        return True

    with pytest.raises(UnsafeChange, match="node-2"):
        recover_node(NodeConfig(data_dir=data), confirm)
    listeners[0].close()
    assert not list(data.glob("groups.recover*"))


async def test_a_secure_cluster_is_refused_while_nodes_run_and_keeps_its_permissions(tmp_path):
    issuer, keys = Issuer(tmp_path / "certs"), str(tmp_path / "keys.toml")
    succeed([], "log", "new-key", keys)
    settings = settings_of(issuer.node) | token_settings(tmp_path) | {"keys": keys}
    config = tmp_path / "node.toml"
    config.write_text("".join(f'{name} = "{value}"\n' for name, value in settings.items()))
    flags = "--yes", "--config", str(config)
    with Cluster(directory=tmp_path / "nodes", **settings) as cluster:
        first, second, third = cluster.nodes
        with cluster.client() as client:
            client.table("settings").put("colour", b"red")
            token = client.permissions.create_token("ops")
            client.permissions.add(*Rule.operator("ops"))
            client.permissions.enable()
            wait_in_sync(client)
        third.kill()
        with Client(first.address, tls=issuer.client, token=token) as client:
            client.table("settings").put("colour", b"green")
        second.kill()
        (tmp_path / "token").write_text(token)
        status = "cluster", "status", *flags_of(issuer.client), f"--token-file={tmp_path}/token"
        wait_for("the advice", lambda: "cluster recover" in run([first.address], *status).stdout)
        assert "stop the node first" in recover(first.data_dir, *flags).stderr
        first.kill()
        second.restart()
        assert "node-2 still responds" in recover(first.data_dir, *flags).stderr
        assert "cannot be identified" in recover(first.data_dir, "--yes", "--keys", keys).stderr
        second.kill()
        assert "key" in recover(first.data_dir, "--yes").stderr
        assert recover(first.data_dir, *flags).returncode == 0
    async with running(first.data_dir, **settings) as node:
        async with AsyncClient(node.address, tls=issuer.client, token=token) as client:
            assert (await client.table("settings").get("colour")).value == b"green"
        async with AsyncClient(node.address, tls=issuer.client) as client:
            with pytest.raises(QuorumlogError, match="token"):
                await client.table("settings").get("colour")


def simulated(data):
    disk = SimDisk(Random(0))
    for path in sorted(data.rglob("*")):
        name = f"/data/{path.relative_to(data)}"
        if path.is_dir():
            disk.make_directory(name)
        else:
            disk.open(name, create=True).write_at(0, [path.read_bytes()])
    return disk.copy()


def recover_on(disk):
    return Recovery(disk, SystemClock(), "/data", None).run(lambda *_: None, lambda _: True)


def state_of(disk, group):
    """The cluster that a node would start in, and the last index and the records of a log."""
    data = DataDirectory.open(disk, "/data")
    data.release()
    with suppress(Corrupt):  # for the logs that the test has removed
        empty_journal(disk, "/data/groups", SystemClock(), None)
    with open_log(disk, f"/data/groups/{group}") as log:
        records = sum(batch.header.record_count for batch in log.batches(log.start_index))
        return data.identity.cluster_id, log.last_index, records


@pytest.mark.parametrize("failure", ["crash", "error"])
def test_after_a_failure_of_a_write_the_node_is_old_or_new_or_refuses_to_start(
    disaster, data, failure
):
    for directory in data.glob("groups/[0-9]*"):
        # Fewer logs need fewer rounds, and closed ones have no preallocated space.
        if int(directory.name) > disaster.orders + 2:
            shutil.rmtree(directory)
        else:
            with open_log(SystemDisk(), directory):
                pass
    image, seen = simulated(data), set()
    old_cluster, old_index, records = old = state_of(image.copy(), disaster.orders)
    recover_on(whole := image.copy())
    # A sample of the writes that build the logs, and all of those that swap them.
    swap = whole.changes - 30
    for change in (*range(1, swap, 17), *range(swap, whole.changes + 1)):
        disk = image.copy()
        (disk.fail_at if failure == "error" else disk.crash_before)(change)
        with suppress(SimulatedCrash, OSError, QuorumlogError):
            recover_on(disk)
        (disk.crash if failure == "crash" else disk.kill)()
        try:
            found = state_of(disk.copy(), disaster.orders)
            assert found == old or (found[0] != old_cluster and found[1] > old_index), change
            seen.add("old" if found == old else "new")
        except UnusableDirectory as error:
            seen.add(str(error))
        assert recover_on(disk).is_done
        disk.crash()
        cluster, *rest = state_of(disk, disaster.orders)
        assert (cluster != old_cluster, *rest) == (True, old_index + 1, records), change
        assert not [name for name in disk.list_directory("/data") if ".recover" in name], change
    assert seen - {"new"} == {
        "old",
        "the recovery of /data was interrupted: run `quorumlog cluster recover` again to "
        "complete it",
    }
