"""``cluster recover-partitions``: the plan, the confirmation and the exit code."""

import json
import re
from types import SimpleNamespace

import pytest

from cli.runner import invoke
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.names import GROUP_TABLE
from support.hooked_cluster import HookedCluster

COMMAND = ("cluster", "recover-partitions")
LOSSY = pb.PartitionRecovery(
    topic="t", down=["n4", "n5"], node="n1", loss="newest", end_offset=7, last_write_ms=1
)
STUCK = pb.PartitionRecovery(topic="u", down=["n4"], obstacle="no copy")


def planning(cluster: HookedCluster, *steps: pb.PartitionRecovery) -> list[pb.PartitionRecovery]:
    """Respond with those of ``steps`` that are not confirmed. Returns the confirmed ones."""
    confirmed = []

    def respond(address, request):
        left = [step for step in steps if step not in confirmed]
        confirmed.extend(request.confirmed)
        return pb.RecoverPartitionsResponse(partitions=left)

    cluster.intercept("RecoverPartitions", before=respond)
    return confirmed


def test_a_healthy_cluster_has_nothing_to_recover(cluster):
    cluster.add_topic("t", 2)
    outcome = invoke(cluster, *COMMAND, "--yes")
    assert (outcome.code, "nothing to recover" in outcome.out) == (0, True)
    assert invoke(cluster, *COMMAND, "other").code == 1


@pytest.mark.parametrize("flags", [(), ("--dry-run", "--yes")])
def test_without_a_confirmation_it_only_says_what_may_be_lost(cluster, flags):
    confirmed = planning(cluster, LOSSY)
    outcome = invoke(cluster, *COMMAND, *flags)
    assert (outcome.code, confirmed) == (1, [])
    assert "t/0 (n4, n5 down): continues from the copy on n1" in outcome.out
    assert "may lose the records from offset 7 on" in outcome.out
    assert "make sure that n4, n5 are stopped" in outcome.out


@pytest.mark.parametrize(("answer", "count"), [(b"n\n", 0), (b"y\n", 1)])
def test_it_asks_on_a_terminal(cluster, monkeypatch, answer, count):
    confirmed = planning(cluster, LOSSY)
    stdin = SimpleNamespace(isatty=lambda: True)
    terminal = SimpleNamespace(stdin=stdin, stderr=None)
    monkeypatch.setattr("quorumlog.cli.cluster.recover_partitions.sys", terminal)
    assert invoke(cluster, *COMMAND, stdin=answer).code == (0 if count else 130)
    assert len(confirmed) == count


def test_a_partition_that_is_left_fails_the_command_but_not_the_others(cluster):
    confirmed = planning(cluster, LOSSY, STUCK)
    outcome = invoke(cluster, *COMMAND, "--yes", "--json")
    document = json.loads(outcome.out)
    assert (outcome.code, document["done"], confirmed) == (1, False, [LOSSY])
    assert [each["recovered"] for each in document["partitions"]] == [True, False]


@pytest.mark.parametrize(
    ("fields", "note"),
    [
        ({}, "have read lost events stop with an error"),
        ({}, "do not write their lost outputs again"),
        ({"removed_retention_records": 9}, "is removed .* topic alter t --retention-records 9`"),
        ({"is_table": True}, "transactions of t .* writes them twice"),
        ({"is_table": True, "topic": f"{GROUP_TABLE}g"}, "group g .* outputs are written twice"),
    ],
)
def test_the_plan_lists_what_is_affected(cluster, fields, note):
    planning(cluster, pb.PartitionRecovery(**{"topic": "t"} | fields, node="n1", loss="newest"))
    assert re.search(note, invoke(cluster, *COMMAND).out)
    (step,) = json.loads(invoke(cluster, *COMMAND, "--json").out)["partitions"]
    assert any(re.search(note, each) for each in step["consequences"])


def test_the_printed_command_turns_the_loss_guard_off(cluster):
    def is_guarded():
        return "loss_guard on" in invoke(cluster, "topic", "describe", "t").out

    cluster.add_topic("t")
    invoke(cluster, "topic", "alter", "t", "--loss-guard", "on")
    assert is_guarded()
    planning(cluster, pb.PartitionRecovery(topic="t", loss="newest", sets_loss_guard=True))
    _, *arguments = invoke(cluster, *COMMAND, "--yes").out.split("`")[-2].split()
    assert invoke(cluster, *arguments).code == 0
    assert not is_guarded()
