"""What the repair of one flipped bit costs, in logs of different sizes.

    python -m bench.repair [MEGABYTES ...]

Three nodes have a partition with batches of 100 kB. A bit flips in a batch of the leader, and a
consumer then reads that batch. The bytes that the followers read include their sockets.
"""

import argparse
import os
import random
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.markdown import markdown_table
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, NodeProcess
from quorumlog import Client

_BATCH_BYTES: Final = 100_000
_FLIPS: Final = 20
_TOPIC: Final = "t"
_COLUMNS: Final = (
    "log",
    "read of an intact batch",
    "of a corrupt one",
    "at most",
    "the followers read",
)


def _mark_of(offset: int) -> bytes:
    return b"<record %d>" % offset


def _fill(client: Client, count: int) -> None:
    client.create_topic(_TOPIC, partitions=1, replicas=3)
    padding = os.urandom(_BATCH_BYTES)
    with client.producer(_TOPIC) as producer:
        for offset in range(count):
            producer.send(_mark_of(offset) + padding)


def _leader_of(cluster: LocalCluster, client: Client) -> NodeProcess:
    leader = client.describe_topic(_TOPIC).partitions[0].leader
    (address,) = (node.address for node in client.cluster_status().nodes if node.id == leader)
    return cluster.node_at(address)


def _flip(node: NodeProcess, offset: int) -> None:
    mark = _mark_of(offset)
    for path in node.data.glob("groups/*/*.log"):
        with path.open("r+b") as file:
            if (position := file.read().find(mark)) >= 0:
                os.pwrite(file.fileno(), bytes([mark[0] ^ 1]), position)
                return
    raise RuntimeError(f"{node.name} has no segment with offset {offset}")


def _read_s(client: Client, offset: int) -> float:
    began_s = time.perf_counter()
    with client.consumer(_TOPIC, start=offset, end=offset + 1, follow=False) as consumer:
        (record,) = consumer
    if not (record.value or b"").startswith(_mark_of(offset)):
        raise RuntimeError(f"the record at offset {offset} has changed")
    return time.perf_counter() - began_s


def _bytes_read_by(nodes: Sequence[NodeProcess]) -> int:
    return sum(int(Path(f"/proc/{node.pid}/io").read_text().split()[1]) for node in nodes)


def _measure(cluster: LocalCluster, megabytes: int) -> list[str]:
    count = megabytes * 1_000_000 // _BATCH_BYTES
    with Client(*cluster.servers) as client:
        _fill(client, count)
    # After a restart, no node has the batches in its memory.
    cluster.stop()
    cluster.start()
    intact_s, corrupt_s, read_bytes = [], [], []
    with Client(*cluster.servers) as client:
        _read_s(client, 0)
        for offset in random.Random(0).sample(range(count), _FLIPS):
            leader = _leader_of(cluster, client)
            followers = [node for node in cluster.nodes if node is not leader]
            intact_s.append(_read_s(client, offset))
            _flip(leader, offset)
            before_bytes = _bytes_read_by(followers)
            corrupt_s.append(_read_s(client, offset))
            read_bytes.append(_bytes_read_by(followers) - before_bytes)
    times_s = statistics.median(intact_s), statistics.median(corrupt_s), max(corrupt_s)
    return [
        f"{megabytes:,} MB",
        *(f"{each * 1000:.0f} ms" for each in times_s),
        f"{statistics.median(read_bytes) / 1000:,.0f} kB",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("sizes", nargs="*", type=int, default=[10, 1000], metavar="MEGABYTES")
    rows = []
    for megabytes in parser.parse_args().sizes:
        with tempfile.TemporaryDirectory() as directory:
            settings = {"QUORUMLOG_SCRUB_BYTES_S": "0"}
            with killed_at_the_end(LocalCluster(Path(directory), environment=settings)) as cluster:
                rows.append(_measure(cluster, megabytes))
    print(markdown_table(_COLUMNS, rows))


if __name__ == "__main__":
    main()
