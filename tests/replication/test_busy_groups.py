"""Groups that replicate while they are quiesced: what a batch costs, and what a lost message
does."""

import asyncio
from collections import Counter
from collections.abc import Callable
from math import inf

import pytest

from quorumlog.errors import LogFenced, NotLeader, OutcomeUnknown
from quorumlog.replication import wire
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import AppendRequest, AppendResponse
from quorumlog.replication.quiescence.heartbeat import NOTICE_GROUP
from quorumlog.replication.quiescence.protocol import MAX_UNQUIESCED_AT_ONCE
from quorumlog.replication.quiescence.quiescer import MAX_OVERDUE_AT_ONCE
from quorumlog.replication.replica import Replica
from quorumlog.types import Index, NodeId, RaftGroupId, Term
from sim.network import FIRST_RESERVED_GROUP
from sim.raft.memory_log import MemoryLog
from sim.raft.single import A, B, append_request, appended, make_core, make_leader, sent_to
from support.replica_cluster import Cluster, Machine, Port, draft, values_of
from support.virtual_time import block, simulated
from support.waiting import until


class Traffic:
    """Counts the messages of groups and the commit notices, by kind, and loses some of them."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.sent: Counter[str] = Counter()
        self.is_lost: Callable[[NodeId, NodeId, str], bool] = lambda sender, receiver, kind: False
        send = Port.send

        def counted(port: Port, peer: NodeId, group: RaftGroupId, payload: bytes) -> None:
            if group < FIRST_RESERVED_GROUP or group == NOTICE_GROUP:
                kind = _kind_of(group, payload)
                self.sent[kind] += 1
                if self.is_lost(port.node, peer, kind):
                    return
            send(port, peer, group, payload)

        patch.setattr(Port, "send", counted)

    def lose_next(self, lost_kind: str, count: int) -> None:
        last = self.sent[lost_kind] + count
        self.is_lost = lambda sender, receiver, kind: kind == lost_kind and self.sent[kind] <= last


def _kind_of(group: RaftGroupId, payload: bytes) -> str:
    if group == NOTICE_GROUP:
        return "notices"
    message = wire.decode(payload)
    if isinstance(message, AppendRequest):
        return "append" if message.batches else "empty"
    return "response" if isinstance(message, AppendResponse) else "election"


@pytest.fixture
def traffic(monkeypatch: pytest.MonkeyPatch) -> Traffic:
    return Traffic(monkeypatch)


async def quiesced_group() -> tuple[Cluster, Replica]:
    cluster = Cluster(3)
    await cluster.open()
    leader = await cluster.leader()
    await until(lambda: is_quiesced(cluster))
    return cluster, leader


async def more_groups(cluster: Cluster, node: NodeId, count: int) -> list[Replica]:
    """Open ``count`` groups that ``node`` leads, and wait until they are quiesced."""
    groups = [RaftGroupId(number) for number in range(2, 2 + count)]
    members = Members(tuple(cluster.nodes))
    for group in groups:
        openings = [
            asyncio.create_task(
                host.open_group(group, members, Machine(), cluster.log_config),
                context=cluster.wire.processes[name].context(),
            )
            for name, host in cluster.hosts.items()
        ]
        await asyncio.gather(*openings)
        cluster.hosts[node].replicas[group].campaign()
    await until(lambda: is_quiesced(cluster))
    return [cluster.hosts[node].replicas[group] for group in groups]


def replicas_of(cluster: Cluster) -> list[Replica]:
    return [replica for host in cluster.hosts.values() for replica in host.replicas.values()]


def is_quiesced(cluster: Cluster) -> bool:
    return all(replica.core.quiesced for replica in replicas_of(cluster))


def have_all(cluster: Cluster, count: int) -> bool:
    return all(len(values_of(replica)) == count for replica in cluster.replicas.values())


def followers_of(cluster: Cluster, leader: Replica) -> list[NodeId]:
    return [node for node in cluster.nodes if node != cluster.node_of(leader)]


# -- the cost ------------------------------------------------------------------------------------


@simulated
async def test_a_batch_costs_two_appends_two_responses_and_no_timer(traffic: Traffic) -> None:
    cluster, leader = await quiesced_group()
    leaders = await more_groups(cluster, cluster.node_of(leader), 4)
    await asyncio.sleep(1)  # until the timers of the elections have fired
    traffic.sent.clear()
    for _ in range(5):
        await asyncio.gather(*[each.propose(draft(b"x")) for each in leaders])
        assert all(replica.driver._timer is None for replica in replicas_of(cluster))
        await asyncio.sleep(0.2)
    notices = traffic.sent.pop("notices")
    assert traffic.sent == {"append": 2 * 20, "response": 2 * 20}
    assert notices < 20, "the groups share the messages with their commit indexes"
    assert is_quiesced(cluster)
    for host in cluster.hosts.values():
        assert [len(values_of(host.replicas[each.group])) for each in leaders] == [5] * 4
        assert host.is_quiesced
    await cluster.close()


@simulated
async def test_the_next_append_makes_a_commit_notice_needless(traffic: Traffic) -> None:
    cluster, leader = await quiesced_group()
    for _ in range(50):
        await leader.propose(draft(b"x"))
    await until(lambda: have_all(cluster, 50))
    assert traffic.sent["notices"] <= 10
    await cluster.close()


@simulated
async def test_a_group_quiesces_again_under_a_steady_load() -> None:
    cluster, leader = await quiesced_group()
    leader.unquiesce(None)
    for _ in range(40):
        leader.propose(draft(b"x"))
        await asyncio.sleep(0.005)
    assert is_quiesced(cluster)
    await cluster.close()


@simulated
async def test_a_group_with_a_node_that_cannot_replicate_quiesced_stays_active(
    traffic: Traffic,
) -> None:
    cluster = Cluster(3)
    await cluster.open_node(cluster.nodes[0], ReplicationConfig(quiesce_after_s=inf))
    for node in cluster.nodes[1:]:
        await cluster.open_node(node)
    cluster.replicas[cluster.nodes[1]].campaign()
    leader = await cluster.leader()
    await until(lambda: is_quiesced(cluster))
    for _ in range(10):
        await leader.propose(draft(b"x"))
        await asyncio.sleep(0.02)
    await asyncio.sleep(0.5)
    assert not any(replica.core.quiesced for replica in cluster.replicas.values())
    assert have_all(cluster, 10)
    assert not traffic.sent["notices"]
    await until(lambda: is_quiesced(cluster))
    await cluster.close()


# -- lost messages -------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("kind", ["append", "response", "notices"])
@simulated
async def test_a_lost_message_is_made_good_without_an_election(
    traffic: Traffic, kind: str, count: int
) -> None:
    cluster, leader = await quiesced_group()
    traffic.sent.clear()
    traffic.lose_next(kind, count)
    leader.propose(draft(b"x"))
    await asyncio.sleep(0.25)
    assert have_all(cluster, 1)
    await until(lambda: all(host.is_quiesced for host in cluster.hosts.values()))
    assert not traffic.sent["election"]
    await cluster.close()


@simulated
async def test_a_lost_round_of_a_read_is_repeated(traffic: Traffic) -> None:
    cluster, leader = await quiesced_group()
    await asyncio.sleep(1)
    traffic.lose_next("empty", 2)
    await asyncio.wait_for(leader.read_barrier(), 0.25)
    assert is_quiesced(cluster)
    await cluster.close()


@simulated
async def test_a_lost_round_does_not_take_the_commit_index_with_it(traffic: Traffic) -> None:
    cluster, leader = await quiesced_group()
    await asyncio.sleep(1)
    deaf, _ = followers_of(cluster, leader)
    traffic.is_lost = lambda sender, receiver, kind: (receiver, kind) == (deaf, "empty")
    await leader.propose(draft(b"x"))
    await leader.read_barrier()
    await asyncio.sleep(0.25)
    assert have_all(cluster, 1)
    await cluster.close()


@pytest.mark.parametrize("phase_ms", [0, 15, 30])
@pytest.mark.parametrize("outage_ms", [22, 37, 60, 120])
@simulated
async def test_a_follower_learns_of_a_commit_that_it_missed_while_its_leader_was_active(
    outage_ms: int, phase_ms: int
) -> None:
    """Seed 371000915: the leader quiesces again in the same term, so the digest still agrees."""
    cluster, leader = await quiesced_group()
    await asyncio.sleep(1 + phase_ms / 1000)
    deaf, _ = followers_of(cluster, leader)
    leader.unquiesce(None)
    await leader.propose(draft(b"x"))
    await asyncio.sleep(0.003)  # both followers have responded, but no notice is due yet
    cluster.wire.cut.add(deaf)
    await asyncio.sleep(outage_ms / 1000)
    cluster.wire.cut.clear()
    await asyncio.sleep(1)
    assert have_all(cluster, 1)
    assert is_quiesced(cluster)
    await cluster.close()


@simulated
async def test_a_pause_of_the_leaders_process_does_not_count_against_its_followers(
    traffic: Traffic,
) -> None:
    cluster, leader = await quiesced_group()
    await asyncio.sleep(1)
    traffic.sent.clear()

    def is_lost(sender: NodeId, receiver: NodeId, kind: str) -> bool:
        if kind == "empty" and traffic.sent[kind] == 1:
            block(0.5)  # before the request for the overdue response leaves
        return kind == "response" and not traffic.sent["empty"]

    traffic.is_lost = is_lost
    await leader.propose(draft(b"x"))
    assert leader.serving
    await cluster.close()


@simulated
async def test_a_leader_without_responses_steps_down_although_all_nodes_are_alive(
    traffic: Traffic,
) -> None:
    cluster, leader = await quiesced_group()
    traffic.is_lost = lambda sender, receiver, kind: kind == "response"
    with pytest.raises(OutcomeUnknown):
        await asyncio.wait_for(leader.propose(draft(b"x")), 0.7)
    await cluster.close()


@simulated
async def test_a_follower_that_gets_nothing_lags_from_the_first_missing_batch(
    traffic: Traffic,
) -> None:
    cluster, leader = await quiesced_group()
    await asyncio.sleep(5)
    deaf, other = followers_of(cluster, leader)
    traffic.is_lost = lambda sender, receiver, kind: receiver == deaf and kind != "notices"
    await leader.propose(draft(b"x"))
    await asyncio.sleep(0.2)
    assert leader.core.is_quiesced_with(deaf)
    assert leader.lag_s(deaf) == pytest.approx(0.2, abs=0.02)
    assert leader.lag_s(other) == 0
    await asyncio.sleep(0.5)
    assert (leader.answers(deaf), leader.answers(other)) == (False, True)
    await cluster.close()


@pytest.mark.long
@simulated
async def test_a_pause_of_the_disks_causes_few_messages_and_wakes_no_group(
    traffic: Traffic,
) -> None:
    cluster, leader = await quiesced_group()
    leaders = await more_groups(cluster, cluster.node_of(leader), 3 * MAX_OVERDUE_AT_ONCE)
    for node in followers_of(cluster, leader):
        cluster.slow_down(node, 1.0)
    traffic.sent.clear()
    outcomes = [each.propose(draft(b"x")) for each in leaders]
    intervals = 16
    await asyncio.sleep(intervals * 0.05)
    assert 0 < traffic.sent["empty"] <= intervals * 2 * MAX_OVERDUE_AT_ONCE
    assert is_quiesced(cluster)
    for node in cluster.nodes:
        cluster.slow_down(node, 0.001)
    await asyncio.gather(*outcomes)
    assert not traffic.sent["election"]
    await cluster.close()


# -- failures ------------------------------------------------------------------------------------


@pytest.mark.parametrize("failure", ["fenced", "closed", "power cut"])
@simulated
async def test_the_followers_replace_a_busy_leader_within_two_election_timeouts(
    failure: str,
) -> None:
    cluster, leader = await quiesced_group()
    node = cluster.node_of(leader)
    followers = [cluster.replicas[each] for each in followers_of(cluster, leader)]
    await leader.propose(draft(b"x"))
    assert is_quiesced(cluster)
    if failure == "fenced":
        leader.fail(LogFenced("for the test"))
    elif failure == "closed":
        await cluster.hosts[node].close_group(leader.group)
    else:
        await asyncio.sleep(0.01)
        cluster.power_cut(node)
    await asyncio.sleep(0.7)
    (successor,) = [each for each in followers if each.serving]
    await successor.propose(draft(b"y"))
    assert len(values_of(successor)) == 2
    await cluster.close()


@pytest.mark.long
@simulated
async def test_the_busy_groups_of_a_failed_node_resume_before_its_idle_ones() -> None:
    cluster, leader = await quiesced_group()
    node = cluster.node_of(leader)
    leaders = await more_groups(cluster, node, 2 * MAX_UNQUIESCED_AT_ONCE)
    await asyncio.sleep(2)
    busy = leaders[::4]
    await asyncio.gather(*[each.propose(draft(b"x")) for each in busy])
    replicas = cluster.hosts[followers_of(cluster, leader)[0]].replicas
    cluster.wire.cut.add(node)
    await until(lambda: not all(each.core.quiesced for each in replicas.values()))
    await asyncio.sleep(0.01)
    assert not any(replicas[each.group].core.quiesced for each in busy)
    await cluster.close()


@simulated
async def test_a_quiesced_leader_that_is_cut_off_fails_its_proposals_and_reads() -> None:
    cluster, leader = await quiesced_group()
    await asyncio.sleep(1)
    cluster.wire.cut.add(cluster.node_of(leader))
    outcome, barrier = leader.propose(draft(b"x")), leader.read_barrier()
    await asyncio.sleep(0.45)
    assert isinstance(outcome.exception(), OutcomeUnknown)
    assert isinstance(barrier.exception(), NotLeader)
    await cluster.close()


@simulated
async def test_a_busy_group_stays_quiesced_without_a_failed_follower(traffic: Traffic) -> None:
    cluster, leader = await quiesced_group()
    failed = followers_of(cluster, leader)[0]
    cluster.power_cut(failed)
    await asyncio.sleep(0.5)
    traffic.sent.clear()
    for _ in range(5):
        await leader.propose(draft(b"x"))
        await asyncio.sleep(0.2)
    assert traffic.sent == {"append": 5, "response": 5, "notices": 5}
    await cluster.open_node(failed)
    await asyncio.sleep(0.3)
    assert have_all(cluster, 5)
    await cluster.close()


# -- reads ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("kept_by", ["reads", "proposals"])
@simulated
async def test_a_quiesced_leader_keeps_its_lease_while_it_is_used(kept_by: str) -> None:
    cluster, leader = await quiesced_group()
    await asyncio.sleep(1)
    first = leader.read_barrier()
    assert not first.done()
    await first
    for _ in range(10):
        await asyncio.sleep(0.1)
        assert is_quiesced(cluster)
        if kept_by == "reads":
            assert leader.read_barrier().done()
        else:
            await leader.propose(draft(b"x"))
    assert leader.read_barrier().done()
    await cluster.close()


# -- the core ------------------------------------------------------------------------------------


def test_a_notice_commits_no_batch_that_may_differ_from_the_leaders() -> None:
    core, _ = make_core([1, 1, 1], term=2)
    core.commit_noticed(2, Index(3))
    assert core.commit_index == 0
    core.receive(A, append_request(2, 1, 1, [2]), 0.0)
    assert core.commit_index == 2


def test_a_notice_of_another_term_is_ignored() -> None:
    core, _ = make_core([1, 1], term=2)
    for term in (1, 3):
        core.commit_noticed(term, Index(2))
    assert (core.commit_index, core.term) == (0, 2)


def test_notices_may_be_early_late_or_duplicated() -> None:
    core, _ = make_core()
    core.receive(A, append_request(1, terms=[1]), 0.0)
    for index in (3, 2, 3, 1):
        core.commit_noticed(1, Index(index))
        assert core.commit_index == 1
    core.receive(A, append_request(1, 1, 1, [1, 1, 1], commit_index=1), 0.0)
    assert core.commit_index == 3


def test_nothing_is_read_from_disk_for_a_follower_that_is_left_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    core, log = make_leader()
    for peer in (A, B):
        core.receive(peer, appended(1, 1), 0.01)
    core.append_entry([draft(b"x")], 0, 0.01)
    core.take_ready()
    core.persisted(2, 1, 0.01)
    core.receive(A, appended(1, 2), 0.01)
    # B has missed the batch, which has left the memory by now.
    monkeypatch.setattr(MemoryLog, "memory_index", Index(3))
    refusal = AppendResponse(Term(1), False, rejected_index=Index(2), conflict_index=Index(1))
    core.receive(B, refusal, 0.01)
    core.receive(B, appended(1, 1), 0.01)
    core.take_ready()
    assert core.leadership is not None
    assert B in core.leadership.cold_reads

    assert core.quiesce_leader([B], 0.01, replicates=True) == (A,)
    assert not core.leadership.cold_reads
    core.feed(B, log.slice(2, 1024))  # the read that was in progress
    assert not sent_to(core.take_ready(), B)


def test_a_leader_quiesces_with_batches_in_flight_only_if_the_group_can_replicate() -> None:
    core, _ = make_leader()
    assert core.quiesce_leader((), 0.01, replicates=True) is None
    for peer in (A, B):
        core.receive(peer, appended(1, 1), 0.01)
    core.append_entry([draft(b"x")], 0, 0.01)
    core.take_ready()
    assert core.quiesce_leader((), 0.01) is None
    assert core.quiesce_leader((), 0.01, replicates=True) == (A, B)
    assert core.deadline == inf
