"""Which conditions of a cluster are logged, and how often."""

import asyncio
from typing import Any

from structlog.testing import capture_logs

from quorumlog.errors import LogFenced
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.server.status.warnings import (
    CLOSED_S,
    LEADERLESS_S,
    MIN_INTERVAL_S,
    REPEAT_S,
    ClusterWatch,
    Condition,
)
from quorumlog.types import METADATA_GROUP
from sim.clock import SimClock
from sim.membership import StaticMembership
from support.replica_cluster import GROUP, Cluster
from support.virtual_time import simulated


class ManualClock:
    def __init__(self) -> None:
        self.now_s = 100.0

    def monotonic_s(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return int(self.now_s * 1000)


def looks(condition: Condition, clock: ManualClock, names: str, seconds: int) -> list[Any]:
    with capture_logs() as logs:
        for _ in range(seconds):
            condition.update(dict.fromkeys(names, ""))
            clock.now_s += 1
    return [(line["event"], line.get("count")) for line in logs]


def test_a_condition_is_logged_when_it_lasts_and_when_it_ends() -> None:
    clock = ManualClock()
    condition = Condition("began", "ended", clock, after_s=5)
    assert looks(condition, clock, "a", 5) == []
    assert looks(condition, clock, "", 1) == []
    assert looks(condition, clock, "a", 8) == [("began", 1)]
    assert looks(condition, clock, "", 3) == [("ended", None)]


def test_a_growing_or_lasting_condition_is_logged_rarely() -> None:
    clock = ManualClock()
    condition = Condition("began", "ended", clock)
    assert looks(condition, clock, "a", 10) == [("began", 1)]
    # Many more objects, one after the other, cause one line per minute.
    found = [
        line for n in range(12) for line in looks(condition, clock, "abcdefghijklm"[: 2 + n], 10)
    ]
    assert found == [("began", 7), ("began", 13)]
    assert looks(condition, clock, "abcdefghijklm", int(REPEAT_S) + 5) == [("began", 13)]
    assert MIN_INTERVAL_S == 60


@simulated
async def test_an_isolated_node_logs_when_it_loses_and_finds_a_leader() -> None:
    cluster = Cluster(3)
    await cluster.open()
    leader = await cluster.leader()
    node = next(each for each in cluster.nodes if cluster.replicas[each] is not leader)
    host = cluster.hosts[node]
    host.replicas[METADATA_GROUP] = host.replicas[GROUP]
    clock = SimClock(asyncio.get_running_loop())
    watch = ClusterWatch(
        node_id=node,
        host=host,
        metadata=MetadataState(),
        gossip=GossipView(StaticMembership([]), lambda: "c"),
        closed=dict,
        is_unreachable=lambda node: False,
        clock=clock,
    )
    watching = asyncio.create_task(watch.run())
    with capture_logs() as logs:
        await asyncio.sleep(2.5)  # between two polls
        assert watch.leaderless_s <= 1
        cluster.wire.cut.add(node)
        await asyncio.sleep(LEADERLESS_S + 5)
        assert watch.leaderless_s > LEADERLESS_S
        cluster.wire.cut.clear()
        await asyncio.sleep(3)
        assert watch.leaderless_s <= 1
        cluster.replicas[node].fail(LogFenced("fdatasync failed"))
        await asyncio.sleep(CLOSED_S + 2)
    watching.cancel()
    del host.replicas[METADATA_GROUP]
    watched = [line for line in logs if line["event"] in EVENTS]
    assert [line["event"] for line in watched] == [
        "metadata_without_leader",
        "partitions_without_leader",
        "metadata_led_again",
        "partitions_led_again",
        "metadata_without_leader",
        "replicas_closed",
    ]
    assert "fdatasync failed" in str(watched[-1]["named"])
    await cluster.close()


EVENTS = {
    "metadata_without_leader",
    "partitions_without_leader",
    "metadata_led_again",
    "partitions_led_again",
    "replicas_closed",
    "replicas_open_again",
}
