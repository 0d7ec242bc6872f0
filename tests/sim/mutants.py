"""Known bugs that the simulator must find.

Each mutant replaces one function of the product. Bugs of other systems and the rules of the Raft
paper are good sources for new ones.
"""

from dataclasses import replace
from typing import Any, Final

from quorumlog._base.runtime.logger import Logger
from quorumlog._base.runtime.tasks import shielded
from quorumlog.client.consuming.standalone_topic import StandaloneTopic
from quorumlog.client.producing.placement import Placement
from quorumlog.client.routing.routes import Routes
from quorumlog.errors import WrongExpectedOffset
from quorumlog.log.config import FSYNC_INTERVAL
from quorumlog.log.format.batch import Draft
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.log.log import Log
from quorumlog.log.writing.flusher import Flusher
from quorumlog.log.writing.writer import SegmentWriter
from quorumlog.protocol.topic_id import TopicId
from quorumlog.replication.applier import Applier
from quorumlog.replication.core import follower as follower_module
from quorumlog.replication.core import raft as core_module
from quorumlog.replication.core.leadership import Leadership
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.core.role import Role
from quorumlog.replication.persister import Persister
from quorumlog.replication.proposals import Proposals
from quorumlog.replication.replica import Replica
from quorumlog.server.broker.roles.writes import WriteBroker
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.partition.producers import Duplicate, PendingProducers, ProducerTable
from quorumlog.server.partition.values import ProduceAck
from quorumlog.types import Index
from sim.executor import ExecutorSpeed
from sim.faults import QUIET_LINK
from sim.mutant import Edit, Mutant
from sim.mutants_of_compaction import COMPACTION_MUTANTS
from sim.mutants_of_coordination import COORDINATION_MUTANTS
from sim.mutants_of_decisions import DECISION_MUTANTS
from sim.mutants_of_groups import GROUP_MUTANTS
from sim.mutants_of_journal import JOURNAL_MUTANTS
from sim.mutants_of_kafka import KAFKA_MUTANTS
from sim.mutants_of_keys import KEY_MUTANTS
from sim.mutants_of_loading import LOADING_MUTANTS
from sim.mutants_of_machines import MACHINE_MUTANTS
from sim.mutants_of_members import MEMBER_MUTANTS
from sim.mutants_of_pipeline import PIPELINE_MUTANTS
from sim.mutants_of_reads import READ_MUTANTS
from sim.mutants_of_restores import RESTORE_MUTANTS
from sim.mutants_of_seats import SEAT_MUTANTS
from sim.mutants_of_states import STATE_MUTANTS
from sim.mutants_of_tiering import TIERING_MUTANTS
from sim.mutants_of_transactions import TRANSACTION_MUTANTS
from sim.swarm import Swarm, with_slow_disks

# -- durability ----------------------------------------------------------------------------------


def _vote_not_saved(save: Any) -> Any:
    def mutant(self: HardStateFile, state: HardState) -> None:
        save(self, replace(state, vote=None))

    return mutant


def _term_not_saved(save: Any) -> Any:
    def mutant(self: HardStateFile, state: HardState) -> None:
        """PySyncObj does this: term and vote are only in memory."""

    return mutant


def _answers_before_flush(start: Any) -> Any:
    def mutant(self: Persister) -> Any:
        messages, self.messages = self.messages, []
        self._driver.send(messages)
        return start(self)

    return mutant


def _no_fdatasync(sync: Any) -> Any:
    def mutant(self: SegmentWriter, file: object) -> None:
        """proglog does this, and JetStream by default."""

    return mutant


def _with_interval(drawn: Swarm) -> Swarm:
    """Use topics with ``fsync=interval``. Then no node loses power before the end."""
    faults = tuple(fault for fault in drawn.faults if fault != "power")
    return replace(drawn, fsync=FSYNC_INTERVAL, faults=faults)


def _counts_unflushed(quorum_match: Any) -> Any:
    def mutant(self: Leadership, durable_index: Index) -> Index:
        match: Index = quorum_match(self, self._log.last_index)
        return match

    return mutant


def _no_answer_before_flush(acknowledge: Any) -> Any:
    def mutant(self: RaftCore, sender: Any, response: Any) -> None:
        """A follower answers only after the flush, so leaders with slow followers step down."""

    return mutant


# -- elections -----------------------------------------------------------------------------------


def _logs_not_compared(receive: Any) -> Any:
    def mutant(self: RaftCore, sender: Any, request: Any, now: float) -> None:
        changed = replace(request, last_term=1 << 40, last_index=1 << 40)
        receive(self, sender, changed, now)

    return mutant


def _votes_twice(receive: Any) -> Any:
    def mutant(self: RaftCore, sender: Any, request: Any, now: float) -> None:
        if request.term == self.term and self.role is not Role.LEADER and not request.pre:
            self.vote = None
            self.leader_id = None
        receive(self, sender, request, now)

    return mutant


# -- replication ---------------------------------------------------------------------------------


def _commits_old_terms(advance: Any) -> Any:
    def mutant(self: RaftCore, now: float) -> None:
        leadership = self.leadership
        if leadership is not None:
            index = leadership.quorum_match(self.durable_index)
            if index > self.commit_index:
                self._set_commit_index(index)
                leadership.commit_advanced(index, now)

    return mutant


def _commits_uncompared_batches(receive: Any) -> Any:
    def mutant(self: RaftCore, sender: Any, request: Any, now: float) -> None:
        receive(self, sender, request, now)
        if request.term == self.term:
            self._set_commit_index(Index(min(request.commit_index, self._log.last_index)))

    return mutant


def _acknowledges_log_end(accept: Any) -> Any:
    def mutant(log: Any, configurations: Any, commit_index: Any, request: Any) -> Any:
        response, truncated_from = accept(log, configurations, commit_index, request)
        if response.success:
            response = replace(response, match_index=log.last_index)
        return response, truncated_from

    return mutant


def _truncates_at_every_request(append_new: Any) -> Any:
    def mutant(log: Any, configurations: Any, commit_index: Any, batches: Any) -> Any:
        if batches and commit_index < batches[0].header.index <= log.last_index:
            log.truncate(batches[0].header.index)
        return append_new(log, configurations, commit_index, batches)

    return mutant


def _with_reordering(drawn: Swarm) -> Swarm:
    """Duplicate, delay and reorder all messages, with many small requests in flight."""
    return replace(
        drawn,
        max_append_bytes=256,
        max_inflight_bytes=1 << 20,
        coalesce_bytes=0,
        producers=2,
        records_per_producer=100,
        record_bytes=300,
        burst=20,
        batch_bytes=1,
        link=replace(drawn.link, slow_chance=0.25, slow_s=0.15, duplicate=1.0, reorder=True),
    )


def _ignores_prev_term(accept: Any) -> Any:
    def mutant(log: Any, configurations: Any, commit_index: Any, request: Any) -> Any:
        if log.start_index <= request.prev_index <= log.last_index:
            request = replace(request, prev_term=log.term_at(request.prev_index))
        return accept(log, configurations, commit_index, request)

    return mutant


def _truncate_ignored(truncate: Any) -> Any:
    def mutant(self: Log, from_index: int) -> None:
        """Conflicting batches stay in the log."""

    return mutant


# -- acknowledgements and reads --------------------------------------------------------------------


def _pending_requests_kept(fail: Any) -> Any:
    def mutant(self: Proposals, error: Exception) -> None:
        """KurrentDB does this: the request waits for a batch of another leader at its index."""

    return mutant


def _acknowledged_before_commit(append_records: Any) -> Any:
    def mutant(self: WriteBroker, led: LedPartition, draft: Any, fencing_token: int) -> Any:
        offset = led.replica.log.end_offset
        outcome = append_records(self, led, draft, fencing_token)
        outcome.cancel()
        return self._acknowledged(Duplicate(offset, 0))

    return mutant


def _uncommitted_visible(apply: Any) -> Any:
    def mutant(self: Applier) -> None:
        apply(self)
        self.high_watermark.advance(self._log.end_offset)

    return mutant


def _serves_before_noop(serving: Any) -> Any:
    return property(lambda self: self.core.role is Role.LEADER and self.failure is None)


# -- bounds --------------------------------------------------------------------------------------


def _no_inflight_limit(collect_for: Any) -> Any:
    def mutant(self: Leadership, *arguments: Any) -> None:
        self._config = replace(self._config, max_inflight_bytes=1 << 30)
        collect_for(self, *arguments)

    return mutant


# -- exactly once --------------------------------------------------------------------------------


def _no_deduplication(check: Any) -> Any:
    def mutant(self: PendingProducers, *arguments: int) -> None:
        """Retries are appended again."""

    return mutant


def _pending_not_checked(check: Any) -> Any:
    def mutant(self: PendingProducers, *arguments: int) -> Any:
        return ProducerTable.check(self._table, *arguments)

    return mutant


def _condition_ignored(append_at: Any) -> Any:
    async def mutant(
        self: WriteBroker, topic: str, partition: int, draft: Draft, expected_end: int, *more: int
    ) -> ProduceAck:
        return await shielded(self.produce(topic, partition, draft, *more))

    return mutant


def _with_early_retries(drawn: Swarm) -> Swarm:
    """Commits take so long that a producer has a new connection before its batch is committed."""
    return replace(
        _with_lost_answers(drawn),
        executor=ExecutorSpeed(shortest_s=0.02, longest_s=0.1),
        loop_flush_s=0.0,
        records_per_producer=100,
    )


def _with_lost_answers(drawn: Swarm) -> Swarm:
    """Break many connections while three clients check linearizability, with little else."""
    return replace(
        drawn,
        nodes=3,
        moves=False,
        churns=False,
        replaces=False,
        recreates_topic=False,
        slow_disks=False,
        faults=("reset",),
        fault_interval_s=0.15,
        fault_duration_s=5.0,
        surveyors=3,
        holders=0,
        keyed=0,
        link=replace(drawn.link, stream_break=0.05),
    )


def _condition_before_retries(append_at: Any) -> Any:
    async def mutant(
        self: WriteBroker, topic: str, partition: int, draft: Draft, expected_end: int, *more: int
    ) -> ProduceAck:
        end = self.led(topic, partition).replica.log.end_offset
        if end != expected_end:
            raise WrongExpectedOffset(expected_end, end)
        return await shielded(self.produce(topic, partition, draft, *more))

    return mutant


# -- logging -------------------------------------------------------------------------------------


def _raises_into_caller(write: Any) -> Any:
    def mutant(self: Logger, method: str, event: str, values: dict[str, Any]) -> None:
        self._process(method, {**values, "event": event})

    return mutant


# -- identity ------------------------------------------------------------------------------------


def _with_recreated_topic(drawn: Swarm) -> Swarm:
    """Delete and create a topic again while its clients continue, with few other faults."""
    return replace(
        drawn,
        recreates_topic=True,
        moves=False,
        churns=False,
        replaces=False,
        faults=(),
        link=QUIET_LINK,
    )


def _ids_not_compared(check_id: Any) -> Any:
    def mutant(self: MetadataState, *arguments: Any) -> None:
        """Release 0.1 does this: requests apply to any topic with the name."""

    return mutant


def _id_not_refreshed(forget: Any) -> Any:
    def mutant(self: Routes, topic: str) -> None:
        """The client never asks for the id of a topic again."""

    return mutant


def _partitions_not_updated(update: Any) -> Any:
    def mutant(self: Placement, topic_id: TopicId, partitions: int) -> None:
        if self.layout is None or self.layout.id != topic_id:
            update(self, topic_id, partitions)

    return mutant


def _added_partitions_not_read(update: Any) -> Any:
    def mutant(self: StandaloneTopic, partition_count: int) -> None:
        """A consumer reads only the partitions that existed when it was opened."""

    return mutant


MUTANTS: Final = (
    Mutant("vote not saved", HardStateFile, "save", _vote_not_saved, 5),
    Mutant("term and vote not saved", HardStateFile, "save", _term_not_saved, 30),
    Mutant("answers before the flush", Persister, "start", _answers_before_flush, 5),
    Mutant(
        "no acknowledgement during a flush",
        RaftCore,
        "_acknowledge_durable_part",
        _no_answer_before_flush,
        10,
        shape=with_slow_disks,
    ),
    Mutant("no fdatasync", SegmentWriter, "_sync", _no_fdatasync, 20),
    Mutant(
        "interval sync never due",
        Flusher,
        "_is_interval_over",
        Edit("return now_s >= self.sync_due_s", "return False"),
        10,
        shape=_with_interval,
    ),
    Mutant(
        "interval sync skipped",
        Flusher,
        "_is_interval_over",
        Edit("config.fsync != FSYNC_INTERVAL", "True"),
        10,
        shape=_with_interval,
    ),
    Mutant(
        "no timer for the interval sync",
        Persister,
        "_await_interval",
        Edit("due_s is not None", "False"),
        10,
        shape=_with_interval,
    ),
    Mutant("leader counts its unflushed log", Leadership, "quorum_match", _counts_unflushed, 20),
    Mutant(
        "vote without comparing logs", RaftCore, "_receive_vote_request", _logs_not_compared, 100
    ),
    Mutant("votes twice in a term", RaftCore, "_receive_vote_request", _votes_twice, 50),
    Mutant("old terms committed by counting", RaftCore, "_advance_commit", _commits_old_terms, 30),
    Mutant(
        "follower commits uncompared batches",
        RaftCore,
        "receive_request",
        _commits_uncompared_batches,
        100,
    ),
    Mutant(
        "follower acknowledges its whole log", core_module, "accept", _acknowledges_log_end, 100
    ),
    Mutant(
        "follower truncates at every request",
        follower_module,
        "_append_new",
        _truncates_at_every_request,
        5,
        shape=_with_reordering,
    ),
    Mutant("previous term not compared", core_module, "accept", _ignores_prev_term, 100),
    Mutant("truncation ignored", Log, "truncate", _truncate_ignored, 60),
    Mutant("deposed leader keeps pending requests", Proposals, "fail", _pending_requests_kept, 20),
    Mutant(
        "acknowledged before the commit",
        WriteBroker,
        "_append_records",
        _acknowledged_before_commit,
        5,
    ),
    Mutant("uncommitted records are visible", Applier, "apply", _uncommitted_visible, 60),
    Mutant("leader serves before its no-op", Replica, "serving", _serves_before_noop, 100),
    Mutant("no limit of data in flight", Leadership, "_collect_for", _no_inflight_limit, 100),
    Mutant("no deduplication", PendingProducers, "check", _no_deduplication, 30),
    Mutant(
        "pending batches not deduplicated",
        PendingProducers,
        "check",
        _pending_not_checked,
        20,
        _with_early_retries,
    ),
    Mutant("condition ignored", WriteBroker, "append_at", _condition_ignored, 30),
    Mutant(
        "condition checked before retries",
        WriteBroker,
        "append_at",
        _condition_before_retries,
        20,
        shape=_with_lost_answers,
    ),
    Mutant("logging raises errors", Logger, "_write", _raises_into_caller, 5),
    Mutant(
        "topic ids not compared",
        MetadataState,
        "_check_id",
        _ids_not_compared,
        10,
        shape=_with_recreated_topic,
        also=Mutant("", Routes, "forget", _id_not_refreshed, 0),
    ),
    Mutant(
        "number of partitions not updated",
        Placement,
        "note_layout",
        _partitions_not_updated,
        10,
        shape=_with_recreated_topic,
    ),
    Mutant(
        "added partitions not read",
        StandaloneTopic,
        "_update_partition_count",
        _added_partitions_not_read,
        10,
        shape=_with_recreated_topic,
    ),
    *JOURNAL_MUTANTS,
    *PIPELINE_MUTANTS,
    *KEY_MUTANTS,
    *DECISION_MUTANTS,
    *COMPACTION_MUTANTS,
    *COORDINATION_MUTANTS,
    *GROUP_MUTANTS,
    *KAFKA_MUTANTS,
    *SEAT_MUTANTS,
    *STATE_MUTANTS,
    *MEMBER_MUTANTS,
    *MACHINE_MUTANTS,
    *RESTORE_MUTANTS,
    *TIERING_MUTANTS,
    *READ_MUTANTS,
    *LOADING_MUTANTS,
    *TRANSACTION_MUTANTS,
)
