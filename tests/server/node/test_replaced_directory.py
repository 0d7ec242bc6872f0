"""A volume is mounted over the data directory of a running node. Two renames have that effect."""

import pytest

from support.local_nodes import client_of

pytestmark = pytest.mark.long


async def fill(client, count):
    await client.create_topic("orders")
    async with client.producer("orders") as producer:
        for _ in range(count):
            await producer.send(b"value")


def contents(path):
    files = (each for each in path.rglob("*") if each.is_file())
    return {each.relative_to(path): hash(each.read_bytes()) for each in files}


async def test_a_node_that_stops_changes_nothing_on_the_volume(tmp_path):
    volume, data = tmp_path / "volume", tmp_path / "data"
    async with client_of(volume) as client:
        await fill(client, 5)
    before = contents(volume)
    async with client_of(data) as client:
        await fill(client, 2)
        data.rename(tmp_path / "hidden")
        volume.rename(data)
    assert contents(data) == before
