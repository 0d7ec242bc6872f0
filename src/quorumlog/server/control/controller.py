"""The metadata on this node: applies its commands, and runs everything that acts on them.

The metadata (nodes, topics, the placement of replicas) is the state of Raft group 0. Every node has
one controller, which owns its replica of that group. In this module, *group* means a Raft group.
``NodeCore`` creates the controller. ``host`` runs all replicas of this node. ``host.is_alone``
means that the node has no network, as in a directory that a client has opened with ``file:``.

A *reconciler* compares the cluster with the metadata, and takes one step to bring them together.
Each runs in a ``ReconcileLoop``, which calls it after a trigger or at an interval. Some work on
every node, some only for the partitions that this node leads, and some only at the leader of the
metadata. This module decides nothing itself. It has three parts:

1. The ``_create_`` methods build the reconcilers that every start needs, and connect them. The
   cached properties import and build the others, which a short program with ``file:`` never uses.
2. ``start`` opens group 0, and starts a task for each loop.
3. The triggers at the end wake the loops when the metadata or a leadership changes.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Clock, Executor, Membership, MemberState
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net.peer_calls import QUICK_TIMEOUT_S, PeerCalls, Unreachable
from quorumlog.errors import (
    InvariantViolation,
    LogFenced,
    ProtocolError,
    QuorumlogError,
    Unavailable,
    UnsafeChange,
)
from quorumlog.log.log import LogConfig
from quorumlog.log.segments.disk_errors import lacks_space
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol.releases import Level, is_older_peer, older_peer_text
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.catch_up.outdated import OutdatedReplica
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.ready import Event, LeaderChanged, Unquiesced
from quorumlog.replication.host import GroupHost
from quorumlog.replication.log_trimming import LogTrimming
from quorumlog.replication.replica import Replica
from quorumlog.server.cleaning.compaction import CompactionReconciler, GroupsBehind
from quorumlog.server.cleaning.local_compaction import LocalCompactionReconciler
from quorumlog.server.cleaning.lone_clock import ClockState, LoneClock
from quorumlog.server.cleaning.retention import RetentionConfig, RetentionReconciler
from quorumlog.server.control.freshness import MetadataFreshness
from quorumlog.server.control.key_indexes import KeyIndexReconciler, KeyStores
from quorumlog.server.control.leaders.leader_balance import (
    BalanceConfig,
    LeaderBalanceReconciler,
)
from quorumlog.server.control.local_replicas import LocalReplicaReconciler
from quorumlog.server.control.loop import ReconcileLoop, Reconciler
from quorumlog.server.control.members.claim_check import ClaimCheck, is_address
from quorumlog.server.control.members.registration import RegistrationReconciler
from quorumlog.server.control.placement.reassignment import ReassignmentReconciler
from quorumlog.server.control.rates import RateMeter
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.capacity import PartitionCapacity
from quorumlog.server.metadata.events import Applied, Change
from quorumlog.server.metadata.levels import OLDEST
from quorumlog.server.metadata.machine import MetadataMachine, trim_draft
from quorumlog.server.metadata.model import LOCAL_ADDRESS, ClusterSettings
from quorumlog.server.metadata.past_groups import is_durable_here
from quorumlog.server.metadata.proposer import MetadataProposer
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.bucket.storage import ObjectStorage, TieringConfig
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.producers import ProducerMemory
from quorumlog.server.status.gossip_view import GossipView
from quorumlog.server.status.reports.usage import Usage
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.protocol._pb.peer_pb2 import AcceptLossRequest
    from quorumlog.replication.quarantine.reconciler import QuarantineReconciler
    from quorumlog.server.control.liveness import FailureDetector, LivenessReconciler
    from quorumlog.server.control.members.metadata_voters import MetadataVoterReconciler
    from quorumlog.server.control.members.reachability import Peer, Reachability
    from quorumlog.server.control.metadata_rescue import MetadataRescue
    from quorumlog.server.control.partition_contents import PartitionContents
    from quorumlog.server.control.placement.balance import BalanceReconciler
    from quorumlog.server.control.placement.move_room import MoveRoom
    from quorumlog.server.control.purge import PurgeReconciler
    from quorumlog.server.status.reports.replacements import Replacement
    from quorumlog.server.status.survey import GroupSurvey
    from quorumlog.server.status.usage import UsageSurvey
    from quorumlog.server.status.warnings import ClusterWatch
    from quorumlog.server.tiering.erasure import ErasureStatus
    from quorumlog.server.tiering.holders import Holders
    from quorumlog.server.tiering.identity import BucketIdentity
    from quorumlog.server.tiering.object_check import ObjectCheck
    from quorumlog.server.tiering.uploads import UploadReconciler

_log = get_logger(__name__)

METADATA_SEGMENT_BYTES: Final = 8 * 1024 * 1024
"""The segment size of the metadata's log, unless the nodes' setting is smaller. A node keeps about
three segments."""

_DEFAULTS: Final = TopicConfig()

_INTERVAL_S: Final = 1.0
"""The time between two calls of the reconcilers that depend on more than the metadata."""

_QUARANTINE_INTERVAL_S: Final = 5.0
"""The time between two searches for quarantined files."""

_DELAY_S: Final = 0.05
"""A loop waits this long after a trigger, so that one call handles many changes: many groups can
change their leaders at once."""


_SERVING_POLL_S: Final = 0.001
_SERVING_POLLS: Final = 500
"""``open_partitions`` waits for about half a second. The only member of a group becomes its leader
within two syncs of the disk. If that takes longer, the client's request waits for the leader."""


class Controller:
    """The owner of this node's replica of the metadata, and of the reconcilers that depend on
    it."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        host: GroupHost,
        membership: Membership,
        calls: PeerCalls,
        log_config: Callable[[TopicConfig], LogConfig],
        clock: Clock,
        retention: RetentionConfig | None = None,
        balance: BalanceConfig | None = None,
        on_failure: Callable[[BaseException], None] | None = None,
        capacity: PartitionCapacity | None = None,
        can_accept: Callable[[], bool] = lambda: True,
        require_level: Callable[[Level], Awaitable[None]] = lambda level: asyncio.sleep(0),
        key_stores: KeyStores,
        index_executor: Executor,
        compaction_executor: Executor,
        groups_behind: GroupsBehind,
        tiering: TieringConfig | None = None,
    ) -> None:
        """Nothing runs before :meth:`start`.

        Args:
            log_config: makes the settings of a partition's log from those of its topic.
            clock: the clock of ``host``.
            retention: when old records are deleted; None: the defaults.
            balance: when leaderships return to the preferred replicas; None: the defaults.
            capacity: limits the partitions that this node opens; None: no limit.
            key_stores: the stores of the key indexes.
            index_executor: builds the key indexes, and does nothing else.
            compaction_executor: compacts partitions, and does nothing else.
            groups_behind: finds the consumer groups and queues that still need tombstones.
            tiering: the bucket for old records; None: there is none.
            can_accept: whether this process has a file descriptor for another connection.
            require_level: makes the releases before a feature level refuse this node's directory.
            on_failure: called with the exception if a bug ended a task of this controller. The
                controller cannot continue then.
        """
        self.node_id = node_id
        self.cluster_id = ""
        self.metadata = MetadataState()
        self._host = host
        self.gossip = GossipView(membership, lambda: self.cluster_id)
        self.clock = clock
        self._calls = calls
        self._log_config = self.log_config = log_config
        self.first_last_index = 0
        """The last index of the metadata's log when this node started."""
        self._caught_up = False
        self._began_alone = True
        """Whether this node was the first and only voter of the metadata."""
        self._tasks: list[asyncio.Task[None]] = []
        self._waiting: list[asyncio.Future[None]] = []
        self._on_failure = on_failure
        self._can_accept = can_accept
        self._key_stores = key_stores
        self._closing = AsyncExitStack()
        retention = retention or RetentionConfig()
        balance = balance or BalanceConfig()
        self._retention_config = retention
        self.bucket_reader = BucketReader(
            ObjectStorage(tiering or TieringConfig()), lambda: self.metadata.cluster_id
        )
        self._create_loops(retention, balance)
        self._create_proposer(require_level)
        self._create_local_replicas(capacity, index_executor)
        self._create_cleanup(retention, compaction_executor, groups_behind)
        self._create_partition_duties()
        self._calm_s = balance.calm_s
        if self.has_bucket or not host.is_alone:
            self.create_rare_parts()
        if not host.is_alone:
            self._create_cluster_duties(membership, balance)
        self.metadata.on_change(self._metadata_changed)
        membership.on_change(lambda member: self._registration_loop.trigger())

    def _create_loops(self, retention: RetentionConfig, balance: BalanceConfig) -> None:
        """Create the loops first, because the reconcilers get each other's triggers."""
        # While the node is idle, a routine loop ignores its interval and runs only on triggers.
        self._routine_loop = partial(ReconcileLoop, idleness=self._host.idleness)
        self._replica_loop = ReconcileLoop()
        self._index_loop = self._routine_loop()
        self._freshness_loop = ReconcileLoop()
        self._registration_loop = self._routine_loop(interval_s=_INTERVAL_S)
        self._reassignment_loop = ReconcileLoop(delay_s=_DELAY_S)
        self._room_loop = ReconcileLoop()
        self._bucket_loop = self._routine_loop(interval_s=_INTERVAL_S)
        self._drain_loop = ReconcileLoop(delay_s=_DELAY_S)
        self._balance_loop = self._routine_loop(interval_s=balance.rest_s)
        self.retention_loop = self._routine_loop(interval_s=retention.interval_s)
        self._upload_loop = ReconcileLoop(
            interval_s=retention.interval_s if self.has_bucket else None, delay_s=_DELAY_S
        )
        self._compaction_loop = self._routine_loop(interval_s=retention.interval_s)
        self._local_compaction_loop = self._routine_loop(interval_s=retention.interval_s)
        self._quarantine_loop = self._routine_loop(interval_s=_QUARANTINE_INTERVAL_S)
        self._host.space.on_low(self._quarantine_loop.trigger)

    def _create_proposer(self, require_level: Callable[[Level], Awaitable[None]]) -> None:
        self._proposer = proposer = MetadataProposer(
            node_id=self.node_id,
            metadata=self.metadata,
            replica=lambda: self.replica,
            calls=self._calls,
            require_level=require_level,
            limits=self.gossip.descriptor_limits,
            racks=self.gossip.racks,
        )
        self.propose_here = proposer.propose_here
        self._freshness = MetadataFreshness(
            metadata=self.metadata,
            propose=self.propose,
            requeue=self._freshness_loop.trigger,
            on_confirmed=self._metadata_confirmed,
        )

    def _create_local_replicas(
        self, capacity: PartitionCapacity | None, index_executor: Executor
    ) -> None:
        """Create the parts that open this node's replicas, index them and measure them."""
        self._local_replicas = local_replicas = LocalReplicaReconciler(
            node_id=self.node_id,
            host=self._host,
            metadata=self.metadata,
            log_config=self._log_config,
            is_durable=partial(is_durable_here, self._host, self.metadata),
            is_confirmed=partial(self._freshness.is_confirmed, "deletion"),
            requeue=self._replica_loop.trigger,
            new_machine=lambda group: PartitionMachine(
                lambda: self.metadata.next_producer_id, partial(self._producer_memory, group)
            ),
            capacity=capacity,
            is_down=self.gossip.is_down,
            is_caught_up=lambda: self.caught_up,
        )
        self.partitions = local_replicas.machines
        self.deferred = local_replicas.deferred
        """The partitions that stay closed until :meth:`open_partitions`."""
        self._rates = RateMeter(self.partitions, self.metadata, self.clock)
        self._key_indexes = KeyIndexReconciler(
            node_id=self.node_id,
            host=self._host,
            metadata=self.metadata,
            stores=self._key_stores,
            has_descriptors=local_replicas.has_descriptors,
            executor=index_executor,
            reader=self.bucket_reader,
            is_caught_up=lambda: self.caught_up,
        )
        self.key_indexes = self._key_indexes.indexes

    def log_contents(self) -> "PartitionContents":
        """What the repairs of the host need to know of partitions."""
        from quorumlog.server.control.partition_contents import (
            PartitionContents,  # only for repairs
        )

        return PartitionContents(self.metadata, self.bucket_reader, self._key_indexes)

    def _complete_usage(self, usage: Usage, topic: RaftGroupId | None) -> Usage:
        with_transactions = tuple(
            group for group, machine in self.partitions.items() if machine.transactions.is_used
        )
        usage = self._rates.add_to(usage, topic)
        return replace(usage, bucket=self.bucket.report(), with_transactions=with_transactions)

    def _producer_memory(self, group: RaftGroupId) -> ProducerMemory:
        from quorumlog.server.cleaning.producer_memory import remembered_batches

        config = self._config_of(group)
        segment_bytes = self._log_config(config).segment_bytes
        return ProducerMemory(
            self.cluster_time_ms() - round(1000 * self._retention_config.producer_memory_s),
            remembered_batches(config, segment_bytes, is_disk_full=self._host.space.is_low),
        )

    def _create_cleanup(
        self, retention: RetentionConfig, compaction_executor: Executor, groups_behind: GroupsBehind
    ) -> None:
        """Create the parts that delete and compact old records, and trim the metadata's log."""
        self._retention = RetentionReconciler(
            node_id=self.node_id,
            host=self._host,
            metadata=self.metadata,
            clock=self._host.clock,
            config=retention,
            confirm=self._freshness.confirm,
            oldest_objects=lambda group: self._uploads.oldest_objects(group),
            bucket=self.bucket_reader,
        )
        self.ages = self._retention.ages
        self.cleaned = self._retention.partitions.cleaned
        self._host.space.on_low(self.retention_loop.trigger)
        self._compaction = CompactionReconciler(
            host=self._host,
            partitions=self._retention.partitions,
            ages=self._retention.ages,
            interval_s=retention.interval_s,
            on_committed=self._local_compaction_loop.trigger,
            groups_behind=groups_behind,
            unscavenged_objects=lambda group: self._uploads.unscavenged_objects(group),
        )
        self._local_compaction = LocalCompactionReconciler(
            host=self._host,
            partitions=self._retention.partitions,
            indexes=self.key_indexes,
            executor=compaction_executor,
            config=retention,
        )
        self.purge_waits_for = self._compaction.purge_waits_for
        self._host.clean_points.on_awaited = self._local_compaction_loop.trigger
        self._host.clean_points.on_emptied = self._replica_loop.trigger
        self._trimming = LogTrimming(
            replica=lambda: self.replica,
            clock=self.clock,
            interval_s=retention.interval_s,
            max_lag_s=retention.max_lag_s,
            trim_draft=trim_draft,
            on_damage=partial(self._host.report_damage, METADATA_GROUP),
            saves_states=True,
            prepare=self._release_damaged_metadata,
            idleness=self._host.idleness,
        )
        self._host.space.on_low(self._trimming.wake)

    async def _release_damaged_metadata(self, replica: Replica) -> None:
        if self._host.has_repairs:  # so that a short script does not import the rescue
            await self._metadata_rescue.release_damage(replica)

    @cached_property
    def _metadata_rescue(self) -> "MetadataRescue":
        from quorumlog.server.control.metadata_rescue import MetadataRescue

        return MetadataRescue(self._host, self._proposer.propose)

    def _create_partition_duties(self) -> None:
        """The reconcilers for the groups that this node leads."""
        self._reassignment = ReassignmentReconciler(
            node_id=self.node_id,
            host=self._host,
            metadata=self.metadata,
            is_alive=self.gossip.is_alive,
            is_confirmed=partial(self._freshness.is_confirmed, "members"),
            verdict_on=lambda partition: self.move_room.verdict_on(partition),
            propose=self.propose,
            requeue=self._reassignment_loop.trigger,
        )

    def _create_cluster_duties(self, membership: Membership, balance: BalanceConfig) -> None:
        """The reconcilers that move replicas and leaderships between nodes. A node without a
        network neither runs nor imports them."""
        from quorumlog.server.control.leaders.drain import DrainReconciler
        from quorumlog.server.control.placement.growth import GrowthReconciler
        from quorumlog.server.control.placement.replacement import ReplacementReconciler

        self._leader_balance = LeaderBalanceReconciler(
            node_id=self.node_id,
            host=self._host,
            metadata=self.metadata,
            membership=membership,
            clock=self.clock,
            config=balance,
            is_unreachable=self.reachability.is_unreachable,
            is_unfit=self._cannot_serve,
        )
        self._drain = DrainReconciler(
            node_id=self.node_id,
            host=self._host,
            metadata=self.metadata,
            is_alive=self.gossip.is_alive,
            is_unreachable=self.reachability.is_unreachable,
            is_unfit=self._holders.is_unfit,
        )
        self._replacement = ReplacementReconciler(
            node_id=self.node_id,
            metadata=self.metadata,
            gossip=self.gossip,
            replica=lambda: self.replica,
            has_contact=self._host.has_contact,
            is_unreachable=self.reachability.is_unreachable,
            detector=self._failure_detector(),
            pick_by_room=partial(self.usage.pick_by_room, self.metadata),
            propose=self._proposer.propose_as_leader,
            bucket_access=self.bucket.access,
            # One leader records an absence, another one judges how long it was.
            clock=self._host.clock,
        )
        self._growth = GrowthReconciler(
            node_id=self.node_id,
            metadata=self.metadata,
            gossip=self.gossip,
            replica=lambda: self.replica,
            has_contact=self._host.has_contact,
            is_unreachable=self.reachability.is_unreachable,
            led_groups=self.survey.led_groups,
            pick_by_room=partial(self.usage.pick_by_room, self.metadata),
            propose=self._proposer.propose_as_leader,
            clock=self.clock,
            bucket_access=self.bucket.access,
        )

    def _cannot_serve(self, group: RaftGroupId, node: NodeId) -> bool:
        return self._host.replicas[group].is_busy(node) or self._holders.is_unfit(group, node)

    # -- parts that are imported and created at their first use ---------------------------------

    def create_rare_parts(self) -> None:
        """Create the parts that a script does not need, and that no interval creates.

        With a network or a bucket, they must observe from the start. Other nodes call this after
        some seconds, so that they do not import them after an upgrade of the installed package.
        """
        _ = self.survey, self.watch, self.move_room, self._uploads

    @cached_property
    def reachability(self) -> "Reachability":
        from quorumlog.server.control.members.reachability import Reachability

        return Reachability(
            node_id=self.node_id,
            cluster_id=lambda: self.cluster_id,
            peers=self._running_peers,
            own_address=lambda: self.gossip.address_of(self.node_id),
            identify=self._calls.identify,
            last_contact_at=self._host.last_contact_at,
            clock=self.clock,
            on_change=self._drain_loop.trigger,
            can_accept=self._can_accept,
            is_resting=lambda: self._host.is_resting,
        )

    @cached_property
    def survey(self) -> "GroupSurvey":
        from quorumlog.server.status.survey import GroupSurvey

        return GroupSurvey(
            node_id=self.node_id,
            host=self._host,
            calls=self._calls,
            closed=self.closed_partitions,
            unheard_s=lambda: self.watch.unheard_s,
            quarantine=lambda: self.quarantine,
        )

    @cached_property
    def watch(self) -> "ClusterWatch":
        from quorumlog.server.status.warnings import ClusterWatch

        return ClusterWatch(
            node_id=self.node_id,
            host=self._host,
            metadata=self.metadata,
            gossip=self.gossip,
            closed=self.closed_partitions,
            is_unreachable=lambda node: node in self.unreachable_nodes(),
            clock=self.clock,
        )

    @cached_property
    def usage(self) -> "UsageSurvey":
        from quorumlog.server.status.usage import UsageSurvey

        return UsageSurvey(
            self.node_id, self._host, self._calls, self._complete_usage, self._key_stores.sizes
        )

    @cached_property
    def move_room(self) -> "MoveRoom":
        from quorumlog.server.control.placement.move_room import MoveRoom

        return MoveRoom(
            node_id=self.node_id,
            host=self._host,
            metadata=self.metadata,
            usage=self.usage,
            is_alive=self.gossip.is_alive,
            requeue=self._room_loop.trigger,
            on_checked=self._reassignment_loop.trigger,
            bucket_access=self.bucket.access,
            clock=self.clock,
        )

    @cached_property
    def _liveness(self) -> "LivenessReconciler":
        from quorumlog.server.control.liveness import LivenessReconciler

        return LivenessReconciler(
            metadata=self.metadata,
            gossip=self.gossip,
            replica=lambda: self.replica,
            detector=self._failure_detector(),
            propose=self._proposer.propose_as_leader,
            clock=self._host.clock,
        )

    @cached_property
    def _metadata_voters(self) -> "MetadataVoterReconciler":
        from quorumlog.server.control.members.metadata_voters import MetadataVoterReconciler

        return MetadataVoterReconciler(
            node_id=self.node_id,
            metadata=self.metadata,
            gossip=self.gossip,
            replica=lambda: self.replica,
            propose=self._proposer.propose_as_leader,
            clock=self.clock,
            is_unreachable=self.reachability.is_unreachable,
        )

    @cached_property
    def _purge(self) -> "PurgeReconciler":
        from quorumlog.server.control.purge import PurgeReconciler

        return PurgeReconciler(
            node_id=self.node_id,
            host=self._host,
            metadata=self.metadata,
            storage=self.bucket_reader.storage,
            bucket=self.bucket,
            propose=self.propose,
            lone_clock=self.lone_clock,
        )

    @cached_property
    def bucket(self) -> "BucketIdentity":
        from quorumlog.server.tiering.identity import BucketIdentity

        return BucketIdentity(
            host=self._host,
            metadata=self.metadata,
            gossip=self.gossip,
            storage=self.bucket_reader.storage,
            usage=self.usage,
            is_caught_up=lambda: self.caught_up,
            requeue=self._bucket_loop.trigger,
            on_change=self._upload_loop.trigger,
        )

    @cached_property
    def _holders(self) -> "Holders":
        from quorumlog.server.tiering.holders import Holders

        storage = self.bucket_reader.storage
        return Holders(self._host, self.metadata, self.gossip, storage, self.bucket.access)

    @cached_property
    def _uploads(self) -> "UploadReconciler":
        from quorumlog.server.tiering.uploads import UploadReconciler

        uploads = UploadReconciler(
            host=self._host,
            metadata=self.metadata,
            holders=self._holders,
            partitions=self._retention.partitions,
            ages=self._retention.ages,
            indexes=self.key_indexes,
            reader=self.bucket_reader,
            config=self._retention_config,
            on_moved=self.retention_loop.trigger,
        )
        self._closing.push_async_callback(uploads.close)
        return uploads

    @cached_property
    def balance(self) -> "BalanceReconciler":
        """A node without a network needs it only to tell its plan."""
        from quorumlog.server.control.placement.balance import BalanceReconciler

        return BalanceReconciler(
            node_id=self.node_id,
            metadata=self.metadata,
            gossip=self.gossip,
            usage=self.usage,
            replica=lambda: self.replica,
            is_unreachable=self.reachability.is_unreachable,
            led_groups=self.survey.led_groups,
            propose=self._proposer.propose_as_leader,
            clock=self.clock,
            calm_s=self._calm_s,
            bucket_access=self.bucket.access,
        )

    @cached_property
    def quarantine(self) -> "QuarantineReconciler":
        from quorumlog.replication.quarantine.reconciler import QuarantineReconciler
        from quorumlog.server.control.quarantine import ClusterGroups

        groups = ClusterGroups(
            self.node_id,
            self.metadata,
            self._calls,
            is_caught_up=lambda: self.caught_up,
            began_alone=lambda: self._began_alone,
        )
        return QuarantineReconciler(self._host, groups, self._log_config(_DEFAULTS).keys)

    @cached_property
    def object_check(self) -> "ObjectCheck":
        from quorumlog.server.tiering.object_check import ObjectCheck

        return ObjectCheck(self._host, self.metadata, self.bucket_reader, self.bucket)

    # -- running -------------------------------------------------------------------------------

    async def start(
        self,
        cluster_id: str,
        members: Members,
        first_level: Level = OLDEST,
        first_settings: metadata_pb2.SetCluster | None = None,
        last_clock: ClockState | None = None,
    ) -> None:
        """Open group 0, whose first configuration is ``members``, and run the reconcilers.

        ``first_level`` is the feature level with which this node and others formed the cluster.
        A new cluster gets ``first_settings``. An upgraded one keeps its settings.
        ``last_clock`` is the state of :attr:`lone_clock` in the previous process, if it is known.
        """
        self.cluster_id = self.metadata.cluster_id = cluster_id
        self._began_alone = members.voting == (self.node_id,)
        config = self._log_config(TopicConfig())
        replica = await self._host.open_group(
            METADATA_GROUP,
            members,
            MetadataMachine(self.metadata, self._host.path_of(METADATA_GROUP), self._batch_applied),
            replace(config, segment_bytes=min(config.segment_bytes, METADATA_SEGMENT_BYTES)),
        )
        self.first_last_index = replica.log.last_index
        newest = ClockState(replica.log.last_timestamp_ms or self.clock.wall_ms())
        self.lone_clock = LoneClock(self.clock, last_clock or newest)
        if self._host.is_alone:
            self._retention.ages.lone_clock = self.lone_clock
        self._local_replicas.metadata_opened(replica)
        registration = RegistrationReconciler(
            node_id=self.node_id,
            metadata=self.metadata,
            gossip=self.gossip,
            check=ClaimCheck(cluster_id, self._calls.identify, self.clock),
            replica=lambda: self.replica,
            propose=self._proposer.propose_as_leader,
        )
        first = _FirstLevel(self, self._proposer, first_level, first_settings, then=registration)
        self._start_tasks(registration=registration if self._host.is_read_only else first)

    def _read_caches(self) -> Reconciler:
        from quorumlog.server.control.read_caches import ReadCacheReconciler

        return ReadCacheReconciler(self._host)

    def _periodic_reconcilers(self) -> list[Callable[[], Reconciler]]:
        """Functions that return the reconcilers that need no trigger. Each gets a loop that calls
        it every second."""
        periodic: list[Callable[[], Reconciler]] = [lambda: self._liveness]
        if not self._host.is_alone:
            periodic += lambda: self._replacement, lambda: self._growth, lambda: self.balance
        periodic += [
            lambda: self._purge,
            lambda: self._rates,
            lambda: self.reachability,
            lambda: self._metadata_voters,
            self._read_caches,
            partial(_UnknownMetadata, self._host, self._on_failure),
        ]
        if self.has_bucket:
            from quorumlog.server.tiering.upkeep import BucketUpkeep

            storage, interval_s = self.bucket_reader.storage, self._retention_config.interval_s
            upkeep = BucketUpkeep(
                self._host, self.metadata, storage, interval_s, lambda: self.bucket.is_usable
            )
            object_check = self.object_check
            periodic += lambda: upkeep, lambda: object_check
        return periodic

    def _start_tasks(self, registration: Reconciler) -> None:
        has_peers = not self._host.is_alone
        periodic = self._periodic_reconcilers()
        if self.has_bucket:
            self._bucket_loop.trigger()
        self.retention_loop.trigger()
        self._tasks = [
            start_task(work)
            for work in (
                self._replica_loop.run(self._local_replicas),
                self._freshness_loop.run(self._freshness),
                self._index_loop.run(self._key_indexes),
                self._registration_loop.run(registration),
                self._reassignment_loop.run(self._reassignment),
                self._room_loop.run_lazily(lambda: self.move_room),
                *([self._drain_loop.run(self._drain)] if has_peers else []),
                *(self._routine_loop(interval_s=_INTERVAL_S).run_lazily(it) for it in periodic),
                self.retention_loop.run(self._retention),
                self._compaction_loop.run(self._compaction),
                self._local_compaction_loop.run(self._local_compaction),
                self._trimming.run(),
                *([self._balance_loop.run(self._leader_balance)] if has_peers else []),
                self._local_replicas.complete_group_list(
                    lambda: self.wait_applied(lambda: self.caught_up)
                ),
                self._upload_loop.run_lazily(lambda: self._uploads),
                self._bucket_loop.run_lazily(lambda: self.bucket),
                self._quarantine_loop.run_lazily(lambda: self.quarantine),
            )
        ]
        if self._on_failure is not None:
            for task in self._tasks:
                task.add_done_callback(self._task_ended)

    async def propose(self, command: metadata_pb2.Command) -> metadata_pb2.Result:
        """Apply ``command`` through the leader of the metadata, and return its result. Raises
        NotLeader, Unavailable or OutcomeUnknown if there is no result."""
        self._host.wake()
        return await self._proposer.propose(command)

    async def open_partitions(self, groups: Sequence[RaftGroupId]) -> None:
        """For a node without other nodes: open ``groups``, also if they are :attr:`deferred`, and
        wait a moment until they serve. Those that cannot be opened do not delay the call."""
        replicas = self._host.replicas
        self.deferred.difference_update(groups)
        if any(group not in replicas for group in groups):
            await self._replica_loop.call()
            await self._index_loop.call()
        for _ in range(_SERVING_POLLS):
            opened = (replicas[group] for group in groups if group in replicas)
            if all(replica.serving or not replica.takes_part for replica in opened):
                return
            await asyncio.sleep(_SERVING_POLL_S)

    def waits_for_space(self, group: RaftGroupId) -> bool:
        """Whether a full disk keeps this node from opening ``group`` or its key index, or from
        beginning to lead it."""
        replica = self._host.replicas.get(group)
        if replica is None:
            return self._local_replicas.lacks_space(group)
        if not replica.takes_part:  # it has given up unwritten batches, and is being opened again
            return replica.persister.full_in_a_row > 0
        if not replica.serving:
            return lacks_space(replica.persister.full)
        return self._key_indexes.lacks_space(group)

    async def do_due_work(self) -> bool:
        """Make one turn of everything that deletes, compacts or uploads, without waiting for its
        interval. Return whether another turn has work.

        The node behind ``file:`` calls this (``local/node/due_work.py``), because its process may
        end before an interval has passed.
        """
        if self.metadata.deleted_topics():
            await self._purge.reconcile()
        await self._trimming.take_turn()
        if self.has_bucket:
            await self._upload_loop.call()
        for loop in (self.retention_loop, self._compaction_loop, self._local_compaction_loop):
            await loop.call()
        if self.cleaned.compacted_records or self.cleaned.expired_records:
            await self._quarantine_loop.call()
        if self._local_replicas.has_removals:
            await self._replica_loop.call()
        if self.has_bucket and self._uploads.is_busy:
            return True
        cleaners = self._retention, self._compaction, self._local_compaction
        return any(cleaner.is_busy for cleaner in cleaners)

    def _task_ended(self, task: "asyncio.Task[None]") -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None and self._on_failure is not None:
            self._on_failure(error)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._reassignment.close()
        await self._closing.aclose()
        await self._key_indexes.close()
        await self.bucket_reader.close()

    @property
    def has_bucket(self) -> bool:
        return self.bucket_reader.storage.config.bucket is not None

    def erasure_status(self, group: RaftGroupId) -> "ErasureStatus | None":
        return self._uploads.erasure_status(group)

    def hurry_erasure(self, group: RaftGroupId, offset: int) -> bool:
        return self._uploads.hurry_erasure(group, offset)

    def cluster_time_ms(self) -> int:
        """The time in ms since 1970 by the clocks of all nodes, or by this node's while the others
        are not known."""
        agreed = self._host.cluster_time
        return self._host.clock.wall_ms() if agreed is None else agreed.wall_ms

    def unreachable_nodes(self) -> dict[NodeId, Unreachable]:
        """The running nodes that cannot be reached at the address that they advertise: by most of
        the other nodes, or by this one. With that address and the reason."""
        if self._host.is_alone:
            return {}
        return self.reachability.found_here() | self.reachability.unreachable()

    def _running_peers(self) -> "dict[NodeId, Peer]":
        """The other nodes of this cluster that run according to gossip, with their addresses."""
        from quorumlog.server.control.members.reachability import Peer

        known = {NodeId(node.id) for node in self.metadata.nodes()}
        replica = self._host.replicas.get(METADATA_GROUP)
        if replica is not None:
            known.update(replica.core.members.all_nodes)
        peers: dict[NodeId, Peer] = {}
        for node, members in sorted(self.gossip.claims().items()):
            address = members[0].tags.get("rpc", "")
            is_one = len(members) == 1 and members[0].state is MemberState.ALIVE
            if is_one and node in known and node != self.node_id and is_address(address):
                name, release = members[0].name, members[0].tags.get("ver", "")
                refusal = older_peer_text(name, release) if is_older_peer(release) else ""
                peers[node] = Peer(name, address, refusal)
        return peers

    def _failure_detector(self) -> "FailureDetector":
        from quorumlog.server.control.liveness import FailureDetector

        return FailureDetector(
            node_id=self.node_id,
            metadata=self.metadata,
            replica=lambda: self.replica,
            has_contact=self._host.has_contact,
            clock=self.clock,
        )

    def check_is_member(self) -> None:
        """Raises Unavailable: this node has not joined a cluster, or has just started."""
        _ = self.replica

    @property
    def replica(self) -> Replica:
        """The replica of group 0 on this node: another object after the group was reopened.

        Raises:
            Unavailable: the group is not open yet.
        """
        replica = self._host.replicas.get(METADATA_GROUP)
        if replica is None:
            raise Unavailable(
                "this node has not joined a cluster yet: try again in a moment; if the error "
                "persists, see the node's log for the nodes that it is waiting for"
            )
        return replica

    @property
    def caught_up(self) -> bool:
        """Whether this node has applied the metadata that was committed before its start.

        Until then, it must not report a topic as unknown: the topic may be in the rest of the log.
        """
        if self._caught_up:
            return True
        replica = self._host.replicas.get(METADATA_GROUP)
        if replica is not None:
            core, log = replica.core, replica.log
            self._caught_up = (
                core.leader_id is not None
                and replica.pending_state is None
                # A replica that lost its log does not know how much it lacks.
                and not core.recovering
                and replica.applied_index >= min(self.first_last_index, log.last_index)
                and replica.applied_index >= core.commit_index > 0
                # The rest of the log may say that a partition has continued without this node.
                and replica.applied_index >= core.leader_commit_index
            )
        return self._caught_up

    @property
    def is_migrating(self) -> bool:
        """Whether this node leads an old cluster, and is about to raise its feature level."""
        is_leader = self.replica.core.leader_id == self.node_id
        return is_leader and self.metadata.level < OLDEST and not self._host.is_read_only

    async def wait_applied(
        self, condition: Callable[[], bool], timeout_s: float | None = None
    ) -> bool:
        """Wait until ``condition`` holds; return whether it does.

        The condition is checked after each applied batch of the metadata, and when this node hears
        of a new leader.
        """
        try:
            async with asyncio.timeout(timeout_s):
                while not condition():
                    changed = asyncio.get_running_loop().create_future()
                    self._waiting.append(changed)
                    await changed
        except TimeoutError:
            return condition()
        return True

    @property
    def has_opened_partitions(self) -> bool:
        """Whether this node has tried to open all partitions that it had at its start. It needs no
        other node for that."""
        is_open = METADATA_GROUP in self._host.replicas
        return is_open and (self._local_replicas.has_tried_all or not self.metadata.topics())

    async def accept_loss_on(self, node: NodeId, request: "AcceptLossRequest") -> None:
        """Let ``node``, which may be this one, give up lost batches of its replica."""
        from quorumlog.server.control.accepted_loss import CALL_S, accept_loss_here

        if node == self._host.node_id:
            await accept_loss_here(self._host, request)
        else:
            await self._calls.ask_node("AcceptLoss", request, node, CALL_S)

    def closed_partitions(self) -> Mapping[RaftGroupId, str]:
        """The partitions that this node could not open, with the reasons."""
        return self._local_replicas.closed

    @property
    def partition_bugs(self) -> Sequence[Exception]:
        """The unexpected errors that have prevented the opening of partitions."""
        return self._local_replicas.bugs

    def successor_of(self, replica: Replica) -> NodeId | None:
        """The node that should lead the group of ``replica`` when this node stops; None: no other
        node can lead it. This node must be the leader."""
        return self._drain.successor_of(replica, must_lead=True)

    def awaits_successors(self) -> bool:
        """Whether this node serves a group that only loading replicas could take over."""
        replicas = self._host.replicas.values()
        return not self._host.is_alone and any(map(self._drain.awaits_successor, replicas))

    @property
    def replacements_here(self) -> Sequence["Replacement"]:
        """The failed nodes and the state of their replacement. Empty unless this node is the
        metadata's leader."""
        return () if self._host.is_alone else self._replacement.found

    async def replacements(self) -> Sequence["Replacement"]:
        """The failed nodes and the state of their replacement, from the metadata's leader.

        Empty if the cluster does not replace failed nodes, or the leader does not answer."""
        leader = self.replica.core.leader_id
        if leader is None or not self.metadata.settings.replace_failed_after_s:
            return ()
        if leader == self.node_id:
            return self.replacements_here
        from quorumlog.server.status.reports.replacements import replacements_of

        try:
            request = peer_pb2.ReplacementsRequest()
            reply = await self._calls.ask_node("Replacements", request, leader, QUICK_TIMEOUT_S)
            return replacements_of(reply)
        except QuorumlogError as error:
            _log.debug("replacements_not_known", leader=leader, error=str(error))
            return ()

    # -- triggers ------------------------------------------------------------------------------

    def _metadata_changed(self, change: Change) -> None:
        # `Applied` follows every command. The other changes concern topics, replicas or nodes.
        if not isinstance(change, Applied):
            self._local_replicas.record(change)
            self._replica_loop.trigger()
            self._index_loop.trigger()
            self._reassignment_loop.trigger()
            self._drain_loop.trigger()
            topic = getattr(change, "topic", None)
            if topic and topic.config._is_tiered:
                self._upload_loop.trigger()
                if not self.has_bucket:
                    self.bucket.hurry()

    def _metadata_confirmed(self) -> None:
        self._replica_loop.trigger()
        self._reassignment_loop.trigger()

    def _batch_applied(self) -> None:
        # The replica counts the batch as applied, and may serve, only after this call.
        asyncio.get_running_loop().call_soon(self._metadata_advanced)

    def replica_event(self, replica: Replica, event: Event | None = None) -> None:
        """Must be called for each event of the Raft core of any group on this node.

        A node that was stopped cleanly may have applied everything before it hears of a leader. So
        this event, too, wakes the callers of :meth:`wait_applied`.
        """
        if not isinstance(event, Unquiesced):
            # `Unquiesced` only says that a group has its timers again. A group with one member may
            # do that for every record, which is too often: these loops check all groups.
            self._reassignment_loop.trigger()
            self._drain_loop.trigger()
            if self._config_of(replica.group)._is_tiered:
                self._upload_loop.trigger()
        if isinstance(event, LeaderChanged) and replica.core.recovering:
            self._quarantine_loop.trigger()
        index = self.key_indexes.get(replica.group)
        if index is not None and index.replica is not replica:
            # The replica was opened again.
            self._index_loop.trigger()
        elif index is None and self._config_of(replica.group).key_index:
            self._index_loop.trigger()
        if replica.group == METADATA_GROUP:
            asyncio.get_running_loop().call_soon(self._metadata_advanced)

    def _config_of(self, group: RaftGroupId) -> TopicConfig:
        metadata = self.metadata
        return _DEFAULTS if metadata.group(group) is None else metadata.topic_of(group).config

    def _metadata_advanced(self) -> None:
        self._registration_loop.trigger()
        waiting, self._waiting = self._waiting, []
        for changed in waiting:
            if not changed.done():
                changed.set_result(None)


class _FirstLevel:
    """A reconciler that gives a new cluster its feature level and its settings before ``then``
    registers the first node. So no node is ready without them.

    The same holds for a directory of ``file:`` that becomes a cluster, and for its backup.

    It also *migrates* an old cluster, by raising it to the oldest level at which this release runs
    (docs/design/compatibility.md)."""

    def __init__(
        self,
        controller: Controller,
        proposer: MetadataProposer,
        level: Level,
        settings: metadata_pb2.SetCluster | None,
        then: Reconciler,
    ) -> None:
        self._controller = controller
        self._proposer = proposer
        self._level = max(level, OLDEST)
        self._last_refusal = ""
        self._settings = settings
        self._then = then

    async def reconcile(self) -> None:
        metadata = self._controller.metadata
        if metadata.level < self._level and self._controller.replica.serving:
            await self._proposer.set_first_level(self._level)
        elif metadata.level < OLDEST and metadata.nodes() and self._follows_leader():
            await self._request_migration()
        is_new = not (metadata.nodes() or metadata.restored) and metadata.level >= OLDEST
        lacks_settings = self._settings is not None and metadata.settings == ClusterSettings()
        if is_new and lacks_settings and self._controller.replica.serving:
            await self._proposer.propose_as_leader(metadata_pb2.Command(set_cluster=self._settings))
        if self._has_left_directory() and self._controller.replica.serving:
            await self._keep_deleted_topics()
        await self._then.reconcile()

    def _follows_leader(self) -> bool:
        controller = self._controller
        leader = controller.replica.core.leader_id
        return leader not in (None, controller.node_id) and controller.caught_up

    async def _request_migration(self) -> None:
        """A leader of release 0.8 raises no level by itself."""
        try:
            await self._proposer.request_migration()
        except UnsafeChange as error:
            if str(error) != self._last_refusal:
                _log.warning("migration_postponed", error=str(error))
            self._last_refusal = str(error)

    def _has_left_directory(self) -> bool:
        """Whether the last node with this id had no network, and this one has."""
        controller = self._controller
        registered = controller.metadata.node(controller.node_id)
        if registered is None or registered.address != LOCAL_ADDRESS:
            return False
        return controller.gossip.address_of(controller.node_id) != LOCAL_ADDRESS

    async def _keep_deleted_topics(self) -> None:
        """This is the only setting in which a new directory differs from a new cluster."""
        metadata = self._controller.metadata
        if self._settings is None:
            return
        if self._settings.keep_deleted_s and not metadata.settings.keep_deleted_s:
            change = metadata_pb2.SetCluster(keep_deleted_s=self._settings.keep_deleted_s)
            await self._proposer.propose_as_leader(metadata_pb2.Command(set_cluster=change))


class _UnknownMetadata:
    """A reconciler that stops the node if it cannot apply a command or a snapshot of the metadata.
    The node would otherwise serve its partitions with settings that are out of date."""

    def __init__(self, host: GroupHost, on_failure: Callable[[BaseException], None] | None) -> None:
        self._host = host
        self._on_failure = on_failure

    async def reconcile(self) -> None:
        replica = self._host.replicas.get(METADATA_GROUP)
        if replica is not None and isinstance(replica.failure, InvariantViolation | ProtocolError):
            raise InvariantViolation(str(replica.failure)) from replica.failure
        # Not after the loss of its directory: a restart would form a new cluster without an error.
        if replica is not None and replica.log.loss is None:
            damage: QuorumlogError | None = self._host.damage_of_only_copy(replica)
            if isinstance(replica.failure, OutdatedReplica):
                damage = LogFenced(f"the metadata of this node is fenced: {replica.failure}")
            if damage is not None and self._on_failure is not None:
                on_failure, self._on_failure = self._on_failure, None
                on_failure(damage)
