"""Runs a real Kafka, with the jars of tools/kafka.sh. Each node is broker and controller."""

import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from examples.local_cluster import free_address
from support.kafka_java import java, output_of, running

_CLUSTER_ID = "A" * 21 + "g"


@dataclass(frozen=True)
class BrokerPlace:
    """The addresses of a node, and the prefix of its command."""

    address: str = field(default_factory=free_address)
    controller: str = field(default_factory=free_address)
    launcher: Sequence[str] = ()


@contextmanager
def running_brokers(directory, places, settings=None, classes=None):
    """Start the nodes, without waiting until they serve.

    The node at ``places[n]`` has the id n + 1, and the files ``kafka-ID`` and ``kafka-ID.log``.
    ``classes`` is a directory with plug-ins.
    """
    paths = [
        _write_settings(directory, places, node_id, settings or {})
        for node_id in range(1, len(places) + 1)
    ]
    formatting = [
        java("kafka.tools.StorageTool", "format", "-t", _CLUSTER_ID, "-c", path) for path in paths
    ]
    with ThreadPoolExecutor() as threads:
        list(threads.map(output_of, formatting))
    with ExitStack() as stack:
        for place, path in zip(places, paths, strict=True):
            output = stack.enter_context(path.with_suffix(".log").open("w"))
            command = [*place.launcher, *java("kafka.Kafka", path, classes=classes)]
            stack.enter_context(running(command, output, subprocess.STDOUT))
        yield


def _write_settings(directory, places, node_id, settings):
    own = places[node_id - 1]
    voters = (f"{number}@{place.controller}" for number, place in enumerate(places, start=1))
    defaults = {
        "process.roles": "broker,controller",
        "node.id": node_id,
        "controller.quorum.voters": ",".join(voters),
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://{own.address},CONTROLLER://{own.controller}",
        "log.dirs": directory / f"kafka-{node_id}",
        # Tests write records with old times.
        "log.retention.ms": -1,
        "log.cleaner.dedupe.buffer.size": 2 << 20,
        "group.initial.rebalance.delay.ms": 0,
        "offsets.topic.replication.factor": len(places),
        "offsets.topic.num.partitions": 1,
        "transaction.state.log.replication.factor": len(places),
        "transaction.state.log.min.isr": 1,
        "transaction.state.log.num.partitions": 1,
    }
    path = directory / f"kafka-{node_id}.properties"
    path.write_text("".join(f"{name}={value}\n" for name, value in (defaults | settings).items()))
    return path
