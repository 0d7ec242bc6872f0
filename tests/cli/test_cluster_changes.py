"""``cluster add|remove|drain|move``: the requests to the cluster, and the output."""

import json
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import pytest

from cli.runner import change_status, invoke
from quorumlog.errors import UnsafeChange
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from support.hooked_cluster import HookedCluster


def test_remove_moves_replicas_to_the_replacement() -> None:
    cluster = HookedCluster(4)
    cluster.add_topic("t", 2, on=cluster.addresses[:3])
    requests = cluster.record("RemoveNode")
    outcome = invoke(cluster, "cluster", "remove", "node3", "--replace", "node4")
    assert outcome.out == (
        "node3 is being removed, 2 partitions to move; `quorumlog cluster status` shows the "
        "progress\n"
    )
    assert requests == [pb.RemoveNodeRequest(node="node3", replacement="node4")]
    cluster.respond("RemoveNode", pb.RemoveNodeResponse(moving=2))
    reported = invoke(cluster, "cluster", "remove", "node3", "--json")
    expected = {"node": "node3", "replacement": None, "moving": 2, "lost_deleted_topics": []}
    assert json.loads(reported.out) == expected


@pytest.mark.parametrize("flags", [(), ("--replace", "node3")])
def test_remove_tells_a_lost_node_from_its_successor_of_the_same_name(flags) -> None:
    cluster = HookedCluster(4)
    ids = {}

    def give_both_one_name(address: str, status: pb.ClusterStatus) -> None:
        lost, new = status.nodes[2:]
        lost.name, lost.state, new.name = "node3", "", "node3"
        ids.update(node=lost.id, replacement=new.id if flags else "")

    cluster.intercept("Status", after=give_both_one_name)
    requests = []
    cluster.intercept(
        "RemoveNode", before=lambda _, request: requests.append(request) or pb.RemoveNodeResponse()
    )
    assert invoke(cluster, "cluster", "remove", "node3", *flags).code == 0
    assert requests == [pb.RemoveNodeRequest(**ids)]


def with_deleted_topics() -> HookedCluster:
    """Only ``three`` keeps a majority without node4."""
    cluster = HookedCluster(4)
    invoke(cluster, "cluster", "settings", "--keep-deleted-s", "60")
    for name, first in (("one", 3), ("two", 2), ("three", 1)):
        cluster.add_topic(name, on=cluster.addresses[first:])
        invoke(cluster, "topic", "delete", name)
    return cluster


def test_remove_names_the_deleted_topics_that_cannot_come_back() -> None:
    cluster = with_deleted_topics()
    first = invoke(cluster, "cluster", "remove", "node4")
    assert (first.code, "cannot be undeleted: one, two. " in first.err) == (0, True)
    cluster.respond("RemoveNode", pb.RemoveNodeResponse())
    second = invoke(cluster, "cluster", "remove", "node3", "--json")
    assert json.loads(second.out)["lost_deleted_topics"] == ["three"]


@pytest.mark.parametrize(("flags", "removals"), [((), 0), (("--yes",), 1)])
def test_remove_asks_on_a_terminal_before_deleted_topics_are_lost(
    flags: tuple[str, ...], removals: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = with_deleted_topics()
    requests = cluster.record("RemoveNode")
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("quorumlog.cli.cluster.changes.sys", terminal)
    invoke(cluster, "cluster", "remove", "node4", *flags, stdin=b"n\n")
    assert len(requests) == removals


def test_an_unsafe_change_is_one_line_that_says_what_to_do(cluster: HookedCluster) -> None:
    cluster.fail("RemoveNode", UnsafeChange("t/0 would be lost: start it"))
    outcome = invoke(cluster, "cluster", "remove", "node3", "--json")
    assert outcome.code == 1
    (line,) = outcome.error_lines
    assert json.loads(line) == {
        "error": "UNSAFE_CHANGE",
        "message": "t/0 would be lost: start it",
        "details": {},
    }


def test_wait_reports_completion_or_a_timeout(cluster: HookedCluster) -> None:
    cluster.intercept("RemoveNode", before=lambda *_: pb.RemoveNodeResponse(moving=2))
    late = invoke(cluster, "cluster", "remove", "node3", "--wait", "0.1")
    assert (late.code, len(late.error_lines)) == (1, 1)
    assert "the change continues" in late.error_lines[0]
    done = invoke(cluster, "cluster", "remove", "gone", "--wait", "5")
    assert done.out == "gone is removed, 2 partitions moved\n"
    drained = invoke(cluster, "cluster", "drain", "node1", "--wait", "5")
    assert drained.code == 0


def test_drain_can_be_undone(cluster: HookedCluster) -> None:
    cluster.add_topic("t", 2, on=cluster.addresses[:2])
    requests = cluster.record("DrainNode")
    drained = invoke(cluster, "cluster", "drain", "node1", "--replicas")
    assert drained.out == (
        "node1 is transferring its leaderships to other nodes; 2 partitions to move; "
        "`quorumlog cluster drain node1 --undo` cancels this\n"
    )
    undone = invoke(cluster, "cluster", "drain", "node1", "--undo")
    assert undone.out == "node1 can lead partitions and receive replicas again\n"
    assert requests == [
        pb.DrainNodeRequest(node="node1", replicas=True),
        pb.DrainNodeRequest(node="node1", undo=True),
    ]
    assert invoke(cluster, "cluster", "drain", "node1", "--undo", "--replicas").code == 2


def test_add_makes_a_node_a_voter(cluster: HookedCluster) -> None:
    outcome = invoke(cluster, "cluster", "add", "node3", "--wait", "5")
    assert outcome.out == "node3 votes on the cluster's metadata, with 3 voters in all\n"


def test_move_assigns_replicas(cluster: HookedCluster) -> None:
    requests = cluster.record("AssignReplicas")
    cluster.add_topic("t", 2)
    outcome = invoke(cluster, "cluster", "move", "t", "1", "--to", "node1, node2")
    assert outcome.out == "partition 1 of t moves to node1, node2\n"
    assert requests == [
        pb.AssignReplicasRequest(topic="t", partition=1, replicas=["node1", "node2"])
    ]
    cluster.intercept("AssignReplicas", after=lambda *_: cluster.pass_time(10))
    done = invoke(cluster, "cluster", "move", "t", "1", "--to", "node1", "--wait", "5")
    assert done.out == "partition 1 of t is on node1\n"


def test_members_shows_differences_between_gossip_and_metadata(cluster: HookedCluster) -> None:
    cluster.kill("node2:7400")
    lines = invoke(cluster, "cluster", "members").out.splitlines()
    assert "DIFFERENCE" in lines[0]
    assert "registered, but not found by gossip" in lines[2]
    members = json.loads(invoke(cluster, "cluster", "members", "--json").out)
    assert [each["difference"] for each in members] == [
        None,
        "registered, but not found by gossip",
        None,
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    ("node", "difference"),
    [
        ({"presence": "present"}, None),
        ({"presence": "failed", "state": "failed"}, None),
        ({"presence": "left", "state": "unknown"}, None),
        ({"presence": "left", "state": "left"}, None),
        ({"presence": "failed", "state": "unknown"}, None),
        ({"presence": "present", "state": "suspect"}, "gossip suspects that it failed"),
        ({"presence": "present", "state": "failed"}, "registered, but not found by gossip"),
        ({"presence": "present", "state": "left"}, "registered, but not found by gossip"),
        ({"presence": "present", "state": "unknown"}, "registered, but not found by gossip"),
        ({"presence": "failed", "state": "alive"}, "recorded as failed"),
        ({"presence": "left", "state": "alive"}, "recorded as left"),
        (
            {"presence": "failed", "state": "suspect"},
            "recorded as failed, but gossip reports suspect",
        ),
        ({"presence": "left", "state": "suspect"}, "recorded as left, but gossip reports suspect"),
        ({"presence": "failed", "state": "left"}, "recorded as failed, but gossip reports left"),
        ({"presence": "left", "state": "failed"}, "recorded as left, but gossip reports failed"),
        ({"standing": "removed", "state": "alive"}, "removed, but still running"),
        ({"standing": "removed", "state": "suspect"}, "removed, but still running"),
        ({"standing": "removed", "state": "left"}, None),
        ({"standing": "", "state": "alive"}, "not registered yet"),
        (
            {"claimed_by": ["x", "y"], "state": "failed"},
            "x and y use the id of this node: stop all but one",
        ),
        ({"gossip_address": "n:1"}, "gossip reports the address n:1"),
        ({"gossip_name": "new"}, "gossip reports the name new"),
        (
            {"state": "suspect", "gossip_address": "n:1", "gossip_name": "new"},
            "gossip suspects that it failed; gossip reports the address n:1; "
            "gossip reports the name new",
        ),
    ],
)
def test_members_compares_gossip_with_recorded_liveness(
    cluster: HookedCluster, node: dict[str, Any], difference: str | None
) -> None:
    change_status(cluster, "node2", **node)
    members = json.loads(invoke(cluster, "cluster", "members", "--json").out)
    assert members[1]["difference"] == difference


OTHERS = [
    pb.GossipMember(name="agent", gossip="10.0.0.9:7946", state="alive"),
    pb.GossipMember(name="new", gossip="10.0.0.8:7946", state="alive", node_id="8", address="n8:1"),
    pb.GossipMember(
        name="odd", gossip="[::7]:7946", state="left", node_id="7", cluster_id="x", address="n7:1"
    ),
    pb.GossipMember(
        name="was", gossip="10.0.0.1:7946", state="left", node_id="node1", cluster_id="cluster-1"
    ),
]


def test_members_shows_other_gossip_members(cluster: HookedCluster) -> None:
    change_status(cluster, others=OTHERS)
    lines = [line.split() for line in invoke(cluster, "cluster", "members").out.splitlines()]
    assert [line[:2] for line in lines[4:]] == [
        ["agent", "alive"],
        ["new", "alive"],
        ["odd", "left"],
        ["was", "left"],
    ]
    assert [line[4] for line in lines[4:]] == ["10.0.0.9:7946", "n8:1", "n7:1", "10.0.0.1:7946"]
    assert " ".join(lines[4][5:]) == "not a node: a Serf agent or another program -"
    assert " ".join(lines[5][5:]) == "a node that is in no cluster yet 8"
    assert " ".join(lines[6][5:]) == "a node of another cluster, x 7"
    assert " ".join(lines[7][5:]) == "an earlier name of node1 node1"
    members = json.loads(invoke(cluster, "cluster", "members", "--json").out)
    kinds = ["node"] * 3 + ["agent", "unformed", "foreign", "former"]
    assert [each["kind"] for each in members] == kinds
    assert members[5] == {
        "id": "7",
        "name": "odd",
        "address": "n7:1",
        "state": "left",
        "version": "",
        "rack": "",
        "cluster_id": "x",
        "gossip": "[::7]:7946",
        "kind": "foreign",
        "difference": "a node of another cluster, x",
    }


@pytest.mark.parametrize(
    ("state", "other", "difference"),
    [
        ("unknown", {"node_id": "8", "state": "alive"}, "gossip reports 8 under its name"),
        ("failed", {"state": "suspect"}, "gossip reports no node under its name"),
        ("alive", {"node_id": "8", "state": "alive"}, None),
        ("unknown", {"node_id": "8", "state": "left"}, None),
        ("unknown", {"node_id": "8", "state": "alive", "name": "else"}, None),
    ],
)
def test_members_shows_an_id_with_the_name_of_another_node(
    cluster: HookedCluster, state: str, other: dict[str, Any], difference: str | None
) -> None:
    change_status(
        cluster, "node2", presence="failed" if state != "alive" else "present", state=state
    )
    change_status(cluster, others=[pb.GossipMember(**{"name": "node2", **other})])
    members = json.loads(invoke(cluster, "cluster", "members", "--json").out)
    assert members[1]["difference"] == difference


def test_members_distinguishes_an_emptied_machine_from_the_earlier_node(
    cluster: HookedCluster,
) -> None:
    """The new node is registered as well, with the name of the old one."""
    change_status(cluster, "node2", presence="failed", state="unknown")
    change_status(cluster, "node3", name="node2")
    members = json.loads(invoke(cluster, "cluster", "members", "--json").out)
    assert members[1]["difference"] == "gossip reports node3 under its name"
    assert members[2]["difference"] is None


def test_status_shows_when_a_node_was_last_seen(cluster: HookedCluster) -> None:
    change_status(cluster, "node2", presence="left", absent_since_ms=1_700_000_000_000)
    assert "active, left" in invoke(cluster, "cluster", "members").out
    last = invoke(cluster, "cluster", "status").out.splitlines()[-2]
    reported = datetime.fromisoformat(last.removeprefix("node2 has left, and was last seen "))
    assert reported == datetime.fromtimestamp(1_700_000_000, UTC)


@pytest.mark.parametrize("command", ["status", "members"])
def test_racks_are_shown_if_a_node_has_one(cluster: HookedCluster, command: str) -> None:
    assert "RACK" not in invoke(cluster, "cluster", command).out
    cluster.brokers.tags["node2"]["rack"] = "eu-1b"
    table = invoke(cluster, "cluster", command).out.removesuffix("no problems\n")
    header, *rows = table.splitlines()[-4:]
    start = header.index("RACK")
    assert [row[start:].split()[0] for row in rows] == ["-", "eu-1b", "-"]
    shown = json.loads(invoke(cluster, "cluster", command, "--json").out)
    nodes = shown["nodes"] if command == "status" else shown
    assert [node["rack"] for node in nodes] == ["", "eu-1b", ""]


def test_drain_lists_partitions_with_one_replica_and_does_not_wait_for_them(
    cluster: HookedCluster,
) -> None:
    cluster.add_topic("t", 2, on=["node1:7400"])
    outcome = invoke(cluster, "cluster", "drain", "node1", "--wait", "5")
    assert outcome.out.splitlines()[1] == (
        "2 partitions cannot be served without it, because it has the only replica: t/0, t/1"
    )


def test_settings_shows_and_changes_the_settings_of_the_cluster(cluster: HookedCluster) -> None:
    def shown(*arguments: str) -> dict[str, str]:
        lines = invoke(cluster, "cluster", "settings", *arguments).out.splitlines()
        return {name: value.strip() for name, _, value in (line.partition(" ") for line in lines)}

    requests = cluster.record("AlterCluster")
    assert shown() == {
        "replace_failed_after_s": "0 (never)",
        "metadata_voters": "0 (the cluster chooses)",
        "balance": "off",
        "keep_deleted_s": "0",
        "expire_groups_after_s": "0 (never)",
    }
    assert requests == []
    assert shown("--replace-failed-after-s", "600")["replace_failed_after_s"] == "600"
    assert shown("--metadata-voters", "5")["metadata_voters"] == "5"
    assert shown("--balance", "on", "--keep-deleted-s", "60")["balance"] == "on"
    assert json.loads(invoke(cluster, "cluster", "settings", "--json").out) == {
        "replace_failed_after_s": 600,
        "metadata_voters": 5,
        "balance": True,
        "keep_deleted_s": 60,
        "expire_groups_after_s": 0,
    }
    assert shown("--replace-failed-after-s", "0")["replace_failed_after_s"] == "0 (never)"
    assert invoke(cluster, "cluster", "settings", "--metadata-voters", "4").code == 2


@pytest.mark.parametrize(
    ("found", "line"),
    [
        (
            pb.Replacement(stage="counting", silent_s=12.4, remaining_s=47.6, partitions=3),
            "node3 has not responded for 12 s; the cluster starts to replace its replicas in 48 s",
        ),
        (
            pb.Replacement(stage="moving", silent_s=61, partitions=1),
            "node3 has not responded for 61 s and is being replaced, 1 partition remaining",
        ),
        (
            pb.Replacement(stage="moving", silent_s=61, partitions=2, reason="t/0 cannot"),
            "node3 has not responded for 61 s and is being replaced, 2 partitions remaining; "
            "some cannot be replaced: t/0 cannot",
        ),
        (
            pb.Replacement(stage="refused", silent_s=61, partitions=2, reason="no spare"),
            "node3 has not responded for 61 s and cannot be replaced, with 2 partitions on it: "
            "no spare",
        ),
        (
            pb.Replacement(stage="refused", silent_s=61, reason="no spare"),
            "node3 has not responded for 61 s and keeps its vote: no spare",
        ),
        (
            pb.Replacement(stage="replaced", silent_s=99),
            "node3 has not responded for 99 s and has been replaced; "
            "if it returns, it has no replicas",
        ),
    ],
)
def test_status_shows_the_replacement_of_a_failed_node(
    cluster: HookedCluster, found: pb.Replacement, line: str
) -> None:
    change_status(cluster, "node3", replacement=found)
    assert invoke(cluster, "cluster", "status").out.splitlines()[-2] == line
    status = json.loads(invoke(cluster, "cluster", "status", "--json").out)
    reported = {node["id"]: node["replacement"] for node in status["nodes"]}
    assert reported["node1"] is None
    assert reported["node3"]["stage"] == found.stage
