"""Real processes are killed while only their journals have the newest records."""

from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.journal.reading import has_journal, read_journal

PARTITIONS = 16
ROUNDS = 10


def produce(cluster: LocalCluster, sent: list[bytes]) -> None:
    """Write to all partitions in rounds, and add the acknowledged values to ``sent``."""
    with Client(*cluster.servers) as client, client.producer("t") as producer:
        for _ in range(ROUNDS):
            values = [b"%d" % (len(sent) + number) for number in range(PARTITIONS)]
            acknowledgements = [
                producer.submit(value, partition=number) for number, value in enumerate(values)
            ]
            for acknowledgement in acknowledgements:
                acknowledgement.result()
            sent += values


def has_several_groups_in_journal(directory: str) -> bool:
    contents = read_journal(SystemDisk(), directory, None)
    return contents is not None and len(contents.batches) > 1


@pytest.mark.slow
def test_all_nodes_are_killed_and_replay_their_journals(tmp_path: Path) -> None:
    sent: list[bytes] = []
    with LocalCluster(tmp_path) as cluster:
        directories = [f"{node.data}/groups" for node in cluster.nodes]
        with Client(*cluster.servers) as client:
            client.create_topic("t", partitions=PARTITIONS, replicas=3)
        # If the machine stalls before the kill, a node empties its journal. Then it is repeated.
        had_journals = False
        while not had_journals:
            produce(cluster, sent)
            for node in cluster.nodes:
                node.kill()
            had_journals = all(map(has_several_groups_in_journal, directories))
            for node in cluster.nodes:
                node.start()
            for node in cluster.nodes:
                node.wait_serving()

        with (
            Client(*cluster.servers) as client,
            client.consumer("t", start="earliest", follow=False) as consumer,
        ):
            assert sorted(record.value or b"" for record in consumer) == sorted(sent)
    assert not any(has_journal(SystemDisk(), directory) for directory in directories)
