from collections.abc import Iterator

import pytest

import quorumlog
from quorumlog.protocol.names import LOCKS_TABLE
from quorumlog.testing import Cluster


@pytest.fixture(scope="package")
def node() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def node_client(node: Cluster) -> Iterator[quorumlog.Client]:
    """A client of a node that the tests share. Tests must release the locks that others use."""
    with node.client() as client:
        yield client
        for topic in client.list_topics():
            if topic.name != LOCKS_TABLE:
                client.delete_topic(topic.name, force=True)
