"""Starts a node on the data of an earlier release, and reads its topics."""

from contextlib import contextmanager

import quorumlog
from examples.local_cluster import NodeProcess, free_address
from quorumlog import Client, NodeConfig
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog.log.state_snapshot import read_snapshot
from upgrade.release import environment_of


def set_clock_to_day_after(data, monkeypatch):
    """Nodes in this process then run one day after ``data`` was written."""
    states = [read_snapshot(SystemDisk(), str(path)) for path in data.rglob("*.state")]
    written_ms = max(state.timestamp_ms for state in states)
    now_ms = SystemClock().wall_ms
    shift_ms = written_ms + 86_400_000 - now_ms()
    monkeypatch.setattr(SystemClock, "wall_ms", lambda _: now_ms() + shift_ms)


def values(client, topic):
    with client.consumer(topic, start="earliest", follow=False) as consumer:
        return [record.value for record in consumer]


@contextmanager
def running_node(directory, **settings):
    config = NodeConfig(data_dir=directory, listen="127.0.0.1:0", gossip="127.0.0.1:0", **settings)
    background, node = BackgroundLoop(), quorumlog.Node(config)
    try:
        background.run(node.__aenter__())
        yield node.address
    finally:
        background.close(node.close())


@contextmanager
def running_process(directory, commit):
    """A node of that release. None: this one."""
    node = NodeProcess("node", directory, listen=free_address(), gossip=free_address())
    node.start(environment_of(commit))
    try:
        node.wait_serving()
        yield node
    finally:
        node.terminate()


@contextmanager
def client_of(directory, data):
    """Yields a client, and the address for Kafka's clients."""
    kafka_address = free_address()
    settings = {"object_storage": str(data / "bucket"), "kafka": kafka_address}
    with running_node(directory, **settings) as address, Client(address) as client:
        yield client, kafka_address
