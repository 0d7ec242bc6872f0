"""The parts of a node that need no network: its replicas, its controller and its broker."""

import gc
import os
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final, NamedTuple

from quorumlog._dataclasses import dataclass
from quorumlog.broker.broker import Broker
from quorumlog.broker.controller import Controller
from quorumlog.broker.metadata.capacity import PartitionCapacity
from quorumlog.broker.peer_calls import PeerCalls
from quorumlog.broker.reconcilers.cleaning.retention import RetentionConfig
from quorumlog.broker.reconcilers.key_indexes import KeyStores
from quorumlog.broker.reconcilers.leaders.leader_balance import BalanceConfig
from quorumlog.broker.tiering.storage import TieringConfig
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.log.config import LogConfig
from quorumlog.node.config import NodeConfig
from quorumlog.node.storage import DataDirectory, mark_bucket_used
from quorumlog.ports import Bucket, Clock, Disk, Executor, Membership, PeerTransport
from quorumlog.protocol.releases import Level
from quorumlog.protocol.topic_config import UNSET, TopicConfig
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.config import RaftConfig
from quorumlog.replication.core.ready import Event
from quorumlog.replication.host import HARD_STATE_THREADS, GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.runtime.logger import error_text, get_logger
from quorumlog.runtime.system import SystemDisk, ThreadExecutor, has_free_descriptor

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_log = get_logger(__name__)

_DISK_THREADS: Final = 16
"""Maximum number of partitions that flush at the same time. With a fast disk, few threads are
busy."""
_FOLDER_THREADS: Final = 8
_IDLE_AFTER_S: Final = 5.0
_ALLOCATIONS_PER_COLLECTION: Final = 10_000


class Executors(NamedTuple):
    disk: Executor
    hard_state: Executor
    key_index: Executor
    compaction: Executor


def new_threads(*, nodes: int = 1, closes_at_exit: bool = True) -> list[ThreadExecutor]:
    """One for each of :class:`Executors`. Key indexes and compaction get a thread for each of the
    ``nodes`` that may use them at once."""
    counts = (_DISK_THREADS, HARD_STATE_THREADS, nodes, nodes)
    return [ThreadExecutor(threads, closes_at_exit=closes_at_exit) for threads in counts]


@dataclass(frozen=True, slots=True)
class Resources:
    """What a node runs on."""

    disk: Disk
    clock: Clock
    executors: Executors
    key_stores: KeyStores
    rng: random.Random
    capacity: PartitionCapacity | None = None


class NodeCore:
    """Creates the parts, which ``stack`` closes. ``controller.start`` opens the logs."""

    def __init__(
        self,
        stack: AsyncExitStack,
        config: NodeConfig,
        resources: Resources,
        data: DataDirectory,
        *,
        keys: "KeyRing | None",
        replication: ReplicationConfig,
        transport: PeerTransport,
        membership: Membership,
        calls: PeerCalls,
        on_event: Callable[[Replica, Event], None],
        on_failure: Callable[[BaseException], None],
        require_level: Callable[[Level], Awaitable[None]],
        bucket_token: str = "",
    ) -> None:
        self._config, self._resources, self._keys = config, resources, keys
        node_id, executors = data.identity.node_id, resources.executors
        bucket = _open_bucket(stack, config, resources.disk, is_read_only=replication.is_read_only)
        self.host = GroupHost(
            node_id=node_id,
            directory=data.groups,
            disk=resources.disk,
            clock=resources.clock,
            executor=executors.disk,
            transport=transport,
            rng=resources.rng,
            config=replication,
            events=on_event,
            hard_state_executor=executors.hard_state,
        )
        stack.push_async_callback(self.host.close)
        self.controller = Controller(
            node_id=node_id,
            host=self.host,
            membership=membership,
            calls=calls,
            log_config=self._log_config,
            clock=resources.clock,
            retention=RetentionConfig(
                interval_s=config.retention_interval_ms / 1000,
                max_lag_s=config.retention_max_lag_ms / 1000,
                compaction_bytes_s=config.compaction_bytes_s,
            ),
            balance=BalanceConfig(settle_s=config.leader_return_ms / 1000),
            on_failure=on_failure,
            capacity=resources.capacity,
            can_accept=has_free_descriptor,
            require_level=require_level,
            key_stores=resources.key_stores,
            index_executor=executors.key_index,
            compaction_executor=executors.compaction,
            tiering=TieringConfig(
                bucket,
                keys,
                config.object_cache_bytes,
                bucket_token,
                location=config.object_storage,
            ),
        )
        stack.push_async_callback(self.controller.close)
        self.broker = Broker(
            node_id=node_id, host=self.host, controller=self.controller, membership=membership
        )

    def scrub(self, stack: AsyncExitStack) -> None:
        """Check the logs for corruption until ``stack`` is closed."""
        # Here, because a node that serves one command never gets this far.
        from quorumlog.node.scrubbing import Scrubbing

        scrubbing = Scrubbing(
            lambda: {group: replica.log for group, replica in self.host.replicas.items()},
            self._resources.disk,
            self._resources.clock,
            self._config.scrub_bytes_s,
            on_damage=self.host.report_damage,
            idleness=self.host.idleness,
        )
        stack.push_async_callback(scrubbing.close)

    def _log_config(self, topic: TopicConfig) -> LogConfig:
        has_own_size = topic.segment_bytes != UNSET
        return LogConfig(
            segment_bytes=topic.segment_bytes if has_own_size else self._config.segment_bytes,
            fsync=topic.fsync,
            fsync_interval_s=self._config.fsync_interval_ms / 1000,
            keys=self._keys,
        )


def _open_bucket(
    stack: AsyncExitStack, config: NodeConfig, disk: Disk, *, is_read_only: bool
) -> Bucket | None:
    if not config.object_storage:
        return None
    from quorumlog.net.buckets.locations import open_bucket
    from quorumlog.net.buckets.read_only import ReadOnlyBucket

    # A network mount that hangs must neither take the threads that flush, nor prevent a stop.
    executor = ThreadExecutor(_FOLDER_THREADS)
    stack.callback(executor.abandon)
    if is_read_only:
        # The disk of such a node is a copy of its directory in memory, and has no other folder.
        bucket = open_bucket("object_storage", config.object_storage, SystemDisk(), executor)
        return ReadOnlyBucket(bucket)
    mark_bucket_used(disk, os.fspath(config.data_dir))
    return open_bucket("object_storage", config.object_storage, disk, executor)


def replication_config(config: NodeConfig) -> ReplicationConfig:
    return ReplicationConfig(
        raft=RaftConfig(
            election_timeout_s=config.election_timeout_ms / 1000,
            heartbeat_s=config.heartbeat_ms / 1000,
        ),
        reserve_bytes=config.disk_reserve_bytes,
        idle_after_s=_IDLE_AFTER_S,
    )


def load_keys(config: NodeConfig) -> "KeyRing | None":
    """This blocks. Raises ConfigError."""
    if not config.keys:
        return None
    from quorumlog.log.segments.cipher import check_library
    from quorumlog.log.segments.key_ring import KeyRing

    keys = KeyRing.load(config.keys)
    check_library()
    return keys


def failure_of(error: BaseException) -> QuorumlogError:
    """Log that the node cannot continue after ``error``, and return the error for its user."""
    is_bug = isinstance(error, InvariantViolation) or not isinstance(error, QuorumlogError)
    _log.error("node_failed", error=str(error), exc_info=error if is_bug else None)
    if isinstance(error, QuorumlogError):
        return error
    failure = InvariantViolation(f"this node cannot continue after {error_text(error)}: restart it")
    failure.__cause__ = error
    return failure


def tune_garbage_collector() -> None:
    """Keep the pauses of the collector short and rare. Only a node that owns its process does this.

    Modules and the parts of the node live as long as the process, and requests leave few cycles.
    """
    gc.freeze()
    gc.set_threshold(_ALLOCATIONS_PER_COLLECTION)
