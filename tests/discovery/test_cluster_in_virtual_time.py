"""Clusters of gossip cores: joins, failures, refutations, leaves, restarts and partitions."""

from dataclasses import replace
from typing import Any

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.discovery.config import GossipConfig
from sim.gossip.bounds import Bounds
from sim.gossip.network import MakeNetwork, node_names
from sim.gossip.runs import every, some
from support.thorough import times

LAN = GossipConfig.lan()


@pytest.mark.long
@pytest.mark.parametrize(
    ("count", "loss", "limit_s"),
    [(3, 0.0, 1.0), (3, 0.2, 2.0), (10, 0.0, 1.0), (10, 0.2, 2.0), (50, 0.0, 2.0), (50, 0.2, 3.0)],
)
def test_members_with_one_common_seed_find_each_other(
    make_network: MakeNetwork, count: int, loss: float, limit_s: float
) -> None:
    network = make_network(loss=loss)
    network.start_many(count)
    assert network.run_until(lambda: network.all_know(node_names(count)), limit_s) is not None


def test_node_joins_seed_that_starts_later(make_network: MakeNetwork) -> None:
    network = make_network()
    seed = network.start("seed")
    seed.running = False
    early = network.start("early", seeds=[seed])
    network.run(20)
    assert early.alive() == {"early"}
    network.resume(seed)
    assert network.run_until(lambda: early.alive() == {"early", "seed"}, 3) is not None


@pytest.mark.long
@pytest.mark.parametrize("count", [2, 3, 5, 20])
@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_killed_member_fails_at_all_others_within_bound(
    make_network: MakeNetwork, count: int, loss: float
) -> None:
    network = make_network(loss=loss, seed=count)
    nodes = network.start_many(count)
    network.run(20)
    victim = nodes[1]
    network.run_until(lambda: not some(nodes, victim, MemberState.SUSPECT), 60)
    victim.running = False
    survivors = [node for node in nodes if node is not victim]
    bounds = Bounds.of(count, network.config)
    # A member with a higher health score probes more slowly, and the score can rise once more.
    doubt = max(node.core.health_score for node in survivors) + (loss > 0)
    longest_s = bounds.longest_probe_s * (1 + doubt) + bounds.longest_s + bounds.spread_s
    elapsed = network.run_until(lambda: every(survivors, victim, MemberState.FAILED), longest_s)
    assert elapsed is not None
    assert elapsed >= bounds.shortest_s
    network.run(10)
    assert network.all_know(node_names(count) - {"n001"})


@pytest.mark.long
@pytest.mark.parametrize("seed", range(times(1, 3)))
def test_healthy_members_with_10_percent_loss_do_not_fail(
    make_network: MakeNetwork, seed: int
) -> None:
    network = make_network(seed=seed, loss=0.1)
    network.start_many(10)
    network.run(times(500, 10_000))
    assert [entry for entry in network.trace if entry[3] is MemberState.FAILED] == []
    assert network.all_know(node_names(10))
    # Without any suspicion, the test would prove nothing.
    assert any(entry[3] is MemberState.SUSPECT for entry in network.trace)


def test_member_unreachable_from_one_other_stays_alive_through_indirect_probes(
    make_network: MakeNetwork,
) -> None:
    network = make_network()
    nodes = network.start_many(5)
    network.run(5)
    network.cut(nodes[:1], nodes[1:2])
    network.run(120)
    assert network.trace[-1][0] < 6
    assert network.all_agree(node_names(5))


def test_member_unreachable_from_only_other_fails(make_network: MakeNetwork) -> None:
    """This shows that the partition of the previous test has an effect."""
    network = make_network(indirect_checks=1)
    nodes = network.start_many(2)
    network.run(5)
    network.cut(nodes[:1], nodes[1:])
    network.run(30)
    assert nodes[0].state_of("n001") is MemberState.FAILED


def test_members_without_udp_stay_alive_through_stream_probes(make_network: MakeNetwork) -> None:
    network = make_network(stream_probes=True)
    network.start_many(3)
    network.run(5)
    network.loss = 1.0
    network.run(60)
    assert network.all_agree(node_names(3))
    assert [entry for entry in network.trace if entry[3] is not MemberState.ALIVE] == []


def test_suspect_refutes_after_partition(make_network: MakeNetwork) -> None:
    network = make_network()
    nodes = network.start_many(5)
    network.run(5)
    network.cut(nodes[4:], nodes[:4])
    suspected = network.run_until(lambda: nodes[0].state_of("n004") is MemberState.SUSPECT, 30)
    assert suspected is not None
    network.heal()
    assert network.run_until(lambda: network.all_agree(node_names(5)), 5) is not None
    network.run(30)
    assert [entry for entry in network.trace if entry[3] is MemberState.FAILED] == []


def test_paused_process_suspects_no_others_and_rejoins(
    make_network: MakeNetwork,
) -> None:
    network = make_network()
    nodes = network.start_many(5)
    network.run(10)
    network.pause(nodes[2], 60)
    network.run(59)
    assert nodes[0].state_of("n002") is MemberState.FAILED
    network.run(30)
    assert network.all_agree(node_names(5))
    accused = {name for _, name, state in nodes[2].changes if state is not MemberState.ALIVE}
    assert accused <= {"n002"}


def test_leaving_member_is_left_at_all_others(make_network: MakeNetwork) -> None:
    network = make_network(loss=0.1)
    nodes = network.start_many(10)
    network.run(5)
    network.do(nodes[3], lambda core: core.leave(network.now))
    assert network.run_until(lambda: nodes[3].core.leave_is_broadcast, 3) is not None
    nodes[3].running = False
    others = nodes[:3] + nodes[4:]
    assert (
        network.run_until(
            lambda: all(node.state_of("n003") is MemberState.LEFT for node in others), 3
        )
        is not None
    )
    network.run(60)
    assert all(node.state_of("n003") is MemberState.LEFT for node in others)
    assert not any(state is MemberState.FAILED for *_, state in network.trace)


def test_last_member_leaves_without_waiting(make_network: MakeNetwork) -> None:
    network = make_network()
    node = network.start("only")
    network.run(3)
    network.do(node, lambda core: core.leave(network.now))
    assert network.run_until(lambda: node.core.leave_is_broadcast, 0.5) is not None


@pytest.mark.parametrize("waited_s", [0.0, 3.0, 60.0], ids=["at once", "suspected", "failed"])
def test_node_restarted_at_new_address_is_found_within_two_seconds(
    make_network: MakeNetwork, waited_s: float
) -> None:
    network = make_network(loss=0.1)
    nodes = network.start_many(5)
    network.run(10)
    nodes[2].running = False
    network.run(waited_s)
    again = network.start("n002", seeds=[nodes[4]])
    others = [nodes[0], nodes[1], nodes[3], nodes[4]]

    def found() -> bool:
        return all(node.address_of("n002") == again.address for node in others)

    assert network.run_until(found, 2) is not None
    network.run(60)
    assert found()
    assert network.all_know(node_names(5))
    assert all(node.conflicts == [] for node in network.nodes.values())


def test_node_rejoins_at_new_address_after_leave(make_network: MakeNetwork) -> None:
    network = make_network()
    nodes = network.start_many(3)
    network.run(5)
    network.do(nodes[1], lambda core: core.leave(network.now))
    network.run(2)
    nodes[1].running = False
    again = network.start("n001", seeds=[nodes[0]], tags={"id": "another"})
    assert network.run_until(lambda: nodes[2].address_of("n001") == again.address, 2) is not None
    network.run(1)
    assert network.all_agree(node_names(3))


def test_new_node_gets_name_of_killed_node_after_it_has_failed(
    make_network: MakeNetwork,
) -> None:
    network = make_network()
    nodes = network.start_many(5)
    network.run(10)
    nodes[2].running = False
    wiped = network.start("n002", seeds=[nodes[0]], tags={"id": "wiped"})
    network.run(1)
    assert nodes[0].address_of("n002") == nodes[2].address
    assert any(conflict.ours for conflict in wiped.conflicts)
    others = [nodes[0], nodes[1], nodes[3], nodes[4]]
    taken = network.run_until(
        lambda: all(node.address_of("n002") == wiped.address for node in others), 60
    )
    assert taken is not None
    assert taken > 3
    network.run(30)
    assert network.all_agree(node_names(5))


def test_second_running_node_with_same_name_gets_conflict(
    make_network: MakeNetwork,
) -> None:
    network = make_network()
    nodes = network.start_many(4)
    network.run(10)
    second = network.start("n002", seeds=[nodes[0]], tags={"id": "someone else"})
    network.run(120)
    for node in nodes:
        assert node.address_of("n002") == nodes[2].address
        assert node.state_of("n002") is MemberState.ALIVE
    assert any(conflict.ours for conflict in second.conflicts)
    assert {conflict.other_address for conflict in nodes[0].conflicts} == {second.address}


@pytest.mark.long
def test_two_processes_with_same_identity_both_report_conflict(make_network: MakeNetwork) -> None:
    network = make_network()
    nodes = network.start_many(3)
    network.run(10)
    copy = network.start("n001", seeds=[nodes[0]])
    network.run(300)
    assert any(conflict.ours for conflict in copy.conflicts)
    assert any(conflict.ours for conflict in nodes[1].conflicts)


@pytest.mark.long
@pytest.mark.parametrize("split", [1, 3])
def test_healed_partition_converges(make_network: MakeNetwork, split: int) -> None:
    network = make_network(seed=split)
    nodes = network.start_many(6)
    network.run(10)
    network.cut(nodes[:split], nodes[split:])
    network.run(180)
    assert nodes[0].alive() == node_names(split)
    assert nodes[5].alive() == node_names(6) - node_names(split)
    network.heal()
    assert network.run_until(lambda: network.all_agree(node_names(6)), 30) is not None
    network.run(60)
    assert network.all_agree(node_names(6))


def test_new_tags_reach_members_and_later_joiners(make_network: MakeNetwork) -> None:
    network = make_network(loss=0.1)
    nodes = network.start_many(10)
    network.run(5)
    network.do(nodes[7], lambda core: core.set_tags({"id": "n007", "rpc": "new"}, network.now))
    others = nodes[:7] + nodes[8:]
    assert (
        network.run_until(
            lambda: all(_tags(node, "n007").get("rpc") == "new" for node in others), 3
        )
        is not None
    )
    late = network.start("late", seeds=[nodes[0]])
    network.run(2)
    assert _tags(late, "n007") == {"id": "n007", "rpc": "new"}


def test_failed_member_is_reaped_after_timeout(make_network: MakeNetwork) -> None:
    network = make_network(forget_after_s=120.0)
    nodes = network.start_many(3)
    network.run(5)
    nodes[2].running = False
    network.run(60)
    assert nodes[0].state_of("n002") is MemberState.FAILED
    network.run(240)
    assert nodes[0].state_of("n002") is None
    assert nodes[1].state_of("n002") is None


@pytest.mark.long
def test_load_per_member_does_not_grow_with_cluster_size(make_network: MakeNetwork) -> None:
    def packets_per_second(count: int) -> float:
        network = make_network()
        nodes = network.start_many(count)
        network.run(20)
        before = sum(node.sent_packets for node in nodes)
        network.run(60)
        return (sum(node.sent_packets for node in nodes) - before) / 60 / count

    assert packets_per_second(40) <= 1.1 * packets_per_second(5) < 4


def test_member_table_stays_within_max_members(make_network: MakeNetwork) -> None:
    network = make_network(max_members=4)
    nodes = network.start_many(8)
    network.run(30)
    assert all(len(node.core.members()) <= 4 for node in nodes)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
def test_same_seed_gives_same_trace(make_network: MakeNetwork, seed: int) -> None:
    def trace(of_seed: int) -> list[object]:
        network = make_network(seed=of_seed, loss=0.2)
        nodes = network.start_many(6)
        network.run(30)
        nodes[3].running = False
        network.run(30)
        return list(network.trace)

    assert trace(seed) == trace(seed)
    assert trace(seed) != trace(seed + 10)


def test_local_settings_detect_failure_within_four_seconds(make_network: MakeNetwork) -> None:
    local = replace(GossipConfig.local(), stream_probes=False)
    network = make_network()
    network.config = local
    nodes = network.start_many(3)
    network.run(5)
    nodes[1].running = False
    elapsed = network.run_until(
        lambda: nodes[0].state_of("n001") is nodes[2].state_of("n001") is MemberState.FAILED, 10
    )
    assert elapsed is not None
    assert elapsed < 4


def _tags(node: Any, name: str) -> dict[str, str]:
    return next((m.tags for m in node.core.members() if m.name == name), {})


@pytest.mark.parametrize("seed", range(6))
def test_member_returns_to_own_address_after_duplicate_has_stopped(
    make_network: MakeNetwork, seed: int
) -> None:
    network = make_network(seed=seed)
    nodes = network.start_many(3)
    network.run(20)
    second = network.start("n001", seeds=nodes[:1])
    assert network.run_until(lambda: second.conflicts, 30) is not None
    second.running = False
    others = (nodes[0], nodes[2])
    back_s = network.run_until(
        lambda: all(each.address_of("n001") == nodes[1].address for each in others), 30
    )
    assert back_s is not None
    assert back_s < 1
