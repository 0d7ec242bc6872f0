"""Simulates a Raft group from one seed, with faults, in virtual time.

Only the Raft cores are real, so this is fast. The simulator in ``tests/sim`` also runs the real
log, driver and transport.

``python -m sim.raft.lockstep SEED [CONDITIONS]`` repeats a seed and prints all elections.
``CONDITIONS`` is the name of a function in ``sim.raft.conditions``.
"""

import heapq
import random
import sys
from collections.abc import Callable
from math import inf

from quorumlog.errors import NotLeader, Overloaded, Unavailable
from quorumlog.log.format.batch import Draft
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import Message, TimeoutNow, VoteRequest, VoteResponse
from quorumlog.replication.core.raft import Role
from quorumlog.replication.core.ready import ReadConfirmed, Ready
from quorumlog.replication.wire import decode, encode
from quorumlog.types import Index, NodeId, Term
from sim.raft import conditions
from sim.raft.checkers import PromiseChecker, SafetyChecker, SafetyError
from sim.raft.conditions import Conditions, draw_conditions
from sim.raft.lost_logs import Recoveries, can_elect, survives_without
from sim.raft.member import RaftMember
from sim.raft.script import describe

MAX_UNCOMMITTED = 200
"""A leader with more uncommitted batches gets no new ones, because a real driver has a limit
too."""

FAST_DISK_S = 0.02
"""The cores are told only of longer disk delays than this one, which is a heartbeat interval."""

FAULTY_S = 1.5
"""The virtual time with faults in one seed."""

RECOVERY_STEP_S = 0.1
"""The interval at which recovering members compare their logs with the leader's. It is long, so
that they take part in commits and elections meanwhile."""

SHOWN_EVENTS = 40
"""The number of events in the message of a failure."""

MAX_IDLE_CHECKS = 20
"""The number of checks without progress after which the group has failed. There is one every 0.1 s.
"""


class Lockstep:
    def __init__(
        self, seed: int, draw: Callable[[random.Random], Conditions] = draw_conditions
    ) -> None:
        self._network = random.Random(f"network {seed}")
        self._disk = random.Random(f"disk {seed}")
        self._nemesis = random.Random(f"nemesis {seed}")
        self.now = 0.0
        self.conditions = draw(self._nemesis)
        self.trace: list[str] = []
        """Elections, with all votes, and crashes."""
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = 0
        self._cut: dict[tuple[NodeId, NodeId], bool] = {}
        self._timers: dict[NodeId, float] = {}
        clocks = random.Random(f"clocks {seed}")
        self._rates: dict[NodeId, float] = {}
        self._reads: dict[tuple[NodeId, int, int], int] = {}
        self.reads_answered = 0
        self.is_blocked = False
        """The run has ended with so many lost logs that no member may be elected."""
        self._proposed = 0
        self._goal = 0
        voters = self._nemesis.choice((1, 2, 3, 3, 3, 3, 4, 5, 5))
        learners = self._nemesis.choice((0, 0, 1))
        ids = [NodeId(f"n{number}") for number in range(voters + 2)]
        self.members = Members(tuple(ids[:voters]), tuple(ids[voters : voters + learners]))
        append_bytes = self._nemesis.choice((100, 400, 1 << 20))
        config = RaftConfig(
            election_timeout_s=0.1,
            heartbeat_s=FAST_DISK_S,
            max_append_bytes=append_bytes,
            max_inflight_bytes=append_bytes * self._nemesis.choice((1, 2, 20)),
            max_inflight_messages=self._nemesis.choice((1, 3, 256)),
            coalesce_bytes=random.Random(f"coalesce {seed}").choice((0, 200, 64 * 1024)),
        )
        if self.conditions.sends_each_batch:
            config = RaftConfig(
                election_timeout_s=config.election_timeout_s,
                heartbeat_s=config.heartbeat_s,
                max_append_bytes=100,
                coalesce_bytes=0,
            )
        self.nodes: dict[NodeId, RaftMember] = {}
        self.checker = SafetyChecker(self.nodes)
        self._recoveries = Recoveries(self.nodes)
        self._promises = PromiseChecker(config.election_timeout_s)
        for node_id in ids:
            self._rates[node_id] = clocks.choice(self.conditions.rates)
            if self.conditions.prefers_first:
                extreme = min if node_id == ids[0] else max
                self._rates[node_id] = extreme(self.conditions.rates)
            self.nodes[node_id] = RaftMember(
                node_id,
                self.members,
                config,
                random.Random(f"{node_id} {seed}"),
                self._send,
                self._observe,
            )

    # -- the run -------------------------------------------------------------------------------

    def run(self, faulty_s: float) -> None:
        """Run with faults for ``faulty_s`` virtual seconds. Then all members must recover, unless
        lost logs forbid every election."""
        for node in self.nodes.values():
            self._after_input(node)
        self._every(self.conditions.crash_every_s, faulty_s, self._crash_or_restart)
        self._every(self.conditions.restart_every_s, faulty_s, self._restart_follower)
        self._every(self.conditions.cut_every_s, faulty_s, self._cut_or_heal)
        self._every(self.conditions.election_every_s, faulty_s, self._cause_election)
        self._every(self.conditions.change_every_s, faulty_s, self._change_members)
        self._every(self.conditions.read_every_s, faulty_s, self._read)
        self._every(self.conditions.propose_every_s, faulty_s, self._propose)
        if self.conditions.lose_every_s is not None:
            self._every(self.conditions.lose_every_s, faulty_s, self._lose_some_log)
            self._every(self.conditions.lose_every_s, faulty_s, self._expose_lagging_members)
            self._every(RECOVERY_STEP_S, inf, self._check_recoveries)
        if self.conditions.abstain_every_s is not None:
            self._every(self.conditions.abstain_every_s, faulty_s, self._abstain_or_resume)
        self._run_until(faulty_s)
        self._heal()
        # Enough time for three elections without a winner.
        self._run_until(self.now + 0.6)
        self._goal = len(self.checker.committed)
        self._propose()
        progress, checks_left = -1, MAX_IDLE_CHECKS
        while checks_left and self._missing_condition() is not None:
            self._run_until(self.now + 0.1)
            before, progress = progress, self._progress()
            checks_left = MAX_IDLE_CHECKS if progress > before else checks_left - 1
        if self._missing_condition() is None:
            return
        has_lost_logs = any(node.recovering for node in self.nodes.values())
        self.is_blocked = has_lost_logs and not self._leaders() and not can_elect(self.nodes)
        if not self.is_blocked:
            raise AssertionError(f"no recovery: {self._missing_condition()}")

    def _run_until(self, end: float) -> None:
        events = self._events
        while events and events[0][0] <= end:
            self.now, _, action = heapq.heappop(events)
            action()
        self.now = end

    def _at(self, time: float, action: Callable[[], None]) -> None:
        self._sequence += 1
        heapq.heappush(self._events, (time, self._sequence, action))

    def _every(self, mean_s: float, until: float, action: Callable[[], None]) -> None:
        def happen() -> None:
            action()
            self._every(mean_s, until, action)

        time = self.now + self._nemesis.expovariate(1 / mean_s)
        if time < until:
            self._at(time, happen)

    def _observe(self, node: RaftMember, ready: Ready) -> None:
        # First the trace, so that it contains the event that fails a check.
        for event in ready.events:
            if not isinstance(event, ReadConfirmed):
                self._log_event(f"{node.node_id} {event}")
        self.checker.observe(node, ready)
        for event in ready.events:
            if isinstance(event, ReadConfirmed):
                wanted = self._reads.pop((node.node_id, node.core.term, event.number))
                self._check_read(node, event.index, wanted)

    def _log_event(self, event: str) -> None:
        self.trace.append(f"{self.now:.6f} {event}")

    # -- events of a member --------------------------------------------------------------------

    def _after_input(self, node: RaftMember) -> None:
        node.core.disk_delay_s = max(0.0, self.conditions.disk_s - FAST_DISK_S)
        node.drain()
        self.checker.check_role(node)
        incarnation = node.incarnation
        if node.should_save:
            node.begin_save()
            end = self.now + self._disk.expovariate(1 / self.conditions.disk_s)
            self._at(end, lambda: self._if_same(node, incarnation, lambda: self._end_save(node)))
        if node.should_flush:
            node.begin_flush()
            middle = self.now + self._disk.expovariate(1 / self.conditions.disk_s)
            end = middle + self._disk.expovariate(1 / self.conditions.disk_s)
            self._at(middle, lambda: self._if_same(node, incarnation, node.write_flush))
            self._at(end, lambda: self._if_same(node, incarnation, lambda: self._end_flush(node)))
        # Rounded up, so that the clock of the member has passed its deadline at that time.
        deadline = node.core.deadline / self._rates[node.node_id] + 1e-9
        if deadline < self._timers.get(node.node_id, float("inf")):
            self._timers[node.node_id] = deadline
            self._at(deadline, lambda: self._timer_fired(node, deadline))

    def _if_same(self, node: RaftMember, incarnation: int, action: Callable[[], None]) -> None:
        if node.alive and node.incarnation == incarnation:
            action()

    def _end_save(self, node: RaftMember) -> None:
        node.end_save(self._now_of(node))
        self._after_input(node)

    def _end_flush(self, node: RaftMember) -> None:
        node.end_flush(self._now_of(node))
        self._after_input(node)

    def _timer_fired(self, node: RaftMember, time: float) -> None:
        if self._timers.get(node.node_id) != time:
            return
        del self._timers[node.node_id]
        if not node.alive:
            return
        if node.core.role is not Role.LEADER and node.is_saving:
            # Like the driver, wait until the vote is saved before starting an election.
            later = self.now + 0.01
            self._timers[node.node_id] = later
            self._at(later, lambda: self._timer_fired(node, later))
            return
        node.core.tick(self._now_of(node))
        self._after_input(node)

    def _now_of(self, node: RaftMember) -> float:
        """Return the time of the clock of ``node``."""
        return self.now * self._rates[node.node_id]

    def _send(self, sender: NodeId, receiver: NodeId, message: Message) -> None:
        if isinstance(message, VoteRequest | VoteResponse | TimeoutNow):
            self._log_event(describe(sender, receiver, message))
        self.checker.sent(sender, receiver, message)
        rng, conditions = self._network, self.conditions
        if (sender, receiver) in self._cut:
            return
        copies = 1 + (rng.random() < conditions.duplication)
        if self.conditions.over_wire:
            message = decode(encode(message))
        for _ in range(copies):
            if rng.random() < conditions.loss:
                continue
            delay_s = conditions.latency_s * (0.5 + rng.random())
            if rng.random() < conditions.slow_share:
                delay_s *= rng.uniform(1, 40)
            self._at(self.now + delay_s, lambda: self._deliver(sender, receiver, message))

    def _deliver(self, sender: NodeId, receiver: NodeId, message: Message) -> None:
        node = self.nodes[receiver]
        if node.alive and (sender, receiver) not in self._cut:
            now, term = self._now_of(node), node.core.term
            node.core.receive(sender, message, now)
            self._promises.received(node, message, term, now)
            if isinstance(message, VoteRequest):
                self.checker.check_full_vote(node, message)
            self._after_input(node)

    # -- workload and nemesis ------------------------------------------------------------------

    def _leaders(self) -> list[RaftMember]:
        return [
            node for node in self.nodes.values() if node.alive and node.core.role is Role.LEADER
        ]

    def _propose(self) -> None:
        for node in self._leaders():
            if node.log.last_index - node.core.commit_index > MAX_UNCOMMITTED:
                continue
            count = self._nemesis.choice((1, 1, 2, 4, 12))
            drafts = [Draft.of(b"%d" % (self._proposed + n), 1) for n in range(count)]
            try:
                node.core.append_entry(drafts, int(self.now * 1000), self._now_of(node))
            except NotLeader:
                continue
            self._proposed += count
            self._after_input(node)

    def _crash_or_restart(self) -> None:
        self._crash_or_restart_one(self._nemesis.choice(list(self.nodes.values())))

    def _crash_or_restart_one(self, node: RaftMember) -> None:
        self._log_event(f"{node.node_id} {'crashes' if node.alive else 'restarts'}")
        if node.alive:
            node.crash(self._disk)
            self._timers.pop(node.node_id, None)
        else:
            node.restart(self._now_of(node))
            self._after_input(node)

    def _restart_follower(self) -> None:
        node = self._nemesis.choice(list(self.nodes.values()))
        if node.alive and node.core.role is not Role.LEADER:
            self._crash_or_restart_one(node)
            self._crash_or_restart_one(node)

    def _cut_or_heal(self) -> None:
        if self._cut:
            self._cut.clear()
            return
        ids = list(self.nodes)
        some = self._nemesis.sample(ids, self._nemesis.randint(1, len(ids) - 1))
        leaders = self._leaders()
        if leaders and self._nemesis.random() < self.conditions.leader_only:
            # A leader without a majority continues to append batches, which are truncated later.
            some = list({leaders[0].node_id: True, some[0]: True})
            if self._nemesis.random() < self.conditions.one_link:
                one, other = leaders[0].node_id, self._nemesis.choice(ids)
                self._cut[one, other] = self._cut[other, one] = True
                return
        one_way = self._nemesis.random() < self.conditions.one_way
        for inside in some:
            for outside in ids:
                if outside not in some:
                    self._cut[inside, outside] = True
                    if not one_way:
                        self._cut[outside, inside] = True

    def _cause_election(self) -> None:
        target = self._nemesis.choice(list(self.nodes.values()))
        what = self._nemesis.random()
        if self.conditions.prefers_first:
            target, what = next(iter(self.nodes.values())), 1.0
        if what < 0.3 and target.alive:
            target.core.campaign(self._now_of(target))
            self._after_input(target)
            return
        for node in self._leaders():
            if target.node_id in node.core.members.voters:
                node.core.transfer_leadership(target.node_id, self._now_of(node))
                self._after_input(node)

    def _change_members(self) -> None:
        for node in self._leaders():
            wanted = self._some_members(node.core.members)
            try:
                node.core.begin_members_change(wanted, int(self.now * 1000), self._now_of(node))
            except Unavailable:
                continue
            self._after_input(node)

    def _some_members(self, current: Members) -> Members:
        """Draw a valid change: most learners become voters, and some voters are removed or
        demoted."""
        rng = self._nemesis
        voters = [node_id for node_id in current.voters if rng.random() < 0.8]
        voters += [node_id for node_id in current.learners if rng.random() < 0.8]
        voters = voters or list(current.voters)
        others = [node_id for node_id in self.nodes if node_id not in voters]
        learners = [node_id for node_id in others if rng.random() < 0.7]
        return Members(tuple(voters), tuple(learners))

    def _abstain_or_resume(self) -> None:
        alive = [node for node in self.nodes.values() if node.alive]
        for node in alive:
            if node.core.abstains and self._nemesis.random() < 0.5:
                self._resume_candidacy(node)
        if alive:
            node = self._nemesis.choice(alive)
            self._log_event(f"{node.node_id} abstains")
            node.core.abstain(self._now_of(node))
            self._after_input(node)

    def _resume_candidacy(self, node: RaftMember) -> None:
        self._log_event(f"{node.node_id} resumes its candidacy")
        node.core.resume_candidacy(self._now_of(node))
        self._after_input(node)

    # -- lost logs -----------------------------------------------------------------------------

    def _lose_some_log(self) -> None:
        rng = self._nemesis
        node = rng.choice(list(self.nodes.values()))
        if not survives_without(node, self.nodes, self.checker.committed):
            return
        if node.alive:
            self._crash_or_restart_one(node)
        term, index = node.durable_end
        bound = (term, Index(index + rng.choice((0, 0, 0, 3))))
        self._lose_log(node, bound if rng.random() < self.conditions.known_ends else None)
        self._crash_or_restart_one(node)

    def _expose_lagging_members(self) -> None:
        """While a member recovers, replace the partition by one that isolates the newest leader.
        Members that were cut off then ask for votes before they can catch up."""
        leaders = self._leaders()
        if not (self._cut and leaders and any(node.recovering for node in self.nodes.values())):
            return
        newest = max(leaders, key=lambda node: node.core.term).node_id
        self._log_event(f"{newest} is isolated")
        self._cut.clear()
        for other in self.nodes:
            self._cut[newest, other] = self._cut[other, newest] = True

    def _lose_log(self, node: RaftMember, end: tuple[Term, Index] | None) -> None:
        node.lose_log(end)
        self._log_event(f"{node.node_id} loses its log, former end {node.former_end}")

    def _check_recoveries(self) -> None:
        for node in self.nodes.values():
            if node.alive and node.recovering and self._recoveries.is_complete(node):
                self._end_recovery(node)

    def _end_recovery(self, node: RaftMember) -> None:
        node.end_recovery()
        self._after_input(node)

    # -- reads ---------------------------------------------------------------------------------

    def _read(self) -> None:
        """Send a read to every member that believes to be the leader.

        If it answers, it must have all committed batches.
        """
        for node in self._leaders():
            committed = len(self.checker.committed)
            index = self._ask_lease(node)
            if index is not None:
                self._check_read(node, index, committed)
            if index is None or self._nemesis.random() < 0.3:
                try:
                    number = self._ask_group(node)
                except Overloaded:
                    continue
                self._reads[node.node_id, node.core.term, number] = committed
                self._after_input(node)

    def _ask_lease(self, node: RaftMember) -> Index | None:
        return node.core.lease_index(self._now_of(node))

    def _ask_group(self, node: RaftMember) -> int:
        """Start a read that asks the group. Returns its number. Raises Overloaded."""
        return node.core.read(self._now_of(node))

    def _check_read(self, node: RaftMember, index: int, committed: int) -> None:
        if index < committed:
            raise SafetyError(
                f"{node.node_id} answers a read with the state after {index} batches, "
                f"but {committed} were committed before the read"
            )
        self.reads_answered += 1

    # -- recovery ------------------------------------------------------------------------------

    def _heal(self) -> None:
        self._cut.clear()
        conditions = self.conditions
        conditions.loss = conditions.duplication = conditions.slow_share = 0.0
        conditions.latency_s = min(conditions.latency_s, 0.0005)
        conditions.disk_s = min(conditions.disk_s, 0.0005)
        for node in self.nodes.values():
            if not node.alive:
                node.restart(self._now_of(node))
                self._after_input(node)
            elif node.core.abstains:
                self._resume_candidacy(node)

    def _progress(self) -> int:
        return sum(node.log.last_index + node.core.commit_index for node in self.nodes.values())

    def _missing_condition(self) -> str | None:
        """Describe why the group has not recovered. None: it has."""
        leaders = self._leaders()
        if len(leaders) != 1:
            return f"leaders {[node.node_id for node in leaders]}"
        (leader,) = leaders
        committed = len(self.checker.committed)
        if not leader.log.last_index == leader.core.commit_index == committed > self._goal:
            return f"committed {committed} of {leader.log.last_index}, expected above {self._goal}"
        members = leader.core.members
        if members.outgoing:
            return f"the change to {members.voters} does not end"
        for node_id in members.all_nodes:
            core = self.nodes[node_id].core
            if (core.commit_index, core.leader_id) != (committed, leader.node_id):
                return f"{node_id} is at {core.commit_index} of {committed} under {core.leader_id}"
            if core.recovering:
                return f"{node_id} is still recovering"
        return None


def run_seed(seed: int, draw: Callable[[random.Random], Conditions] = draw_conditions) -> Lockstep:
    """Run one group. The error of a failure has its last events and the command that repeats it."""
    group = Lockstep(seed, draw)
    try:
        group.run(FAULTY_S)
    except Exception as error:
        raise AssertionError(
            f"seed {seed} fails at {group.now:.6f} s: {error}\n"
            "To repeat it and print all elections, run:\n"
            f"PYTHONPATH=src:tests .venv/bin/python -m sim.raft.lockstep {seed} {draw.__name__}\n"
            f"The last {SHOWN_EVENTS} events:\n" + "\n".join(group.trace[-SHOWN_EVENTS:])
        ) from error
    return group


def main(seed: str, draw: str = draw_conditions.__name__) -> None:
    group = Lockstep(int(seed), getattr(conditions, draw))
    try:
        group.run(FAULTY_S)
    finally:
        print(*group.trace, sep="\n", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
