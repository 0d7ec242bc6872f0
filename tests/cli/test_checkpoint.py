"""The ``checkpoint`` commands: text and JSON output."""

import json

from cli.runner import invoke
from support.hooked_cluster import HookedCluster, filled


def rows(cluster: HookedCluster, *arguments: str) -> list[list[str]]:
    outcome = invoke(cluster, "checkpoint", *arguments)
    assert (outcome.code, outcome.err) == (0, "")
    return [line.split() for line in outcome.out.splitlines()]


def test_checkpoints_can_be_set_listed_and_deleted(cluster: HookedCluster) -> None:
    partitions = cluster.add_topic("t", 2)
    filled(partitions[0])
    filled(partitions[1], batches=2)
    assert invoke(cluster, "checkpoint", "set", "t", "billing", "--to", "15").code == 0
    assert invoke(cluster, "checkpoint", "set", "t", "mail", "--to", "latest").code == 0
    back = ("set", "t", "mail", "--to", "earliest", "--partition", "1")
    assert rows(cluster, *back) == [
        ["checkpoint", "mail", "of", "topic", "t,", "partition", "1:", "offset", "0"]
    ]
    assert rows(cluster, "list", "t") == [
        ["CHECKPOINT", "PARTITION", "OFFSET", "END", "LAG"],
        ["billing", "0", "15", "100", "85"],
        ["billing", "1", "15", "20", "5"],
        ["mail", "0", "100", "100", "0"],
        ["mail", "1", "0", "20", "20"],
    ]
    assert len(rows(cluster, "list", "t", "--name", "mail")) == 3
    assert invoke(cluster, "checkpoint", "delete", "t", "mail").code == 0
    found = json.loads(invoke(cluster, "checkpoint", "list", "t", "--json").out)
    assert found[0] == {
        "name": "billing",
        "partition": 0,
        "offset": 15,
        "start": 0,
        "end": 100,
        "lag": 85,
        "deleted": 0,
    }
    assert {each["name"] for each in found} == {"billing"}


def test_checkpoint_list_reports_records_deleted_before_processing(
    cluster: HookedCluster,
) -> None:
    filled(cluster.add_topic("t", 2)[0])
    assert invoke(cluster, "checkpoint", "set", "t", "c", "--to", "5", "--partition", "0").code == 0
    assert invoke(cluster, "topic", "trim", "t", "--partition", "0", "--before", "30").code == 0
    outcome = invoke(cluster, "checkpoint", "list", "t")
    assert outcome.out.splitlines()[1:] == [
        "c           0          5       100  70",
        "c           1          -       0    0",
        "c, partition 0: 25 records were deleted before they were processed, the log begins at 30",
    ]


def test_a_checkpoint_beyond_the_end_is_refused(cluster: HookedCluster) -> None:
    cluster.add_topic("t")
    outcome = invoke(cluster, "checkpoint", "set", "t", "c", "--to", "5")
    assert (outcome.code, outcome.out) == (1, "")
    assert "offset 5 is out of range" in outcome.err
    assert invoke(cluster, "checkpoint", "list", "missing").code == 1
    assert invoke(cluster, "checkpoint", "set", "t", "c").code == 2
