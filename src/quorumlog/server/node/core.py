"""The parts of a node that need no network: its replicas, its controller and its broker.

Every kind of node connects these three in the same way, so :class:`NodeCore` does it for all: for
``Node``, which has a network, for ``LocalNode``, which serves a directory or memory, and for the
nodes of the simulator. They differ in the three things that they pass in::

    CoreConfig    the settings              core_config() derives them from a NodeConfig
    Resources     disk, clock, executors    real, in memory, or simulated
    the peers     transport, membership, calls

The functions at the end are steps that ``Node`` and ``LocalNode`` both take around their core.
"""

import os
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._base.ports import Bucket, Clock, Disk, Executor, Membership, PeerTransport
from quorumlog._base.runtime.budgets import DEFAULT_BUDGETS, Budgets
from quorumlog._base.runtime.disk_reads import READ_THREADS
from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.system import SystemDisk, ThreadExecutor, has_free_descriptor
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.log.config import LogConfig
from quorumlog.protocol.releases import Level
from quorumlog.protocol.topic_config import UNSET, TopicConfig
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.ready import Event
from quorumlog.replication.host import HARD_STATE_THREADS, GroupHost
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.replication.replica import Replica
from quorumlog.server.broker.broker import Broker
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.control.controller import Controller
from quorumlog.server.control.key_indexes import KeyStores
from quorumlog.server.control.leaders.leader_balance import BalanceConfig
from quorumlog.server.metadata.capacity import PartitionCapacity
from quorumlog.server.node.config import DEFAULT_OBJECT_CACHE_BYTES, NodeConfig
from quorumlog.server.node.storage import mark_bucket_used
from quorumlog.server.partition.bucket.storage import TieringConfig
from quorumlog.types import NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing
    from quorumlog.protocol._pb.quorumlog_pb2 import ScrubRequest, ScrubResponse
    from quorumlog.replication.repair.surroundings import Contents
    from quorumlog.server.node.scrub_calls import ScrubCalls

_log = get_logger(__name__)

_DISK_THREADS: Final = 16
"""Maximum number of partitions that flush at the same time. With a fast disk, few threads are
busy."""
_FOLDER_THREADS: Final = 8
"""The threads of a bucket that is a folder of this machine."""
_IDLE_AFTER_S: Final = 5.0
"""If the metadata is the only Raft group of every node, and has had no work for this time, the
nodes send fewer heartbeats (``ReplicationConfig.idle_after_s``)."""


class Executors(NamedTuple):
    """The executors of a node, one for each kind of blocking work, so that no kind waits behind
    another.

    Attributes:
        disk: writes and flushes the logs, and does all work that has no other executor.
        hard_state: saves terms and votes. An election must not wait for the flushes of all logs.
        key_index: builds the key indexes.
        compaction: rewrites the segments of compacted topics.
        reads: reads what is not in the page cache (``runtime/disk_reads.py``).
    """

    disk: Executor
    hard_state: Executor
    key_index: Executor
    compaction: Executor
    reads: Executor


def new_threads(*, nodes: int = 1, closes_at_exit: bool = True) -> list[ThreadExecutor]:
    """Return a pool of threads for each field of :class:`Executors`, in the order of the fields.

    Key indexes and compaction get a thread for each of the ``nodes`` that may use them at once.
    """
    counts = (_DISK_THREADS, HARD_STATE_THREADS, nodes, nodes, READ_THREADS)
    return [ThreadExecutor(threads, closes_at_exit=closes_at_exit) for threads in counts]


class Resources(NamedTuple):
    """Everything that the core of a node uses of its computer.

    Attributes:
        key_stores: the stores in which the key indexes of partitions are kept.
        rng: the source of random choices, such as election timeouts.
        capacity: how many partitions the limit of file descriptors allows. None: no limit.
        can_accept: returns whether the process has a file descriptor for another connection.
    """

    disk: Disk
    clock: Clock
    executors: Executors
    key_stores: KeyStores
    rng: random.Random
    capacity: PartitionCapacity | None = None
    can_accept: Callable[[], bool] = has_free_descriptor


@dataclass(frozen=True, slots=True)
class CoreConfig:
    """The settings of the parts of a :class:`NodeCore`."""

    replication: ReplicationConfig
    log: LogConfig
    """Applies to all logs, except for the settings that a topic has itself."""
    retention: RetentionConfig
    balance: BalanceConfig
    tiering: TieringConfig
    budgets: Budgets = DEFAULT_BUDGETS

    def log_of(self, topic: TopicConfig) -> LogConfig:
        """Return the settings for the logs of a topic's partitions."""
        has_own_size = topic.segment_bytes != UNSET
        segment_bytes = topic.segment_bytes if has_own_size else self.log.segment_bytes
        return replace(self.log, segment_bytes=segment_bytes, fsync=topic.fsync)


class NodeCore:
    """The host, the controller and the broker of one node, connected with each other.

    No log is open until the owner calls ``controller.start``, which needs the id of the cluster.

    Attributes:
        host: has the node's replicas of all Raft groups.
        controller: follows the cluster's metadata, and opens, moves and cleans replicas by it.
        broker: serves the requests of clients from the replicas.
    """

    def __init__(
        self,
        stack: AsyncExitStack,
        config: CoreConfig,
        resources: Resources,
        *,
        node_id: NodeId,
        directory: str,
        transport: PeerTransport,
        membership: Membership,
        calls: PeerCalls,
        on_failure: Callable[[BaseException], None],
        require_level: Callable[[Level], Awaitable[None]],
        on_event: Callable[[Replica, Event], None] = lambda replica, event: None,
    ) -> None:
        """
        Args:
            stack: closes the controller, and then the host whose replicas the controller uses.
            directory: has a folder for each Raft group.
            transport: carries the messages of Raft groups to other nodes.
            membership: tells which nodes are running.
            calls: makes the requests to other nodes that have a response.
            on_failure: called with an error after which the node cannot continue.
            require_level: marks the data directory, so that releases before a feature level refuse
                to open it.
            on_event: called for each event of a replica, such as an election, after the controller
                has seen the event.
        """
        self._resources = resources
        self._on_event = on_event
        self._scrub_calls: ScrubCalls | None = None
        self.host = GroupHost(
            node_id=node_id,
            directory=directory,
            disk=resources.disk,
            clock=resources.clock,
            executor=resources.executors.disk,
            transport=transport,
            rng=resources.rng,
            config=config.replication,
            events=self._replica_event,
            hard_state_executor=resources.executors.hard_state,
            read_executor=resources.executors.reads,
            keys=config.log.keys,
            budgets=config.budgets,
            contents=self._log_contents,
            metadata_has_grown=partial(
                _has_grown, resources.disk, directory, config.log.keys, node_id
            ),
        )
        stack.push_async_callback(self.host.close)
        self.controller = Controller(
            node_id=node_id,
            host=self.host,
            membership=membership,
            calls=calls,
            log_config=config.log_of,
            clock=resources.clock,
            retention=config.retention,
            balance=config.balance,
            on_failure=on_failure,
            capacity=resources.capacity,
            can_accept=resources.can_accept,
            require_level=require_level,
            key_stores=resources.key_stores,
            index_executor=resources.executors.key_index,
            compaction_executor=resources.executors.compaction,
            groups_behind=self._groups_behind,
            tiering=config.tiering,
        )
        stack.push_async_callback(self.controller.close)
        self.broker = Broker(self.host, self.controller)
        self._relay = LeaderRelay(self.broker, calls)

    def _log_contents(self) -> "Contents":
        """The host asks this, and is made before the controller that knows the partitions."""
        return self.controller.log_contents()

    async def _groups_behind(
        self, offsets: Mapping[RaftGroupId, int]
    ) -> dict[RaftGroupId, list[str]]:
        """The controller asks this, and is made before the broker that serves the groups."""
        return await self._relay.group_readers(self.broker.tables).behind(offsets)

    def scrub(self, stack: AsyncExitStack, bytes_s: int) -> None:
        """Check the logs for corruption at ``bytes_s`` bytes per second, until ``stack`` closes."""
        # Imported here, because a node that serves one command never gets this far.
        from quorumlog.server.node.scrubbing import Scrubbing

        scrubbing = Scrubbing(
            lambda: {group: replica.log for group, replica in self.host.replicas.items()},
            self._resources.disk,
            self._resources.clock,
            bytes_s,
            on_damage=self.host.report_damage,
            idleness=self.host.idleness,
            on_verified=self.controller.survey.note_verified,
            check_state=self.host.replace_damaged_state,
        )
        stack.push_async_callback(scrubbing.close)

    def scrub_now(
        self, bytes_s: int, request: "ScrubRequest"
    ) -> "AsyncGenerator[ScrubResponse, None]":
        """Serve ``Admin.Scrub``. ``bytes_s`` is the rate of the background, which may be 0."""
        if self._scrub_calls is None:
            from quorumlog.server.node.scrub_calls import ScrubCalls

            self._scrub_calls = ScrubCalls(self.host, self.controller, self._resources.clock)
        return self._scrub_calls.serve(request, bytes_s)

    def _replica_event(self, replica: Replica, event: Event) -> None:
        self.controller.replica_event(replica, event)
        self._on_event(replica, event)


def core_config(
    config: NodeConfig,
    keys: "KeyRing | None",
    bucket: Bucket | None,
    bucket_token: str = "",
    budgets: Budgets = DEFAULT_BUDGETS,
) -> CoreConfig:
    """Translate an operator's settings into those of the parts.

    Args:
        keys, bucket: the results of :func:`load_keys` and :func:`open_node_bucket`.
        bucket_token: tells what this process writes to the bucket from what earlier ones wrote.
    """
    is_default = config.object_cache_bytes == DEFAULT_OBJECT_CACHE_BYTES
    cache_bytes = budgets.object_cache_bytes if is_default else config.object_cache_bytes
    return CoreConfig(
        replication=ReplicationConfig(
            raft=RaftConfig(
                election_timeout_s=config.election_timeout_ms / 1000,
                heartbeat_s=config.heartbeat_ms / 1000,
            ),
            reserve_bytes=config.disk_reserve_bytes,
            idle_after_s=_IDLE_AFTER_S,
            journal=JournalConfig(max_bytes=budgets.journal_bytes),
        ),
        log=LogConfig(
            segment_bytes=config.segment_bytes,
            fsync_interval_s=config.fsync_interval_ms / 1000,
            keys=keys,
        ),
        retention=RetentionConfig(
            interval_s=config.retention_interval_ms / 1000,
            max_lag_s=config.retention_max_lag_ms / 1000,
            compaction_bytes_s=config.compaction_bytes_s,
        ),
        balance=BalanceConfig(settle_s=config.leader_return_ms / 1000),
        tiering=TieringConfig(
            bucket, keys, cache_bytes, bucket_token, location=config.object_storage
        ),
        budgets=budgets,
    )


def open_node_bucket(
    stack: AsyncExitStack, config: NodeConfig, disk: Disk, *, is_read_only: bool = False
) -> Bucket | None:
    """Return the bucket to which the node moves old records, or None without object storage."""
    if not config.object_storage:
        return None
    from quorumlog._shared.net.buckets.locations import open_bucket
    from quorumlog._shared.net.buckets.read_only import ReadOnlyBucket

    # A network mount that hangs must neither take the threads that flush, nor prevent a stop.
    executor = ThreadExecutor(_FOLDER_THREADS)
    stack.callback(executor.abandon)
    if is_read_only:
        # The disk of such a node is a copy of its directory in memory, and has no other folder.
        bucket = open_bucket("object_storage", config.object_storage, SystemDisk(), executor)
        return ReadOnlyBucket(bucket)
    mark_bucket_used(disk, os.fspath(config.data_dir))
    return open_bucket("object_storage", config.object_storage, disk, executor)


def load_keys(config: NodeConfig) -> "KeyRing | None":
    """Return the keys that encrypt the logs, or None without encryption. This blocks.

    Raises:
        ConfigError: the key file is invalid.
    """
    if not config.keys:
        return None
    from quorumlog.log.segments.key_ring import KeyRing

    return KeyRing.load(config.keys)


def failure_of(error: BaseException) -> QuorumlogError:
    """Log that the node cannot continue after ``error``, and return the error for its user."""
    is_bug = isinstance(error, InvariantViolation) or not isinstance(error, QuorumlogError)
    _log.error("node_failed", error=str(error), exc_info=error if is_bug else None)
    if isinstance(error, QuorumlogError):
        return error
    failure = InvariantViolation(f"quorumlog cannot continue after {error_text(error)}: restart it")
    failure.__cause__ = error
    return failure


def _has_grown(disk: Disk, directory: str, keys: "KeyRing | None", node_id: NodeId) -> bool:
    from quorumlog.server.node.repair.stored_members import has_other_voters  # only after damage

    return has_other_voters(disk, directory, keys, node_id)
