"""Appends to topics with a key index."""

import pytest

from quorumlog.errors import InvalidArgument
from quorumlog.log.key_index.versions import RECORD_ID
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.testing import Cluster
from quorumlog.types import RecordData, RecordLike
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated


@simulated
async def test_the_keys_of_an_append_determine_its_partition() -> None:
    cluster = HookedCluster(nodes=1)
    one = cluster.add_topic("one", key_index=True)
    several = cluster.add_topic("several", 4, key_index=True)
    async with client_of(cluster) as client:
        await client.append_keyed("one", [b"without key"])
        assert one[0].values() == [b"without key"]
        await client.append_keyed("several", [(b"k", b"v")])
        assert several[partition_of_key(b"k", 4)].values() == [b"v"]
        with pytest.raises(InvalidArgument, match="one partition, and these are in 4"):
            await client.append_keyed("several", [(b"%d" % each, b"v") for each in range(40)])
        with pytest.raises(InvalidArgument, match="any of the 4 partitions of several: name"):
            await client.append_keyed("several", [b"without key"])
        await client.append_keyed("several", [b"without key"], partition=3)
        assert several[3].values()[-1] == b"without key"


@simulated
async def test_one_record_with_a_key_has_an_id() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t", key_index=True)

    async with client_of(cluster) as client:

        async def ids_of(*records: RecordLike) -> list[bytes | None]:
            appended = await client.append_keyed("t", records)
            (batch,) = await client.fetch("t", 0, appended.offset)
            return [record.headers.get(RECORD_ID) for record in batch]

        without_key, added, without_id = await ids_of(b"a", (b"k", b"b"), (b"k", b"c"))
        assert (without_key, without_id) == (None, None)
        assert added is not None
        chosen = RecordData(b"b", b"k", {RECORD_ID: b"1"})
        assert await ids_of((b"k", b"a"), chosen) == [None, b"1"]


@pytest.mark.long
def test_keys_are_listed_by_partition_and_in_pages() -> None:
    keys = [b"%04d" % number for number in range(2500)]
    with Cluster(nodes=1) as cluster, cluster.client() as client:
        client.create_topic("t", partitions=2, config={"key_index": True})
        expected = []
        for partition in range(2):
            some = [key for key in keys if partition_of_key(key, 2) == partition]
            client.append_keyed("t", [(key, b"") for key in some])
            expected += some
        assert list(client.list_keys("t")) == expected
        assert list(client.list_keys("t", b"012")) == [key for key in expected if key[:3] == b"012"]
