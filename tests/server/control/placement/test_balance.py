"""Balancing, on real brokers in virtual time."""

import asyncio
from collections import Counter

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.server.admin.cluster import ClusterAdmin
from quorumlog.server.control.leaders.leader_balance import BalanceConfig
from quorumlog.server.control.placement.balance import MAX_COPYING
from support.brokers import Brokers
from support.virtual_time import simulated


class Balancing(Brokers):
    balance = BalanceConfig(settle_s=1.0)

    async def pile(self, partitions):
        message = {"name": "t", "partitions": partitions, "replicas": 3, "candidates": [*"abc"]}
        await self.propose(create_topic=message)

    def placed(self):
        return [each.target for each in self.metadata.topic("t").partitions]

    def moving(self):
        return sum(bool(each.pending_replicas) for each in self.metadata.topic("t").partitions)


@pytest.mark.long
@simulated
async def test_the_plan_that_is_shown_is_carried_out_a_few_at_a_time_once_it_is_on():
    async with Balancing("abcde") as brokers:
        await brokers.pile(10)
        await ClusterAdmin(brokers.broker).assign_replicas("t", 0, "abc")
        await asyncio.sleep(10)
        before, plan = brokers.placed(), await brokers.broker.plan_balance()
        assert all(set(each) == set("abc") for each in before)
        most = []
        brokers.metadata.on_change(lambda _: most.append(brokers.moving()))
        await brokers.propose(set_cluster={"balance": True})
        await asyncio.sleep(20)
        targets = {move.partition.partition: move.target for move in plan.moves}
        assert brokers.placed() == [targets.get(n, each) for n, each in enumerate(before)]
        assert (0 in targets, max(most), brokers.moving()) == (False, MAX_COPYING, 0)
        assert Counter(sum(brokers.placed(), ())) == dict.fromkeys("abcde", 6)
        for each in brokers.metadata.topic("t").partitions:
            assert brokers.nodes[each.replicas[0]].host.replicas[each.group].serving


@pytest.mark.long
@simulated
async def test_nothing_moves_while_a_node_with_replicas_is_down_or_to_a_drained_one():
    async with Balancing("abcde") as brokers:
        await brokers.pile(8)
        brokers.states["c"] = MemberState.FAILED
        await brokers.propose(drain_node={"node": "e"})
        await brokers.propose(set_cluster={"balance": True})
        await asyncio.sleep(10)
        assert set(sum(brokers.placed(), ())) == set("abc")
        assert "are down: node-c" in (await brokers.broker.plan_balance()).obstacle
        del brokers.states["c"]
        await asyncio.sleep(20)
        assert Counter(sum(brokers.placed(), ())) == dict.fromkeys("abcd", 6)


@pytest.mark.parametrize(
    "meanwhile",
    [
        {"set_cluster": {"balance": False}},
        {"assign_replicas": {"group": 1, "wanted": [*"abc"], "pin": True}},
        {"assign_replicas": {"group": 1, "wanted": [*"bac"]}},
        {"drain_node": {"node": "d"}},
    ],
)
@simulated
async def test_a_move_yields_to_what_an_operator_has_ordered_since_the_plan(meanwhile):
    async with Brokers("abcd") as brokers:
        await Balancing.pile(brokers, 1)
        await brokers.propose(set_cluster={"balance": True})
        await brokers.propose(**meanwhile)
        move = {"group": 1, "present": [*"abc"], "wanted": [*"abd"]}
        await brokers.propose(balance_replicas={"moves": [move]})
        assert "d" not in brokers.metadata.group(1).target


@simulated
async def test_new_partitions_have_no_majority_in_one_rack():
    brokers = Brokers("abcde")
    for node, rack in zip("abcde", "xxxyz", strict=True):
        brokers.tags[node]["rack"] = rack
    async with brokers:
        await brokers.create("t", 10, 3)
        assert all({*"de"} < {*each.replicas} for each in brokers.metadata.topic("t").partitions)


@pytest.mark.long
@pytest.mark.parametrize(("late", "is_soon"), [("a+1-new", True), ("d", False)])
@simulated
async def test_a_new_worker_gets_replicas_sooner_than_a_new_node(late, is_soon):
    class WithUsualWait(Balancing):
        balance = BalanceConfig()

    async with WithUsualWait([*"abc", late]) as brokers:
        brokers.states[late] = MemberState.FAILED
        await brokers.pile(4)
        await brokers.propose(set_cluster={"balance": True})
        await asyncio.sleep(2)
        del brokers.states[late]
        await asyncio.sleep(8)
        assert (late in sum(brokers.placed(), ())) == is_soon
