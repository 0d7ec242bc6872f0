"""A deleted topic comes back with all that belongs to it, also after a restart of all nodes."""

import pytest

from quorumlog import NotFound, UnknownTopic
from quorumlog.testing import Cluster


@pytest.mark.slow
def test_records_keys_checkpoints_and_positions_come_back():
    with Cluster(3) as cluster, cluster.client() as client:
        created = client.create_topic("orders", config={"key_index": True})
        with client.producer("orders") as producer:
            for number in range(10):
                producer.send(b"%d" % number, key=b"k")
        for options in ({"group": "billing"}, {"checkpoint": "audit"}):
            with client.consumer("orders", auto_commit_s=None, **options) as consumer:
                for record in consumer:
                    if record.offset == 3:
                        consumer.commit()
                        break
        assert client.list_topics(usage=True)[0].size_bytes > 0

        client.delete_topic("orders")
        with pytest.raises(UnknownTopic):
            client.describe_topic("orders")
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.launch()
        for node in cluster.nodes:
            node.wait_ready()
        assert [it.id for it in client.list_topics(deleted=True)] == [created.id]

        assert client.undelete_topic("orders").id == created.id
        for options in ({"group": "billing"}, {"checkpoint": "audit"}):
            with client.consumer("orders", auto_commit_s=None, **options) as consumer:
                assert next(iter(consumer)).value == b"4"
        assert len(list(client.read_key("orders", b"k"))) == 10

        client.delete_topic("orders")
        client.purge_topic("orders")
        with pytest.raises(NotFound):
            client.undelete_topic("orders")
