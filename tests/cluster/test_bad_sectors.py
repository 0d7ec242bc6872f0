"""Real nodes whose disks answer a read with EIO."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import Client
from support.command_line import succeed
from support.corrupt_nodes import NO_BACKGROUND, fill, forget_batches, place_of, read_all, start

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="preloads C code"),
]

SOURCE = Path(__file__).parents[1] / "support/faults/bad_sector.c"


@pytest.fixture
def cluster(tmp_path):
    library = tmp_path / "bad_sector.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, SOURCE], check=True)
    launchers = [
        ("env", f"LD_PRELOAD={library}", f"BAD_SECTOR_FILE={tmp_path}/node-{number}/bad")
        for number in (1, 2, 3)
    ]
    places = [Place(free_address(), free_address(), launcher=each) for each in launchers]
    with LocalCluster(tmp_path, environment=NO_BACKGROUND, places=places) as cluster:
        yield cluster


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
@pytest.mark.parametrize("segment_bytes", [1 << 20, 1 << 26], ids=["sealed", "active"])
def test_each_replica_replaces_its_bad_sector(cluster, segment_bytes, is_running):
    with Client(*cluster.servers) as client:
        values = fill(client, "t", 150, 10_000, partitions=1, segment_bytes=segment_bytes)
    forget_batches(cluster.nodes)
    places = [place_of(node, values[10 + 20 * at]) for at, node in enumerate(cluster.nodes)]
    inodes = [path.stat().st_ino for path, _ in places]
    # Open files keep their inodes from being used again.
    bad_files = [path.open("rb") for path, _ in places]
    for node, inode, (_, position) in zip(cluster.nodes, inodes, places, strict=True):
        if not is_running:
            assert node.terminate() == 0
        (node.data.parent / "bad").write_text(f"{inode} {position}")
    if not is_running:
        start(cluster.nodes)

    assert read_all(cluster.servers, "t") == values
    succeed(cluster.servers, "cluster", "scrub")
    for node, inode, (path, _), file in zip(cluster.nodes, inodes, places, bad_files, strict=True):
        assert path.stat().st_ino != inode
        assert "damaged_log_set_aside" not in node.output.read_text()
        file.close()
    assert read_all(cluster.servers, "t") == values
