"""Requests to all nodes for the groups that they lead."""

import asyncio
from collections.abc import Mapping
from types import SimpleNamespace
from typing import cast

from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import Unavailable
from quorumlog.replication.core.members import Members
from quorumlog.replication.host import GroupHost
from quorumlog.server.status.reports.led_groups import LedGroup, led_groups_reply
from quorumlog.server.status.survey import ELECTION_WAIT_S, MAX_GROUPS, GroupSurvey
from quorumlog.types import NodeId, RaftGroupId
from support.virtual_time import simulated

A, B, C = NodeId("a"), NodeId("b"), NodeId("c")
ONE, TWO, THREE = RaftGroupId(1), RaftGroupId(2), RaftGroupId(3)


class Others(PeerCalls):
    """The answers of the other nodes. A node without an entry does not answer."""

    def __init__(self, **led: dict[RaftGroupId, LedGroup]) -> None:
        self.led = led
        self.asked: list[tuple[NodeId, int]] = []

    propose = None

    def address_of(self, node):
        return node

    async def unary(self, peer, method, request, timeout_s):
        self.asked.append((peer, len(request.groups)))
        await asyncio.sleep(0.01)
        if peer not in self.led:
            raise Unavailable(f"{peer} is not there")
        led = self.led[peer]
        return led_groups_reply({group: led[group] for group in request.groups if group in led})


def survey_of(
    others: Others,
    replicas: Mapping[RaftGroupId, object] | None = None,
    election_timeout_s: float = 0.3,
) -> GroupSurvey:
    host = SimpleNamespace(replicas=dict(replicas or {}), election_timeout_s=election_timeout_s)
    return GroupSurvey(node_id=A, host=cast(GroupHost, host), calls=others)


def leading(members: Members, silent: set[NodeId], serving: bool = True) -> object:
    core = SimpleNamespace(term=4, members=members)
    return SimpleNamespace(
        core=core, serving=serving, answers=lambda node: node not in silent | {A}
    )


@simulated
async def test_the_survey_returns_each_group_as_its_leader_sees_it() -> None:
    seen = LedGroup(3, (B,), silent=frozenset({C}))
    members = Members((A, B), (C,), (A,))
    replicas = {ONE: leading(members, {C}), THREE: leading(members, set(), serving=False)}
    survey = survey_of(Others(b={TWO: seen}, c={}), replicas)
    here = LedGroup(4, (A, B), (A,), frozenset({C}))
    assert survey.here([ONE, TWO, THREE]) == {ONE: here}
    assert await survey.led_groups([ONE, TWO], [A, B, C]) == {ONE: here, TWO: seen}


@simulated
async def test_the_survey_prefers_the_leader_with_the_newer_term() -> None:
    old, new = LedGroup(3, (A, B)), LedGroup(4, (B, C))
    for others in (Others(b={ONE: old}, c={ONE: new}), Others(b={ONE: new}, c={ONE: old})):
        assert await survey_of(others).led_groups([ONE], [A, B, C]) == {ONE: new}


@simulated
async def test_a_group_is_unknown_if_a_node_does_not_answer() -> None:
    seen = LedGroup(3, (B,))
    others = Others(b={ONE: seen})
    began = asyncio.get_running_loop().time()
    assert await survey_of(others).led_groups([ONE, TWO], [A, B, C]) == {ONE: seen}
    assert asyncio.get_running_loop().time() - began < 0.1


@simulated
async def test_the_survey_waits_for_an_election_if_a_group_has_no_leader() -> None:
    seen = LedGroup(3, (B,))
    others = Others(b={}, c={ONE: seen})
    loop = asyncio.get_running_loop()
    loop.call_later(1.0, others.led["b"].update, {TWO: seen})
    assert await survey_of(others).led_groups([ONE, TWO, THREE], [A, B, C]) == {
        ONE: seen,
        TWO: seen,
        THREE: None,
    }
    assert ELECTION_WAIT_S - 0.5 < loop.time() < ELECTION_WAIT_S + 0.5
    # Groups with a known leader are not requested again.
    assert {count for _, count in others.asked} == {3, 2, 1}


@simulated
async def test_the_survey_waits_for_two_rounds_of_a_long_election_timeout() -> None:
    seen = LedGroup(3, (B,))
    others = Others(b={})
    asyncio.get_running_loop().call_later(8.0, others.led["b"].update, {ONE: seen})
    survey = survey_of(others, election_timeout_s=2.0)
    assert await survey.led_groups([ONE], [A, B]) == {ONE: seen}


@simulated
async def test_a_survey_of_many_groups_sends_several_requests() -> None:
    led = {RaftGroupId(number): LedGroup(1, (B,)) for number in range(MAX_GROUPS + 7)}
    others = Others(b=led)
    assert await survey_of(others).led_groups(list(led), [B]) == led
    assert others.asked == [(B, MAX_GROUPS), (B, 7)]
    assert await survey_of(others).led_groups([], [A, B]) == {}
