"""Runs scripts that control a Raft group step by step.

A script is a text file. Each paragraph has commands, ``----``, and their output. Time advances only
with ``tick`` and ``pass``. Disks are fast unless they are held, and messages wait for ``deliver``.

====================================  =========================================================
command                               meaning
====================================  =========================================================
group n1 n2 [learners n3] [spare n4]  set the members; later ones have longer election timeouts
limits append=B inflight=B messages=N set the limits of requests to a follower
member n1 term=T vote=n2 log=1,1,2    set the data on n1's disk, with the terms of its batches
tick S                                advance the time by S seconds, and run all timers
pass S                                the same, and deliver every message immediately
propose n1 [COUNT]                    append COUNT batches at the leader n1
campaign n1                           let n1 start an election
transfer n1 n2                        let the leader n1 transfer its leadership to n2
read n1                               start a read at n1, which may answer at once with its lease
quiesce n1                            quiesce the leader n1 and its followers, if they keep up
check n1                              let the quiesced leader n1 check for overdue responses
notice n1 n2                          tell n2 the commit index of the quiesced leader n1
rounds                                print the rounds of messages from here on
learners n1 n4 n5 · learners n1       let the leader n1 change the learners; remove all of them
members n1 n1 n2 [learners n3]        let the leader n1 change the members
deliver [n1 n2 [COUNT]]               deliver all messages, or the first COUNT from n1 to n2
drop n1 n2 [COUNT]                    lose messages from n1 to n2
duplicate n1 n2                       duplicate the messages from n1 to n2
reverse n1 n2                         reverse the order of the messages from n1 to n2
settle                                deliver messages until there are none
cut n1 n2 · isolate n1 · heal         partition two members; partition n1 from all; end partitions
hold n1 · release n1                  block n1's disk; unblock it
crash n1 · restart n1                 end n1, which loses unflushed data; start it again
lose n1 · lose n1 unknown             restart n1 without its log; it knows where that ended, or not
recovered n1                          end the recovery of n1
abstain n1 · resume n1                let n1 abstain; let it be a candidate again
quiet · loud                          do not print messages; print them
status                                print role, term, vote, leader, commit index and log of each
configurations                        print the configuration of each member
====================================  =========================================================
"""

from collections.abc import Callable
from pathlib import Path
from random import Random

from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import Draft
from quorumlog.log.hard_state import HardState
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import (
    AppendRequest,
    AppendResponse,
    Message,
    VoteRequest,
    VoteResponse,
)
from quorumlog.replication.core.ready import (
    BecameLeader,
    Event,
    LeaderChanged,
    MembersChanged,
    ReadConfirmed,
    Ready,
    Recovered,
    Unquiesced,
)
from quorumlog.replication.core.role import Role
from quorumlog.types import NodeId, Term
from sim.raft.member import RaftMember
from sim.raft.memory_log import batches_of, terms_of

SEPARATOR = "----"


class FixedRng:
    """Always returns the same fraction of a range, so that the first member times out first."""

    def __init__(self, fraction: float) -> None:
        self._fraction = fraction

    def uniform(self, a: float, b: float, /) -> float:
        return a + (b - a) * self._fraction


class ScriptedGroup:
    def __init__(self) -> None:
        self.nodes: dict[NodeId, RaftMember] = {}
        self.now = 0.0
        self._members = Members(())
        self._order: list[NodeId] = []
        self._limits: dict[str, int] = {"coalesce_bytes": 0}
        self._disks: dict[NodeId, tuple[HardState, list[int]]] = {}
        self._wire: list[tuple[NodeId, NodeId, Message]] = []
        self._cut: list[tuple[NodeId, NodeId]] = []
        self._held: list[NodeId] = []
        self._loud = True
        self._rounds = False
        self._shown_commit: dict[NodeId, int] = {}
        self._lines: list[str] = []

    def do(self, line: str) -> list[str]:
        """Run one command. Returns the lines of its output."""
        self._lines = []
        name, *arguments = line.split()
        command: Callable[..., None] = getattr(self, "do_" + name.replace("-", "_"))
        if name not in ("group", "limits", "member", "hold"):
            self._start()
        try:
            command(*arguments)
        except QuorumlogError as error:
            self._lines.append(f"{type(error).__name__}: {error}")
        return self._lines

    # -- setting up ----------------------------------------------------------------------------

    def do_group(self, *ids: str) -> None:
        spare_at = ids.index("spare") if "spare" in ids else len(ids)
        self._members = parse_members(ids[:spare_at])
        self._order = [NodeId(name) for name in ids if name not in ("learners", "spare")]

    def do_limits(self, *limits: str) -> None:
        names = {
            "append": "max_append_bytes",
            "coalesce": "coalesce_bytes",
            "inflight": "max_inflight_bytes",
            "messages": "max_inflight_messages",
        }
        for limit in limits:
            name, value = limit.split("=")
            self._limits[names[name]] = int(value)

    def do_member(self, name: str, *settings: str) -> None:
        values = dict(setting.split("=") for setting in settings)
        terms = [int(term) for term in values.get("log", "").split(",") if term]
        vote = NodeId(values["vote"]) if "vote" in values else None
        self._disks[NodeId(name)] = (HardState(Term(int(values["term"])), vote), terms)

    def _start(self) -> None:
        if self.nodes:
            return
        for number, node_id in enumerate(self._order):
            hard_state, terms = self._disks.get(node_id, (HardState(), []))
            self.nodes[node_id] = RaftMember(
                node_id,
                self._members,
                RaftConfig(**self._limits),
                FixedRng(number / len(self._order)),
                self._send,
                self._observe,
                batches=batches_of(terms),
                hard_state=hard_state,
            )

    # -- inputs --------------------------------------------------------------------------------

    def do_tick(self, seconds: str) -> None:
        end = self.now + float(seconds)
        while (node := self._soonest()).core.deadline <= end:
            self.now = max(self.now, node.core.deadline)
            node.core.tick(self.now)
            self._after_input(node)
        self.now = end

    def do_pass(self, seconds: str) -> None:
        end = self.now + float(seconds)
        self.do_settle()
        while (soonest := self._soonest()).core.deadline <= end:
            self.now = max(self.now, soonest.core.deadline)
            soonest.core.tick(self.now)
            self._after_input(soonest)
            self.do_settle()
        self.now = end

    def _soonest(self) -> RaftMember:
        # Like the driver, let a member start no election while its vote is being saved.
        alive = [
            node
            for node in self.nodes.values()
            if node.alive and (node.core.role is Role.LEADER or not node.is_saving)
        ]
        return min(alive, key=lambda node: node.core.deadline)

    def do_propose(self, name: str, count: str = "1") -> None:
        node = self.nodes[NodeId(name)]
        node.core.append_entry([Draft.of(b"new", 1) for _ in range(int(count))], 0, self.now)
        self._after_input(node)

    def do_read(self, name: str) -> None:
        node = self.nodes[NodeId(name)]
        index = node.core.lease_index(self.now)
        if index is not None:
            self._lines.append(f"{name} may answer at {index}, by its lease")
            return
        self._lines.append(f"{name} starts read {node.core.read(self.now)}")
        self._after_input(node)

    def do_quiesce(self, name: str) -> None:
        core = self.nodes[NodeId(name)].core
        peers = core.quiesce_leader((), self.now, replicates=True)
        self._lines.append(f"{name} {'stays active' if peers is None else 'quiesces'}")
        for peer in peers or ():
            node = self.nodes[peer]
            agrees = node.core.quiesce_follower(NodeId(name), core.term, core.commit_index)
            self._lines.append(f"{peer} {'quiesces' if agrees else 'stays active'}")
            self._after_input(node)

    def do_check(self, name: str) -> None:
        node = self.nodes[NodeId(name)]
        responses = node.core.check_progress(self.now, 0.0)
        self._lines.append(f"{name} finds its responses {responses.name.lower()}")
        self._after_input(node)

    def do_notice(self, name: str, follower: str) -> None:
        core, node = self.nodes[NodeId(name)].core, self.nodes[NodeId(follower)]
        node.core.commit_noticed(core.term, core.commit_index)
        self._after_input(node)

    def do_campaign(self, name: str) -> None:
        self.nodes[NodeId(name)].core.campaign(self.now)
        self._after_input(self.nodes[NodeId(name)])

    def do_abstain(self, name: str) -> None:
        self.nodes[NodeId(name)].core.abstain(self.now)
        self._after_input(self.nodes[NodeId(name)])

    def do_resume(self, name: str) -> None:
        self.nodes[NodeId(name)].core.resume_candidacy(self.now)
        self._after_input(self.nodes[NodeId(name)])

    def do_transfer(self, name: str, target: str) -> None:
        self.nodes[NodeId(name)].core.transfer_leadership(NodeId(target), self.now)
        self._after_input(self.nodes[NodeId(name)])

    def do_learners(self, name: str, *learners: str) -> None:
        voters = self.nodes[NodeId(name)].core.members.voters
        self.do_members(name, *voters, "learners", *learners)

    def do_members(self, name: str, *ids: str) -> None:
        node = self.nodes[NodeId(name)]
        node.core.begin_members_change(parse_members(ids), 0, self.now)
        self._after_input(node)

    # -- the network ---------------------------------------------------------------------------

    def do_deliver(self, *link: str) -> None:
        for sender, receiver, message in self._take(link):
            node = self.nodes.get(receiver)
            if node is not None and node.alive:
                node.core.receive(sender, message, self.now)
                self._after_input(node)

    def do_drop(self, *link: str) -> None:
        for message in self._take(link):
            self._lines.append("lost " + describe(*message))

    def do_duplicate(self, sender: str, receiver: str) -> None:
        self._wire += [(*item,) for item in self._wire if item[:2] == (sender, receiver)]

    def do_reverse(self, sender: str, receiver: str) -> None:
        taken = self._take((sender, receiver))
        self._wire += reversed(taken)

    def do_settle(self) -> None:
        while self._wire:
            self.do_deliver()

    def _take(self, link: tuple[str, ...]) -> list[tuple[NodeId, NodeId, Message]]:
        limit = int(link[2]) if len(link) > 2 else len(self._wire)
        taken = [item for item in self._wire if not link or item[:2] == link[:2]][:limit]
        self._wire = [item for item in self._wire if not any(item is other for other in taken)]
        return taken

    def do_cut(self, one: str, other: str) -> None:
        self._cut += [(NodeId(one), NodeId(other)), (NodeId(other), NodeId(one))]

    def do_isolate(self, name: str) -> None:
        for node_id in self.nodes:
            if node_id != name:
                self.do_cut(name, node_id)

    def do_heal(self) -> None:
        self._cut = []

    # -- disks and crashes ---------------------------------------------------------------------

    def do_hold(self, name: str) -> None:
        self._held.append(NodeId(name))

    def do_release(self, name: str) -> None:
        node = self.nodes[NodeId(name)]
        self._held.remove(node.node_id)
        if node.save is not None:
            node.end_save(self.now)
        if node.flush is not None:
            node.write_flush()
            node.end_flush(self.now)
        self._after_input(node)

    def do_crash(self, name: str) -> None:
        # In a script, no flush is interrupted, so nothing is random.
        self.nodes[NodeId(name)].crash(Random(0))
        self._wire = [item for item in self._wire if item[0] != name]

    def do_restart(self, name: str) -> None:
        self.nodes[NodeId(name)].restart(self.now)
        self._after_input(self.nodes[NodeId(name)])

    def do_lose(self, name: str, end: str = "known") -> None:
        node = self.nodes[NodeId(name)]
        self.do_crash(name)
        node.lose_log({"known": node.durable_end, "unknown": None}[end])
        self.do_restart(name)

    def do_recovered(self, name: str) -> None:
        self.nodes[NodeId(name)].end_recovery()
        self._after_input(self.nodes[NodeId(name)])

    def _after_input(self, node: RaftMember) -> None:
        if node.node_id not in self._held:
            node.flush_now(self.now)
            return
        node.drain()
        if node.should_save:
            node.begin_save()
        if node.should_flush:
            node.begin_flush()

    # -- output --------------------------------------------------------------------------------

    def do_quiet(self) -> None:
        self._loud = False

    def do_rounds(self) -> None:
        self._rounds = True

    def do_loud(self) -> None:
        self._loud = True

    def do_status(self) -> None:
        for node in self.nodes.values():
            core = node.core
            if not node.alive:
                self._lines.append(f"{node.node_id} is down")
                continue
            terms = " ".join(str(term) for term in terms_of(node.log))
            self._lines.append(
                f"{node.node_id} {core.role.value} term={core.term} vote={core.vote or '-'} "
                f"leader={core.leader_id or '-'} commit={core.commit_index} log=[{terms}]"
            )

    def do_configurations(self) -> None:
        for node in self.nodes.values():
            members = describe_members(node.core.members)
            self._lines.append(f"{node.node_id} has {members}" if node.alive else "down")

    def _send(self, sender: NodeId, receiver: NodeId, message: Message) -> None:
        if (sender, receiver) in self._cut:
            return
        self._wire.append((sender, receiver, message))
        if self._loud:
            line = describe(sender, receiver, message)
            if self._rounds and isinstance(message, AppendRequest | AppendResponse):
                line += f" round={message.read_round}"
            self._lines.append(line)

    def _observe(self, node: RaftMember, ready: Ready) -> None:
        for event in ready.events:
            self._lines.append(f"{node.node_id} {describe_event(event)}")
        if ready.commit_index > self._shown_commit.get(node.node_id, 0):
            self._shown_commit[node.node_id] = ready.commit_index
            if self._loud:
                self._lines.append(f"{node.node_id} commits through {ready.commit_index}")


def describe(sender: NodeId, receiver: NodeId, message: Message) -> str:
    return f"{sender} -> {receiver} {_describe_message(message)}"


def _describe_message(message: Message) -> str:
    if isinstance(message, AppendRequest):
        batches = " ".join(f"{b.header.index}@{b.header.term}" for b in message.batches)
        return (
            f"append term={message.term} after={message.prev_index}@{message.prev_term} "
            f"commit={message.commit_index} [{batches}]"
        )
    if isinstance(message, AppendResponse):
        if message.success:
            return f"appended term={message.term} match={message.match_index}"
        return (
            f"refused term={message.term} at={message.rejected_index} "
            f"hint={message.conflict_index}@{message.conflict_term}"
        )
    if isinstance(message, VoteRequest):
        kind = "pre-vote" if message.pre else "forced vote" if message.force else "vote"
        return f"{kind}? term={message.term} log={message.last_index}@{message.last_term}"
    if isinstance(message, VoteResponse):
        kind = "pre-vote" if message.pre else "vote"
        return f"{kind} {message.vote.value} term={message.term}"
    return f"timeout-now term={message.term}"


def describe_event(event: Event) -> str:
    if isinstance(event, BecameLeader):
        return f"leads term {event.term}"
    if isinstance(event, LeaderChanged):
        return f"follows {event.leader or 'no leader'} in term {event.term}"
    if isinstance(event, MembersChanged):
        return f"has {describe_members(event.members)}"
    if isinstance(event, ReadConfirmed):
        return f"may answer read {event.number} at {event.index}"
    if isinstance(event, Recovered):
        return "has recovered"
    if isinstance(event, Unquiesced):
        return "unquiesces"
    return f"no longer leads term {event.term}"


def parse_members(ids: tuple[str, ...]) -> Members:
    """Parse ``n1 n2 learners n3``."""
    count = ids.index("learners") if "learners" in ids else len(ids)
    voters, learners = ids[:count], ids[count + 1 :]
    return Members(tuple(map(NodeId, voters)), tuple(map(NodeId, learners)))


def describe_members(members: Members) -> str:
    parts: list[str] = [*members.voters]
    if members.learners:
        parts += ["learners", *members.learners]
    if members.outgoing:
        parts += ["outgoing", *members.outgoing]
    return " ".join(parts)


def replay(text: str) -> str:
    """Run the commands of a script. Returns the script with their present output."""
    group = ScriptedGroup()
    paragraphs: list[str] = []
    for paragraph in text.strip().split("\n\n"):
        commands = paragraph.split(f"\n{SEPARATOR}")[0]
        lines: list[str] = []
        for line in commands.splitlines():
            if not line.startswith("#"):
                lines += group.do(line)
        if all(line.startswith("#") for line in commands.splitlines()):
            paragraphs.append(commands)
        else:
            paragraphs.append("\n".join([commands, SEPARATOR, *lines]))
    return "\n\n".join(paragraphs) + "\n"


def main(arguments: list[str]) -> int:
    """``python -m sim.raft.script --rewrite FILE...`` writes the present output to the scripts."""
    if arguments[:1] != ["--rewrite"]:
        print(main.__doc__)
        return 2
    for name in arguments[1:]:
        path = Path(name)
        path.write_text(replay(path.read_text()))
    return 0


if __name__ == "__main__":
    import sys

    sys.exit(main(sys.argv[1:]))
