"""This release opens all data of earlier releases, and can append to it.

``make_data.py`` has written the archive with the code of the earlier release.
"""

import json
from pathlib import Path

import pytest

import quorumlog
from examples.local_cluster import free_address
from quorumlog import AsyncClient, Node, NodeConfig, Replicated
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.errors import UnknownTopic
from quorumlog.log.state_snapshot import read_snapshot
from upgrade.make_data import Ledger
from upgrade.release import extract_data


@pytest.fixture(
    params=[
        "0.1",
        *(
            pytest.param(each, marks=pytest.mark.slow)
            for each in ("0.2", "0.3", "0.4", "0.5", "0.6", "0.7")
        ),
        "0.8",
    ]
)
def data(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    extract_data(request.param, tmp_path)
    return tmp_path


@pytest.mark.parametrize("data", ["0.1"], indirect=True)
def test_the_archive_has_each_format_version_that_the_release_wrote(data: Path) -> None:
    disk = SystemDisk()
    states = {path: read_snapshot(disk, str(path)) for path in data.rglob("*.state")}
    metadata = [json.loads(s.state) for path, s in states.items() if path.parent.name == "0"]
    owners = {bytes(snapshot.state[:4]) for snapshot in states.values()}
    identities = {json.loads(path.read_text())["format"] for path in data.rglob("node.json")}
    lists = {path.read_bytes()[:4] for path in data.rglob("groups.list")}
    assert {state["format"] for state in metadata} == {5}
    assert {b"QLN\x01", b"QLN\x02", b"QRS\x01"} <= owners
    assert identities == {1}
    assert lists == {b"QLG\x01"}


def test_an_embedded_log_of_the_release_has_all_records_and_accepts_more(data: Path) -> None:
    with quorumlog.open(data / "embedded") as log:
        records = list(log.read())
        assert [record.offset for record in records] == list(range(200, 403))
        assert records[0].value == b"200" + b"." * 500
        assert records[0].key == b"key-%d" % (200 % 7)
        assert records[-1].headers == {"trace": b"1"}
        assert log.append(b"more") == 403


@pytest.mark.parametrize("directory", ["node", "killed"])
async def test_a_node_with_data_of_the_release_has_all_topics_and_records(
    data: Path, directory: str
) -> None:
    config = NodeConfig(data_dir=str(data / directory), listen="127.0.0.1:0", gossip="127.0.0.1:0")
    async with Node(config) as node, AsyncClient(node.address) as client:
        found: dict[bytes | None, list[bytes]] = {}
        async with client.consumer("orders", start="earliest", follow=False) as consumer:
            async for record in consumer:
                found.setdefault(record.key, []).append(record.value)
        assert found == {
            b"key-%d" % key: [b"%d" % number for number in range(300) if number % 7 == key]
            for key in range(7)
        }
        assert await client.fencing_token("orders", 0) == 41
        assert await client.checkpoints("orders") == {"billing": {0: 17, 1: 23}}
        assert (await client.describe_topic("orders")).retention_ms == 10 * 365 * 86_400_000
        trimmed = (await client.offsets("trimmed"))[0]
        assert (trimmed.start, trimmed.end) == (250, 300)
        with pytest.raises(UnknownTopic):
            await client.describe_topic("deleted")
        async with client.producer("orders", fencing_token=42) as producer:
            assert (await producer.send(b"more", key=b"key-1")).offset > 0


async def test_a_replicated_state_machine_of_the_release_has_its_state(data: Path) -> None:
    ledger = Ledger()
    async with Replicated(
        ledger, node="a", peers={"a": free_address()}, data_dir=str(data / "replicated")
    ) as group:
        assert await group.propose(b"more") == b"301"
        assert ledger.lines == [*(f"line {n}" + "." * 500 for n in range(300)), "more"]
