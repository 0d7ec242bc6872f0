"""This release opens the recovered partitions, packed ids and all else that release 0.5 added.

``make_recovery.py`` has written them with the code of that release, and of each later one.
"""

import gzip
import json

import pytest

from examples.local_cluster import free_address
from quorumlog import AsyncClient, Client, Node, NodeConfig
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.cli.main import run
from quorumlog.errors import WrongCluster
from quorumlog.log.inspection.dump import dump
from quorumlog.log.replica.commit_file import load_commits
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.transaction_keys import IDLE, PACKED
from quorumlog.replication.catch_up.generations import Generation, Loss
from quorumlog.server.groups.control import rows_of
from quorumlog.server.node.joining.claims import check_not_claimed
from upgrade.make_recovery import PACKED_IDS, followed
from upgrade.make_storage import send
from upgrade.opening import running_node, set_clock_to_day_after, values
from upgrade.release import extract_data
from upgrade.transactional_producer import Producer

pytestmark = pytest.mark.long


@pytest.fixture(
    params=[
        pytest.param("0.5", marks=pytest.mark.slow),
        pytest.param("0.6", marks=pytest.mark.slow),
        pytest.param("0.7", marks=pytest.mark.slow),
        "0.8",
    ]
)
def data(request, tmp_path):
    extract_data(request.param, tmp_path)
    return tmp_path / "recovery"


def test_the_commit_files_tell_what_the_killed_nodes_had_committed(data):
    for name, magic in (("lost", b"QLK\x01"), ("survivor", b"QLK\x02")):
        stored = (data / name / "groups.committed").read_bytes()
        assert magic in stored
        assert len(load_commits(SystemDisk(), str(data / name / "groups"))) == len(stored) / 32
    assert followed(data / "survivor") == [b"untouched", *[b"before", b"after"] * 2]
    assert followed(data / "lost") == [b"before"] * 2
    (data / "lost/groups.committed").unlink()
    assert followed(data / "lost") != [b"before"] * 2


def test_the_claim_still_refuses_the_node_at_its_address(data):
    stored = json.loads((data / "claimed/claim.json").read_text())
    assert stored["format"] == 1
    node = json.loads((data / "claimed/node.json").read_text())["node_id"]
    cluster = json.loads((data / "survivor/node.json").read_text())["cluster_id"]
    address = stored["claim"]["claimed_address"]
    with pytest.raises(WrongCluster, match=f"a member of cluster {cluster}"):
        check_not_claimed(SystemDisk(), str(data / "claimed"), node, address)


def test_recovered_partitions_continue_in_their_generations(data):
    generations = {
        Generation.beginning_at(batch.stored.header.index)
        for log in data.glob("survivor/groups/[1-9]*")
        for batch in dump(SystemDisk(), str(log))
    }
    assert {each.loss for each in generations if each} == {Loss.NOTHING, Loss.NEWEST}
    with running_node(data / "survivor") as address, Client(address) as client:
        assert values(client, "healthy") == [b"untouched"]
        for topic in ("synced", "unsynced"):
            send(client, topic, b"more")
            assert values(client, topic) == [b"before", b"after", b"more"]
        assert client.offsets("synced")[0].end == 3
        assert client.offsets("unsynced")[0].end > 3


def test_a_backup_with_unavailable_partitions_restores_their_surviving_copies(data, capsys):
    (manifest,) = data.glob("backups/backups/*")
    assert json.loads(gzip.decompress(manifest.read_bytes()))["format"] == 3
    run(["cluster", "backups", str(data / "backups")])
    assert "lacks records" in capsys.readouterr().out
    restore = ["cluster", "restore", str(data / "backups"), str(data / "restored")]
    assert run([*restore, "--allow-missing"]) == 0
    with running_node(data / "restored") as address, Client(address) as client:
        assert values(client, "healthy") == [b"untouched"]
        assert values(client, "synced") == values(client, "unsynced") == [b"before"]


async def test_packed_ids_keep_their_producers_and_outcomes(data, monkeypatch):
    set_clock_to_day_after(data, monkeypatch)  # the ids expire
    producers, kafka = json.loads((data / "producers.json").read_text()), free_address()
    addresses = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0", "kafka": kafka}
    config = NodeConfig(data_dir=data / "packed", **addresses)
    async with Node(config) as node, AsyncClient(node.address) as client:
        await Producer(kafka, 2, "other").init()  # waits for the table
        state = node._broker.tables.table(KAFKA_TRANSACTIONS, 0).replica.state
        assert list(rows_of(state, PACKED))
        assert not list(rows_of(state, IDLE + "sink"))
        for name in PACKED_IDS:
            found = await Producer(kafka, 2, name).describe()
            assert [found.producer_id, found.producer_epoch] == producers[name]
            assert found.transaction_state == "CompleteCommit"
        async with client.consumer("out", follow=False) as consumer:
            assert [record.value.decode() async for record in consumer] == PACKED_IDS
