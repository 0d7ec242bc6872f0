"""A compacted topic on real nodes: their files, their key indexes, and a replica that was down."""

from pathlib import Path

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.inspection.verify import verify
from quorumlog.testing import Cluster
from support.waiting import wait_for

CONFIG = {
    "cleanup": "compact",
    "key_index": True,
    "segment_bytes": 1 << 16,
    "min_compaction_lag_ms": 0,
    "max_compaction_lag_ms": 200,
    "tombstone_retention_ms": 0,
}
KEYS = [b"key-%d" % number for number in range(20)]
ROUNDS = 50


def stored_in(directory: Path) -> list[tuple[int, bytes | None, bytes | None]]:
    with quorumlog.follow(directory) as log:
        return [(record.offset, record.key, record.value) for record in log.read(follow=False)]


@pytest.mark.slow
def test_all_replicas_end_with_the_newest_record_of_each_key(tmp_path: Path) -> None:
    with (
        Cluster(directory=tmp_path / "cluster", retention_interval_ms=100) as cluster,
        cluster.client() as client,
    ):
        client.create_topic("t", config=CONFIG)
        client.append_keyed("t", [(b"deleted", b"old")])
        leader = cluster.leader_of("t")
        down = next(node for node in cluster.nodes if node is not leader)
        down.kill()
        for number in range(ROUNDS):
            last = client.append_keyed("t", [(key, b"%200d" % number) for key in KEYS])
        # The last record of a partition always stays, so another one follows the tombstone.
        client.append_keyed("t", [(b"deleted", None), (b"last", b"")])
        value = b"%200d" % (ROUNDS - 1)
        expected = [(last.offset + number, key, value) for number, key in enumerate(KEYS)]
        tombstone = (last.offset + len(KEYS), b"deleted", None)
        final = (last.offset + len(KEYS) + 1, b"last", b"")

        def read() -> list[tuple[int, bytes | None, bytes | None]]:
            with client.consumer("t", follow=False) as consumer:
                return [(record.offset, record.key, record.value) for record in consumer]

        wait_for("compaction without one replica", lambda: read() == [*expected, tombstone, final])
        down.restart()
        directories = sorted((tmp_path / "cluster").glob("*/groups/1"))
        assert len(directories) == 3
        wait_for(
            "removal of the tombstone",
            lambda: all(stored_in(d) == [*expected, final] for d in directories),
        )

        leader.kill()
        assert sorted(client.list_keys("t")) == sorted([*KEYS, b"last"])
        assert [record.version for record in client.read_key("t", KEYS[0])] == [ROUNDS - 1]
        assert client.append_keyed("t", [(b"deleted", b"new"), (KEYS[0], b"")]).versions == (
            0,
            ROUNDS,
        )
    for directory in directories:
        assert [
            each.findings for each in verify(SystemDisk(), str(directory)) if not each.is_clean
        ] == []
