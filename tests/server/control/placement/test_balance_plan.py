"""Which replicas and leaders move, and where new partitions go in racks."""

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog._base.ports import Space
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.server.control.placement import balance_plan
from quorumlog.server.control.placement.balance_plan import MAX_MOVES, BalancePlanner
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.placement import Load, evacuation, place
from quorumlog.server.status.reports.usage import Usage

GIB = 1 << 30


def topic_on(*placements, name="t", first=1):
    partitions = (PartitionInfo(n, first + n, tuple(on)) for n, on in enumerate(placements))
    return Topic(name, len(placements[0]), TopicConfig(), tuple(partitions))


def plan(topics, nodes, sizes=None, racks=None, limits=None, spaces=None):
    """Returns the moves, and the topics after them."""
    usage = {node: Usage(sizes or {}, (spaces or {}).get(node)) for node in nodes}
    steps = BalancePlanner(topics, usage, racks or {}, limits or {}).plan()
    try:
        while True:
            next(steps)
    except StopIteration as end:
        moves = end.value
    targets = {move.partition.group: move.target for move in moves}

    def moved(topic):
        now = (replace(it, replicas=targets.get(it.group, it.replicas)) for it in topic.partitions)
        return replace(topic, partitions=tuple(now))

    return moves, [*map(moved, topics)]


def counts(topics, first=None):
    return Counter(
        node for it in topics for each in it.partitions for node in each.replicas[:first]
    )


def test_replicas_and_leaders_spread_from_three_nodes_to_five():
    moves, after = plan([topic_on(*["abc"] * 14)], "abcde")
    assert sorted(counts(after).values()) == [8, 8, 8, 9, 9]
    assert sorted(counts(after, 1).values()) == [2, 3, 3, 3, 3]
    assert sum(len({*it.target} - {*"abc"}) for it in moves) == 16
    assert plan(after, "abcde")[0] == []


def test_each_topic_is_spread_not_only_the_sum():
    topics = [topic_on(*"a" * 6, name=name, first=10 * n + 1) for n, name in enumerate("tu")]
    for topic in plan(topics, "abc")[1]:
        assert counts([topic]) == dict.fromkeys("abc", 2)


def test_equal_numbers_with_unequal_bytes_are_exchanged():
    sizes = dict.fromkeys((1, 2), 10 * GIB)
    moves, [after] = plan([topic_on(*"aabb")], "ab", sizes)
    assert [move.reason for move in moves] == ["bytes", "count"]
    assert after.partitions[0].replicas != after.partitions[1].replicas
    assert counts([after]) == {"a": 2, "b": 2}


def test_small_differences_of_bytes_move_nothing():
    assert plan([topic_on(*"aabb")], "ab", dict.fromkeys((1, 2), 100 << 20))[0] == []


def test_a_full_disk_gives_away_what_fits_elsewhere_and_takes_nothing_back():
    sizes = {1: 10 * GIB, 2: 60 * GIB, 3: 35 * GIB, 4: 35 * GIB}
    spaces = {"a": Space(100 * GIB, 6 * GIB), "b": Space(100 * GIB, 30 * GIB)}
    [move], after = plan([topic_on(*"aabb")], "ab", sizes, spaces=spaces)
    assert (move.partition.group, move.target, move.reason) == (1, ("b",), "disk")
    spaces = {"a": Space(100 * GIB, 16 * GIB), "b": Space(100 * GIB, 20 * GIB)}
    assert plan(after, "ab", sizes, spaces=spaces)[0] == []


def test_pinned_partitions_absent_nodes_and_limits_of_open_files_are_respected():
    topic = topic_on(*"aaaaaaxxxx")
    pinned = tuple(replace(it, is_pinned=it.partition < 4) for it in topic.partitions)
    moves, _ = plan([replace(topic, partitions=pinned)], "ab", limits={"b": 2})
    assert [(move.partition.partition, move.target) for move in moves] == [(4, ("b",))]


@pytest.mark.long
def test_a_plan_has_a_limit():
    assert len(plan([topic_on(*"a" * 2100)], "ab")[0]) == MAX_MOVES


@st.composite
def clusters(draw):
    nodes = "abcdefg"[: draw(st.integers(3, 7))]
    racks = {node: draw(st.sampled_from("xyz")) for node in nodes}
    placed = st.lists(st.sampled_from(nodes), min_size=1, max_size=3, unique=True)
    placements = draw(st.lists(placed, min_size=1, max_size=25))
    size = st.sampled_from([0, 1000, GIB // 10, GIB, 7 * GIB])
    return nodes, racks, placements, {n + 1: draw(size) for n in range(len(placements))}


def uses_racks(replicas, racks):
    return len({racks[node] for node in replicas}) == min(len(replicas), len(set(racks.values())))


@pytest.mark.long
@given(clusters())
def test_any_cluster_reaches_a_state_that_stays(cluster):
    nodes, racks, placements, sizes = cluster
    _, after = plan([topic_on(*placements)], nodes, sizes, racks)
    for before, now in zip(placements, after[0].partitions, strict=True):
        assert len(set(now.replicas)) == len(before)
        assert uses_racks(now.replicas, racks)
    assert plan(after, nodes, sizes, racks)[0] == []


@pytest.mark.long
@given(clusters())
def test_new_and_evacuated_partitions_use_the_racks(cluster):
    nodes, racks, _, _ = cluster
    placed = place(10, 3, nodes, Load(), racks)
    assert all(uses_racks(each, racks) for each in placed)
    left = {node: racks[node] for node in nodes[1:]}
    if len(left) >= 3:
        for _, _, target in evacuation([topic_on(*placed)], "a", nodes, None, racks):
            assert uses_racks(target, left)


def test_the_work_of_a_step_and_of_a_plan_is_limited_if_most_replicas_cannot_move(monkeypatch):
    """Only a shares a rack with d. Four searches find nothing: from b and c, to a and d."""
    checks, may_take = [0], BalancePlanner._may_take

    def counted(*arguments):
        checks[-1] += 1
        return may_take(*arguments)

    monkeypatch.setattr(BalancePlanner, "_may_take", counted)
    monkeypatch.setattr(balance_plan, "MAX_MOVES", 20)
    usage, racks = dict.fromkeys("abcd", Usage()), dict(zip("abcd", "1231", strict=True))
    for _ in BalancePlanner([topic_on(*["abc"] * 3000)], usage, racks, {}).plan():
        checks.append(0)
    assert max(checks) <= 1200
    assert 3000 < sum(checks) <= 4 * 3000 + 20 * 200
