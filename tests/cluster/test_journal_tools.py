"""The commands for files, on the directory of a real node that was killed with a journal."""

import shutil

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.journal.beside_node import journaled_batches
from quorumlog.testing import Cluster
from support.command_line import run, succeed, succeed_json

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def kill_with_journal(cluster: Cluster) -> list[bytes]:
    """Return the values of each of the two partitions, of which the journal has the last."""
    (node,) = cluster.nodes
    values: list[bytes] = []
    while True:
        with cluster.client() as client, client.producer("orders") as producer:
            for _ in range(5):
                values.append(b"order %d" % len(values))
                for partition in (0, 1):
                    producer.send(values[-1], partition=partition)
                producer.flush()
        node.kill()
        journaled = journaled_batches(SystemDisk(), f"{node.data_dir}/groups", None)
        [segment] = (node.data_dir / "groups" / "1").glob("*.log")
        if len(journaled) == 2 and values[-1] not in segment.read_bytes():
            return values
        # After a pause of the machine, a partition flushes its own log, or the journal is emptied.
        node.restart()


def values_in(address: str) -> list[bytes]:
    with (
        quorumlog.connect(address) as client,
        client.consumer("orders", partitions=[0], follow=False) as consumer,
    ):
        return [record.value for record in consumer]


def test_the_commands_find_the_records_in_the_journal_of_a_killed_node(tmp_path):
    with Cluster(1, directory=tmp_path / "nodes") as cluster:
        with cluster.client() as client:
            client.create_topic("orders", partitions=2)
        values = kill_with_journal(cluster)
        data = cluster.nodes[0].data_dir
    replica = data / "groups" / "1"

    logs = succeed_json([], "log", "verify", str(data))["logs"]
    (report,) = (each for each in logs if each["directory"] == str(replica))
    assert report["batches_in_journal"]
    assert report["end_offset"] == len(values)
    assert values[-1].decode() in succeed([], "log", "dump", str(replica), "--records")
    with quorumlog.follow(replica) as follower:
        assert [record.value for record in follower.read()] == values
    assert values_in(f"file:{data}?mode=ro") == values
    succeed([], "backup", str(data), str(tmp_path / "backup"))
    with quorumlog.follow(tmp_path / "backup" / "groups" / "1") as follower:
        assert follower.end_offset == len(values)
    shutil.copytree(data, tmp_path / "copy")
    assert values_in(f"file:{tmp_path}/copy") == values

    # The groups are on another disk, and the journal is beside the link to them.
    linked = shutil.copytree(data, tmp_path / "linked")
    (linked / "groups").rename(tmp_path / "volume")
    (linked / "groups").symlink_to(tmp_path / "volume")
    succeed([], "backup", str(linked / "groups" / "1"), str(tmp_path / "one"))
    with quorumlog.follow(tmp_path / "one") as follower:
        assert follower.end_offset == len(values)
    # Nor does a link of that name elsewhere hide the journal.
    (tmp_path / "groups").symlink_to(data / "groups")
    assert quorumlog.backup(tmp_path / "groups" / "1", tmp_path / "two").end_offset == len(values)

    # A copy of the logs without the journal is refused, until the advice was followed.
    (data / "groups.journal").rename(data / "groups.journal.damaged")
    refused = run([], "log", "verify", str(data))
    assert refused.returncode == 1
    assert f"`quorumlog log repair {data}/groups`" in refused.stdout
    assert "the journal is lost" in run([], "log", "repair", f"{data}/groups").stdout
    succeed([], "log", "repair", f"{data}/groups", "--yes")
    assert values_in(f"file:{data}") == values
