"""Time and peak memory for a topic, and for one with ten times as many one-record batches.

Each run has a new node and a new client: ``python -m bench.reading.growth ADDRESS TOPIC``.
"""

import os
import re
import subprocess
import sys
import time
import zlib
from pathlib import Path
from typing import NamedTuple

from bench.reading.records import WrongRecords
from examples.local_cluster import LocalCluster
from quorumlog import Client


class Run(NamedTuple):
    seconds: float
    client_mib: float
    node_mib: float


def run(node: LocalCluster, topic: str, checksum: int) -> Run:
    """``checksum`` is the CRC-32 of all values."""
    node.stop()
    node.start()
    command = [sys.executable, "-m", __name__, *node.servers, topic]
    seconds, client_mib, found = subprocess.check_output(command, text=True).split()
    if int(found) != checksum:
        raise WrongRecords(f"the consumer of {topic} has read other records than were written")
    return Run(float(seconds), float(client_mib), _peak_mib(node.nodes[0].pid))


def _read(address: str, topic: str) -> None:
    checksum = 0
    with Client(address) as client:
        client.offsets(topic)  # waits for the election
        began_s = time.perf_counter()
        with client.consumer(topic, follow=False) as consumer:
            for record in consumer:
                checksum = zlib.crc32(record.value or b"", checksum)
            took_s = time.perf_counter() - began_s
    print(took_s, _peak_mib(os.getpid()), checksum)


def _peak_mib(pid: int) -> float:
    """The peak resident memory. That of ``getrusage`` includes the peak of the parent."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return int(re.findall(r"VmHWM:\s+(\d+) kB", status)[0]) / 1024


if __name__ == "__main__":
    _read(*sys.argv[1:])
