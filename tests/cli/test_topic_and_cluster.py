"""The administrative commands: text and JSON output."""

import json
import sys
from dataclasses import fields
from typing import Any

import pytest

from cli.runner import change_status, invoke
from quorumlog.client.client import AsyncClient
from quorumlog.errors import InvalidArgument, UnsafeChange
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.releases import level_text
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.server.metadata.levels import NEWEST
from quorumlog.types import METADATA_GROUP
from support.hooked_cluster import HookedCluster

NO_CONSUMERS = {"consumers": [], "has_all_consumers": True}


def json_of(cluster: HookedCluster, *arguments: str) -> Any:
    outcome = invoke(cluster, *arguments, "--json")
    assert (outcome.code, outcome.err) == (0, "")
    assert outcome.out.count("\n") == 1
    return json.loads(outcome.out)


def test_create_prints_the_topic(cluster: HookedCluster) -> None:
    outcome = invoke(cluster, "topic", "create", "t", "--partitions", "3", "--fsync", "interval")
    assert outcome.code == 0
    assert outcome.out == "topic t: 3 partitions, 3 replicas, fsync interval\n"
    assert len(cluster.topics["t"]) == 3


def test_create_of_an_existing_topic_fails_without_if_not_exists(cluster: HookedCluster) -> None:
    cluster.add_topic("t", 2)
    outcome = invoke(cluster, "topic", "create", "t")
    assert outcome.code == 1
    assert outcome.err == "quorumlog: topic 't' already exists\n"
    assert len(json_of(cluster, "topic", "create", "t", "--if-not-exists")["partitions"]) == 2


def test_list_prints_a_table_or_json(cluster: HookedCluster) -> None:
    cluster.add_topic("a", 2)
    cluster.add_topic("b")
    outcome = invoke(cluster, "topic", "list")
    assert [line.split()[:5] for line in outcome.out.splitlines()] == [
        ["TOPIC", "PARTITIONS", "REPLICAS", "FSYNC", "RETENTION"],
        ["a", "2", "3", "always", "-"],
        ["b", "1", "3", "always", "-"],
    ]
    assert outcome.out.splitlines()[-1].split()[6] == "KiB"
    a, b = json_of(cluster, "topic", "list")
    assert (a["name"], b["name"], a["size_bytes"] > b["size_bytes"] > 0) == ("a", "b", True)


def test_a_deleted_topic_is_listed_brought_back_and_purged(cluster: HookedCluster) -> None:
    cluster.add_topic("t")
    invoke(cluster, "cluster", "settings", "--keep-deleted-s", "60")
    invoke(cluster, "produce", "t", stdin=b"kept\n")
    invoke(cluster, "topic", "delete", "t")
    [deleted] = json_of(cluster, "topic", "list", "--deleted")
    assert deleted["id"] in invoke(cluster, "topic", "list", "--deleted").out
    assert json_of(cluster, "topic", "undelete", "t", "--as", "u")["id"] == deleted["id"]
    cluster.pass_time(1.0)
    cluster.elect(cluster.topics["u"][0], cluster.addresses[0])
    assert invoke(cluster, "consume", "u", "--count", "1").out == "kept\n"
    invoke(cluster, "topic", "delete", "u")
    assert json_of(cluster, "topic", "purge", "u", "--id", deleted["id"]) == {"purged": "u"}
    assert "no deleted topic 'u' is kept" in invoke(cluster, "topic", "undelete", "u").err


def test_a_move_pins_a_partition_until_it_is_released(cluster: HookedCluster) -> None:
    cluster.add_topic("t")
    move = ("cluster", "move", "t", "0", "--to", "node1,node2,node3")
    invoke(cluster, *move)
    assert "1 partition pinned" in invoke(cluster, "cluster", "balance").out
    assert "does not move them: 0" in invoke(cluster, "topic", "describe", "t").out
    invoke(cluster, *move, "--no-pin")
    assert json_of(cluster, "cluster", "balance") == {"moves": [], "obstacle": "", "pinned": 0}


def test_cancel_moves_keeps_partitions_where_they_are(cluster: HookedCluster) -> None:
    cluster.add_topic("t", 2)

    def partitions() -> list[dict[str, object]]:
        return json_of(cluster, "topic", "describe", "t")["partitions"]

    before = [each["replicas"] for each in partitions()]
    assert "there is no move to cancel" in invoke(cluster, "cluster", "cancel-moves").out
    assert invoke(cluster, "cluster", "cancel-moves", "t", "2").code != 0
    for number in ("0", "1"):
        assert invoke(cluster, "cluster", "move", "t", number, "--to", "node1").code == 0
    assert json_of(cluster, "cluster", "cancel-moves", "t", "1") == {"cancelled": ["t/1"]}
    assert [each["wanted"] or each["replicas"] for each in partitions()] == [["node1"], before[1]]
    assert "t/0" in invoke(cluster, "cluster", "cancel-moves").out
    assert [each["wanted"] or each["replicas"] for each in partitions()] == before


def test_a_move_that_cannot_be_cancelled_keeps_no_other_one_going(
    cluster: HookedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.add_topic("t", 2)
    for number in ("0", "1"):
        assert invoke(cluster, "cluster", "move", "t", number, "--to", "node1").code == 0
    assign = AsyncClient.assign_replicas

    async def refuse_first(client, topic, partition, replicas, *, pin):
        if partition == 0:
            raise UnsafeChange("t/0 would have no quorum")
        return await assign(client, topic, partition, replicas, pin=pin)

    monkeypatch.setattr(AsyncClient, "assign_replicas", refuse_first)
    done = invoke(cluster, "cluster", "cancel-moves")
    assert (done.code, done.out) == (1, "cancelled 1 move: t/1\n")
    assert "t/0 would have no quorum" in done.err


def test_describe_prints_json_with_stable_fields(cluster: HookedCluster) -> None:
    cluster.add_topic("t", 2)
    assert invoke(cluster, "produce", "t", "--partition", "1", stdin=b"x\n").code == 0
    described = json_of(cluster, "topic", "describe", "t")
    assert described["partitions"][1] == {
        "partition": 1,
        "leader": "node2",
        "replicas": ["node2", "node3", "node1"],
        "term": 1,
        "log_start_offset": 0,
        "high_watermark": 1,
        "exact": True,
        "wanted": [],
        "is_pinned": False,
        "open_transaction": None,
        "replica_states": [
            {"node": node, "state": "in_sync", "lag_records": 0, "lag_bytes": 0, "reason": ""}
            | {"verified_ms": 0}
            for node in ("node2", "node3", "node1")
        ],
    }
    assert {key: described[key] for key in ("name", "replicas", "fsync")} == {
        "name": "t",
        "replicas": 3,
        "fsync": "always",
    }


def test_describe_gets_exact_offsets_from_the_leaders(
    cluster: HookedCluster,
) -> None:
    cluster.add_topic("t")
    invoke(cluster, "produce", "t", stdin=b"1\n2\n")

    def inexact(address: str, topic: pb.Topic) -> None:
        topic.partitions[0].exact = False
        topic.partitions[0].ClearField("replica_states")
        topic.partitions[0].high_watermark = 0

    cluster.intercept("DescribeTopic", after=inexact)
    assert invoke(cluster, "topic", "describe", "t").out.splitlines()[2].split()[-1] == "2"
    cluster.fail("ListOffsets", InvalidArgument("refused"))
    assert invoke(cluster, "topic", "describe", "t").out.splitlines()[2].split()[-1] == ">=0"


def test_alter_changes_the_given_settings_and_needs_at_least_one(cluster: HookedCluster) -> None:
    cluster.add_topic("t")
    assert len(json_of(cluster, "topic", "alter", "t", "--partitions", "4")["partitions"]) == 4
    outcome = invoke(cluster, "topic", "alter", "t")
    assert outcome.code == 2
    assert "nothing to change: give at least one of --partitions, --replicas, --f" in outcome.err
    assert "--segment-bytes" in outcome.err
    assert "--server" not in outcome.err


def test_retention_limits_can_be_shown_set_and_removed(cluster: HookedCluster) -> None:
    limits = ("--retention-ms", "1000", "--retention-bytes", "70000", "--segment-bytes", "65536")
    made = invoke(cluster, "topic", "create", "t", *limits, "--cleanup", "delete")
    assert made.out == (
        "topic t: 1 partition, 3 replicas, fsync always, retention_ms 1000, retention_bytes 70000, "
        "segment_bytes 65536\n"
    )
    listed = invoke(cluster, "topic", "list").out.splitlines()[1]
    assert listed.split(maxsplit=4)[4].startswith("1000 ms / 70000 bytes  ")
    changed = json_of(
        cluster, "topic", "alter", "t", "--retention-ms", "-1", "--retention-records", "9"
    )
    limits_now = {name: value for name, value in changed.items() if name.endswith(("ms", "s"))}
    assert limits_now == {
        "replicas": 3,
        "partitions": changed["partitions"],
        "warnings": [],
        "retention_ms": -1,
        "retention_bytes": 70000,
        "retention_records": 9,
        "segment_bytes": 65536,
        "size_bytes": None,
        "object_bytes": None,
        "rates": None,
        "kept_until_ms": None,
    }
    described = json_of(cluster, "topic", "describe", "t")
    described["partitions"][0]["replica_states"] = []  # only this command asks for them
    assert described.pop("size_bytes") > 0
    assert described | {"size_bytes": None, "object_bytes": None} == changed | NO_CONSUMERS


def test_every_setting_can_be_changed_and_is_shown_unless_it_is_the_default(
    cluster: HookedCluster,
) -> None:
    cluster.add_topic("t")
    values = {bool: "on", int: "70000", str: "interval"}
    settings = {each.name: values[type(each.default)] for each in fields(TopicConfig)}
    settings |= {"cleanup": "compact", "compression": "gzip"}
    options = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
    shown = ", ".join(f"{name} {value}" for name, value in settings.items())
    assert invoke(cluster, "topic", "describe", "t").out.startswith(
        "topic t: 1 partition, 3 replicas, fsync always, id "
    )
    # A node accepts no topic with all of these settings together.
    config = pb.TopicConfig()

    def take(address: str, request: pb.AlterTopicRequest) -> None:
        config.CopyFrom(request.config)
        request.config.CopyFrom(pb.TopicConfig(fsync=config.fsync))

    cluster.intercept("AlterTopic", before=take)
    for method in ("AlterTopic", "DescribeTopic"):
        cluster.intercept(method, after=lambda _, topic: topic.config.MergeFrom(config))
    altered = invoke(cluster, "topic", "alter", "t", *options)
    assert altered.out == f"topic t: 1 partition, 3 replicas, {shown}\n"
    assert shown in invoke(cluster, "topic", "describe", "t").out


def test_trim_prints_the_new_start_of_the_partition(cluster: HookedCluster) -> None:
    cluster.add_topic("t", 2)
    assert invoke(cluster, "produce", "t", "--partition", "1", stdin=b"1\n2\n3\n").code == 0
    outcome = invoke(cluster, "topic", "trim", "t", "--partition", "1", "--before", "2")
    assert outcome.out == "topic t, partition 1 begins at offset 2\n"
    trimmed = json_of(cluster, "topic", "trim", "t", "--partition", "1", "--before", "1")
    assert trimmed == {"topic": "t", "partition": 1, "log_start_offset": 2}
    outcome = invoke(cluster, "topic", "trim", "t", "--partition", "1", "--before", "4")
    assert (outcome.code, outcome.error_lines) == (
        1,
        ["quorumlog: offset 4 is out of range: this log has offsets [2, 3)"],
    )


def test_an_offset_with_the_id_of_a_deleted_topic_is_refused(
    cluster: HookedCluster,
) -> None:
    cluster.add_topic("t")
    assert invoke(cluster, "produce", "t", stdin=b"1\n2\n3\n").code == 0
    stored = json_of(cluster, "topic", "describe", "t")["id"]
    commands = (
        ["consume", "t", "--from", "1", "--topic-id"],
        ["topic", "trim", "t", "--partition", "0", "--before", "1", "--topic-id"],
    )
    for command in commands:
        assert invoke(cluster, *command, stored).code == 0
    cluster.recreate("t")
    assert invoke(cluster, "produce", "t", stdin=b"4\n5\n6\n").code == 0
    for command in commands:
        outcome = invoke(cluster, *command, stored)
        assert (outcome.code, outcome.out) == (1, "")
        assert "was deleted and created again" in outcome.error_lines[0]


def test_an_invalid_limit_is_a_usage_error(cluster: HookedCluster) -> None:
    outcome = invoke(cluster, "topic", "create", "t", "--retention-ms", "-2")
    assert outcome.code == 2
    assert "--retention-ms" in outcome.err


def test_delete_asks_for_confirmation_only_on_a_terminal(
    cluster: HookedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.add_topic("t")
    cluster.add_topic("u")
    assert invoke(cluster, "topic", "delete", "t").code == 0
    assert "t" not in cluster.topics

    class Terminal:
        def isatty(self) -> bool:
            return True

    with monkeypatch.context() as patched:
        patched.setattr("quorumlog.cli.topic.sys", type("", (), {"stdin": Terminal()}))
        refused = invoke(cluster, "topic", "delete", "u", stdin=b"n\n")
        assert refused.code == 130
        assert "u" in cluster.topics
        assert invoke(cluster, "topic", "delete", "u", "--yes").code == 0
    assert "u" not in cluster.topics


def test_status_and_members_print_the_nodes(cluster: HookedCluster) -> None:
    cluster.add_topic("t", 3)
    outcome = invoke(cluster, "cluster", "status")
    assert outcome.out.splitlines()[0] == (
        f"cluster cluster-1, metadata leader node1 (term 1), feature level {level_text(NEWEST)}"
    )
    assert (
        outcome.out.splitlines()[1] == "1 topic, 3 partitions, 3 with a leader, 0 under-replicated"
    )
    status = json_of(cluster, "cluster", "status")
    assert status["leader"] == "node1"
    assert status["nodes"][2]["address"] == "node3:7400"
    members = json_of(cluster, "cluster", "members")
    assert [member["state"] for member in members] == ["alive"] * 3
    change_status(cluster, partitions_under_replicated=None)
    assert "1 topic, 3 partitions, 3 with a leader\n" in invoke(cluster, "cluster", "status").out


def test_status_lists_problems_and_keeps_its_exit_code(cluster: HookedCluster) -> None:
    assert invoke(cluster, "cluster", "status").out.endswith("\nno problems\n")
    problem = {"name": "DiskFull", "severity": "critical", "message": "it is full", "node": "node2"}
    change_status(cluster, problems=[pb.Problem(**problem, action="Free space.")])
    outcome = invoke(cluster, "cluster", "status")
    assert outcome.code == 0
    assert outcome.out.endswith("\n\n1 problem:\ncritical  it is full\n          Free space.\n")
    assert json_of(cluster, "cluster", "status")["problems"] == [
        problem | {"action": "Free space.", "topic": "", "group": ""}
    ]


def test_status_without_a_majority_is_an_error(cluster: HookedCluster) -> None:
    cluster.add_topic("t", 3)
    cluster.elect_in(METADATA_GROUP, None)
    outcome = invoke(cluster, "cluster", "status")
    assert outcome.code == 1
    assert "1 topic, 3 partitions" in outcome.out
    assert "node1 knows no leader of the cluster's metadata" in outcome.err
    outcome = invoke(cluster, "cluster", "status", "--json")
    assert (outcome.code, json.loads(outcome.out)["has_majority"]) == (1, False)


def test_status_shows_replicas_that_are_behind_closed_or_unknown(cluster: HookedCluster) -> None:
    change_status(cluster, partitions_under_replicated=4, partitions_unknown=2, replicas_closed=9)
    fenced = {"node": "node2", "reason": "it is fenced: EIO"}
    change_status(cluster, closed=[fenced | {"topic": "t", "partition": 3}, fenced])
    change_status(cluster, "node3", replicas_in_sync=7, lag_records=1234, lag_bytes=2 << 30)
    change_status(cluster, "node2", clock="disputed", clock_ahead_ms=-7_200_000)
    change_status(cluster, "node1", unreachable="10.0.0.9:7400: connection refused")
    outcome = invoke(cluster, "cluster", "status")
    assert outcome.code == 0
    assert "4 under-replicated, 2 with unknown replica state" in outcome.out
    assert "node3 is about 1,234 records (2.0 GiB) behind" in outcome.out
    assert "node2 has closed its replica of t/3: it is fenced: EIO" in outcome.out
    assert "node2 has closed its replica of the cluster's metadata" in outcome.out
    assert "7 more replicas closed" in outcome.out
    assert "other nodes cannot connect to node1 at 10.0.0.9:7400: connection refused" in outcome.out
    assert (
        "the clock of node2 differs from most nodes' clocks: 7,200.0 s behind node1" in outcome.out
    )


def test_can_stop_returns_its_exit_code_and_lists_the_reasons(
    cluster: HookedCluster,
) -> None:
    outcome = invoke(cluster, "cluster", "can-stop", "node1")
    assert (outcome.code, outcome.out) == (0, "node1 can be stopped\n")
    refusal = pb.CanStopResponse(obstacle_count=7, actions=["Free space."])
    for number in range(7):
        refusal.obstacles.add(name=f"t/{number}", reason="node2 is 5 records behind")
    cluster.respond("CanStop", refusal)
    outcome = invoke(cluster, "cluster", "can-stop", "node1")
    assert outcome.code == 1
    lines = outcome.out.splitlines()
    assert lines[0] == "node1 cannot be stopped now, because of 7 partitions:"
    assert lines[1] == "  t/0: node2 is 5 records behind"
    assert lines[5:] == ["  t/4: node2 is 5 records behind", "  and 2 more", "Free space."]
    cluster.respond("CanStop", refusal)
    found = invoke(cluster, "cluster", "can-stop", "node1", "--json")
    assert (found.code, len(json.loads(found.out)["obstacles"])) == (1, 7)


@pytest.mark.long
def test_can_stop_waits_for_the_given_time(cluster: HookedCluster) -> None:
    cluster.respond("CanStop", pb.CanStopResponse(obstacle_count=1))
    assert invoke(cluster, "cluster", "can-stop", "node1", "--wait", "20").code == 0


def test_can_stop_lists_partitions_that_would_be_unavailable(cluster: HookedCluster) -> None:
    cluster.respond(
        "CanStop",
        pb.CanStopResponse(can_stop=True, unavailable=["a/0", "b/1"], unavailable_count=2),
    )
    outcome = invoke(cluster, "cluster", "can-stop", "node1", "--allow-unavailable")
    assert outcome.code == 0
    assert "2 partitions cannot be used while it is stopped: a/0, b/1" in outcome.out


def test_transfer_accepts_a_node_name_and_refuses_unknown_ones(cluster: HookedCluster) -> None:
    partition = cluster.add_topic("t")[0]
    moved = json_of(cluster, "cluster", "transfer", "t", "0", "--to", "node3")
    assert (moved["leader"], partition.leader) == ("node3", "node3:7400")
    assert moved["stays"]
    outcome = invoke(cluster, "cluster", "transfer", "t", "0", "--to", "nobody")
    assert outcome.code == 2
    assert "the nodes are node1, node2, node3" in outcome.err


@pytest.mark.long
def test_transfer_reports_that_the_leadership_will_return(cluster: HookedCluster) -> None:
    cluster.add_topic("t")
    cluster.respond("TransferLeadership", pb.TransferLeadershipResponse(leader="node3"))
    outcome = invoke(cluster, "cluster", "transfer", "t", "0", "--to", "node3")
    assert outcome.code == 0
    assert "returns to the previous preferred leader in about 10 s" in outcome.out


def test_tables_have_lines_on_a_terminal(
    cluster: HookedCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from quorumlog.cli.output import print_table

    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    print_table(["NAME", "SIZE"], [["a", 1], ["b", None]])
    assert "┃" in capsys.readouterr().out


@pytest.mark.parametrize("terminal", [True, False])
def test_names_with_control_characters_are_escaped_on_a_terminal(
    terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from quorumlog.cli.output import print_table

    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    print_table(["NAME"], [["\x1b[2Jgone"], ["[red]x[/nothing]"], ["übung"]])
    out = capsys.readouterr().out
    assert "\x1b[2J" not in out
    for name in (r"\x1b[2Jgone", "[red]x[/nothing]", "übung"):
        assert name in out


def test_two_replicas_get_a_warning_whose_command_ends_it(cluster: HookedCluster, caplog) -> None:
    created = invoke(cluster, "topic", "create", "--replicas", "2", "--", "-t")
    assert (created.code, created.out) == (0, "topic -t: 1 partition, 2 replicas, fsync always\n")
    assert "two replicas, which survive no failure" in created.err
    assert "topic_at_risk" in caplog.text
    assert "warning: topic -t has two" in invoke(cluster, "topic", "describe", "--", "-t").out
    status = invoke(cluster, "cluster", "status")
    assert status.code == 0
    altered = invoke(cluster, *status.out.split("`")[1].split()[1:])
    assert (altered.code, altered.err) == (0, "")
    assert "two replicas" not in invoke(cluster, "cluster", "status").out
