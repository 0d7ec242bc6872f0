"""The network, the disks and the faults of a simulated Raft group."""

import random
from dataclasses import dataclass


@dataclass(slots=True)
class Conditions:
    """The conditions of one run. The times are averages, and faults with 100 s do not occur."""

    loss: float
    duplication: float
    latency_s: float
    slow_share: float
    """The share of messages that take up to 40 times as long."""
    disk_s: float
    crash_every_s: float
    cut_every_s: float
    election_every_s: float
    """The interval of leadership transfers and additional elections."""
    change_every_s: float
    """The interval of membership changes."""
    read_every_s: float
    propose_every_s: float
    over_wire: bool
    restart_every_s: float = 100.0
    """The interval at which a follower crashes and restarts immediately."""
    leader_only: float = 0.5
    """The share of partitions that isolate the leader, alone or with one other member."""
    one_way: float = 0.3
    """The share of partitions that drop only the messages of the isolated members."""
    rates: tuple[float, ...] = (0.9, 1.0, 1.0, 1.1)
    """The possible speeds of the members' clocks. They differ by as much as the lease tolerates."""
    prefers_first: bool = False
    """Leaderships are transferred to the first member, which has the slowest clock, while all
    others have the fastest. Otherwise members with fast clocks lead, because their timers end
    first."""
    one_link: float = 0.0
    """The share of partitions that affect only the link between the leader and one other member."""
    sends_each_batch: bool = False
    """Each batch has its own request, which waits for no response."""
    lose_every_s: float | None = None
    """The interval at which a member loses its log. None: no member does."""
    known_ends: float = 1.0
    """The share of lost logs whose end is known, exactly or as an upper bound."""
    abstain_every_s: float | None = None
    """The interval at which a member abstains for a while. None: no member does."""


def draw_conditions(rng: random.Random) -> Conditions:
    def often(*choices: float) -> float:
        return rng.choice(choices)

    return Conditions(
        loss=often(0.0, 0.0, 0.02, 0.2),
        duplication=often(0.0, 0.0, 0.1),
        latency_s=often(0.0005, 0.002, 0.01),
        slow_share=often(0.0, 0.0, 0.05, 0.3),
        disk_s=often(0.0002, 0.002, 0.02),
        crash_every_s=often(0.05, 0.3, 100.0),
        cut_every_s=often(0.1, 0.4, 100.0),
        election_every_s=often(0.1, 0.5, 100.0),
        change_every_s=often(0.02, 0.1, 100.0),
        propose_every_s=often(0.002, 0.01, 0.03),
        read_every_s=often(0.003, 0.02),
        over_wire=rng.random() < 0.2,
    )


def draw_slow_disk_conditions(rng: random.Random) -> Conditions:
    """Draw conditions in which saving a vote takes one or more election timeouts."""
    conditions = draw_conditions(rng)
    conditions.disk_s = rng.choice((0.05, 0.1, 0.3))
    return conditions


def draw_diverging_conditions(rng: random.Random) -> Conditions:
    """Draw conditions in which deposed leaders keep a few batches of their own, and the records of
    a new leader overtake its no-op."""
    conditions = draw_conditions(rng)
    conditions.sends_each_batch = True
    conditions.loss, conditions.slow_share, conditions.latency_s = 0.2, 0.1, 0.005
    conditions.cut_every_s, conditions.leader_only = 0.1, 1.0
    conditions.disk_s, conditions.propose_every_s = 0.0002, 0.02
    conditions.crash_every_s = conditions.change_every_s = conditions.read_every_s = 100.0
    return conditions


def draw_lost_log_conditions(rng: random.Random) -> Conditions:
    """Draw conditions in which members lose their logs, also several at once, while others lag."""
    conditions = draw_conditions(rng)
    conditions.lose_every_s = rng.choice((0.1, 0.3))
    conditions.known_ends = rng.choice((0.0, 0.7, 1.0, 1.0))
    conditions.cut_every_s = rng.choice((0.1, 0.3))
    conditions.abstain_every_s = rng.choice((None, 0.3))
    return conditions


def draw_former_end_conditions(rng: random.Random) -> Conditions:
    """Draw conditions in which recovering members know their former ends, and are asked for votes
    by members that were cut off during many commits."""
    conditions = draw_conditions(rng)
    conditions.lose_every_s, conditions.known_ends = 0.15, 0.9
    conditions.cut_every_s, conditions.leader_only = 0.4, 0.7
    conditions.loss = conditions.slow_share = 0.0
    conditions.latency_s = conditions.disk_s = 0.001
    conditions.propose_every_s = 0.02
    conditions.crash_every_s = conditions.change_every_s = conditions.read_every_s = 100.0
    return conditions


def draw_abstaining_conditions(rng: random.Random) -> Conditions:
    """Draw conditions in which members abstain in every role, also while votes are being saved."""
    conditions = rng.choice((draw_conditions, draw_slow_disk_conditions))(rng)
    conditions.abstain_every_s = 0.05
    return conditions


def draw_lease_conditions(rng: random.Random) -> Conditions:
    """Draw conditions that could break leases, but let leaders have them."""
    return Conditions(
        loss=0.0,
        duplication=0.0,
        latency_s=rng.choice((0.0003, 0.0003, 0.003)),
        slow_share=rng.choice((0.0, 0.3)),
        disk_s=0.0002,
        crash_every_s=100.0,
        cut_every_s=0.15,
        election_every_s=0.02,
        change_every_s=rng.choice((0.3, 100.0)),
        propose_every_s=0.003,
        read_every_s=0.0005,
        over_wire=False,
        restart_every_s=rng.choice((0.04, 100.0)),
        leader_only=1.0,
        one_way=0.5,
        rates=(0.9, 1.1),
        prefers_first=True,
        one_link=0.4,
    )
