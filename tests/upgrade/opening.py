"""Starts a node on the data of an earlier release, and reads its topics."""

from contextlib import contextmanager

import quorumlog
from quorumlog import NodeConfig
from quorumlog.runtime.background_loop import BackgroundLoop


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
