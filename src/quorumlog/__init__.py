"""quorumlog: a replicated, append-only commit log.

- ``connect`` returns a client of data in memory, in a directory or in a cluster, and
  ``connect_async`` does so for asyncio.
- ``open`` opens a log in this process, and ``open_async`` does so for asyncio. ``follow`` reads a
  log that another process has open.
- ``open_event_store`` opens an event store in this process, and ``open_event_store_async`` does so
  for asyncio.
- ``open_tables`` opens tables and locks in this process, and ``open_tables_async`` does so for
  asyncio.
- ``Client`` and ``AsyncClient`` connect to a cluster.
- ``Node`` runs a node of a cluster in this process.
- ``Replicated`` replicates a state machine of the program.

Modules are imported when they are first used, so an embedded log does not need gRPC.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from quorumlog._moved import MovedModules
from quorumlog.errors import (
    AddressInUse,
    AssignmentLost,
    Closed,
    ClusterRestored,
    CodecUnavailable,
    ComparisonFailed,
    ConditionFailed,
    ConfigError,
    Conflict,
    Corrupt,
    DiskFull,
    DuplicateNode,
    DuplicateSequence,
    ForeignLog,
    ForeignPeer,
    ForeignReadModel,
    IdentityError,
    IncompatibleMember,
    IncompleteLog,
    IndexOutOfRange,
    InvalidArgument,
    InvalidBatch,
    InvariantViolation,
    KeyMissing,
    LeaseEnded,
    LockBusy,
    LockLost,
    LogFenced,
    LogLocked,
    NodeRemoved,
    NodeTooOld,
    NotFound,
    NotLeader,
    OffsetOutOfRange,
    OutcomeUnknown,
    OutOfOrderSequence,
    Overloaded,
    OversizedMessage,
    OwnedByNode,
    PartitionOutOfRange,
    PermissionDenied,
    ProducerFenced,
    ProducerForgotten,
    ProjectionError,
    ProjectionFailed,
    ProjectionLocked,
    ProjectionReplaced,
    ProtocolError,
    QuorumlogError,
    RecordIdReused,
    RecordTooLarge,
    Refused,
    ReplayedPacket,
    RevisionCompacted,
    SequenceError,
    StaleFencingToken,
    StorageError,
    TableFull,
    TimedOut,
    TopicExists,
    TopicRecreated,
    Unauthenticated,
    Unavailable,
    UndecodableEvent,
    UndecodableValue,
    UnknownEventType,
    UnknownGroup,
    UnknownTopic,
    UnsafeChange,
    UnusableDirectory,
    WrongCluster,
    WrongContext,
    WrongExpectedOffset,
    WrongExpectedVersion,
    WrongKey,
)
from quorumlog.protocol.partitioning import partition_of_key
from quorumlog.types import (
    ABSENT,
    PRESENT,
    Appended,
    CheckpointMove,
    Record,
    RecordData,
    RecordLike,
    VersionedRecord,
)

if TYPE_CHECKING:
    from quorumlog.client.blocking.client import Client
    from quorumlog.client.blocking.queue import SyncJob
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.consuming.consumed import ConsumedBatch
    from quorumlog.client.consuming.consumer import Consumer
    from quorumlog.client.groups.consumer import GroupConsumer
    from quorumlog.client.groups.jobs import Job, Reject
    from quorumlog.client.groups.models import TopicPartition
    from quorumlog.client.groups.queue import Queue
    from quorumlog.client.metrics import ClientMetrics
    from quorumlog.client.models import ConsumedRecord
    from quorumlog.client.producing.deduplication import AppendedOnce
    from quorumlog.client.producing.producer import Producer
    from quorumlog.codec import JSON, Codec
    from quorumlog.coordination.embedded import open_tables, open_tables_async
    from quorumlog.embedded import EmbeddedLog, open
    from quorumlog.embedded.aio import AsyncLog
    from quorumlog.embedded.aio_opening import open_async
    from quorumlog.embedded.backup import backup, restore
    from quorumlog.embedded.following import LogFollower, follow
    from quorumlog.eventstore.aio import AsyncEventStore
    from quorumlog.eventstore.opening import open_event_store, open_event_store_async
    from quorumlog.eventstore.store import EventStore
    from quorumlog.local.connect import connect, connect_async
    from quorumlog.log.cleaning.compaction_plan import Compaction
    from quorumlog.log.key_ring import KeyRing
    from quorumlog.net.tls.settings import Tls
    from quorumlog.node.backup import back_up_node, restore_node
    from quorumlog.node.config import NodeConfig
    from quorumlog.node.log_import import import_logs
    from quorumlog.node.node import Node
    from quorumlog.permissions.rules import Rule
    from quorumlog.permissions.subjects import SubjectRule
    from quorumlog.protocol.job_headers import deliver_after, deliver_at
    from quorumlog.protocol.retention import Retention
    from quorumlog.protocol.topic_config import TopicConfig
    from quorumlog.replicated.config import ReplicatedConfig
    from quorumlog.replicated.in_memory import InMemoryGroup
    from quorumlog.replicated.machine import Command, Group, Machine
    from quorumlog.replicated.replicated import Replicated

__version__ = "0.3.0"

sys.meta_path.insert(0, MovedModules())

__all__ = [
    "ABSENT",
    "JSON",
    "PRESENT",
    "AddressInUse",
    "Appended",
    "AppendedOnce",
    "AssignmentLost",
    "AsyncClient",
    "AsyncEventStore",
    "AsyncLog",
    "CheckpointMove",
    "Client",
    "ClientMetrics",
    "Closed",
    "ClusterRestored",
    "Codec",
    "CodecUnavailable",
    "Command",
    "Compaction",
    "ComparisonFailed",
    "ConditionFailed",
    "ConfigError",
    "Conflict",
    "ConsumedBatch",
    "ConsumedRecord",
    "Consumer",
    "Corrupt",
    "DiskFull",
    "DuplicateNode",
    "DuplicateSequence",
    "EmbeddedLog",
    "EventStore",
    "ForeignLog",
    "ForeignPeer",
    "ForeignReadModel",
    "Group",
    "GroupConsumer",
    "IdentityError",
    "InMemoryGroup",
    "IncompatibleMember",
    "IncompleteLog",
    "IndexOutOfRange",
    "InvalidArgument",
    "InvalidBatch",
    "InvariantViolation",
    "Job",
    "KeyMissing",
    "KeyRing",
    "LeaseEnded",
    "LockBusy",
    "LockLost",
    "LogFenced",
    "LogFollower",
    "LogLocked",
    "Machine",
    "Node",
    "NodeConfig",
    "NodeRemoved",
    "NodeTooOld",
    "NotFound",
    "NotLeader",
    "OffsetOutOfRange",
    "OutOfOrderSequence",
    "OutcomeUnknown",
    "Overloaded",
    "OversizedMessage",
    "OwnedByNode",
    "PartitionOutOfRange",
    "PermissionDenied",
    "Producer",
    "ProducerFenced",
    "ProducerForgotten",
    "ProjectionError",
    "ProjectionFailed",
    "ProjectionLocked",
    "ProjectionReplaced",
    "ProtocolError",
    "Queue",
    "QuorumlogError",
    "Record",
    "RecordData",
    "RecordIdReused",
    "RecordLike",
    "RecordTooLarge",
    "Refused",
    "Reject",
    "ReplayedPacket",
    "Replicated",
    "ReplicatedConfig",
    "Retention",
    "RevisionCompacted",
    "Rule",
    "SequenceError",
    "StaleFencingToken",
    "StorageError",
    "SubjectRule",
    "SyncJob",
    "TableFull",
    "TimedOut",
    "Tls",
    "TopicConfig",
    "TopicExists",
    "TopicPartition",
    "TopicRecreated",
    "Unauthenticated",
    "Unavailable",
    "UndecodableEvent",
    "UndecodableValue",
    "UnknownEventType",
    "UnknownGroup",
    "UnknownTopic",
    "UnsafeChange",
    "UnusableDirectory",
    "VersionedRecord",
    "WrongCluster",
    "WrongContext",
    "WrongExpectedOffset",
    "WrongExpectedVersion",
    "WrongKey",
    "__version__",
    "back_up_node",
    "backup",
    "connect",
    "connect_async",
    "deliver_after",
    "deliver_at",
    "follow",
    "import_logs",
    "open",
    "open_async",
    "open_event_store",
    "open_event_store_async",
    "open_tables",
    "open_tables_async",
    "partition_of_key",
    "restore",
    "restore_node",
]

_LAZY = {
    "AppendedOnce": "quorumlog.client.producing.deduplication",
    "AsyncClient": "quorumlog.client.client",
    "AsyncEventStore": "quorumlog.eventstore.aio",
    "AsyncLog": "quorumlog.embedded.aio",
    "Client": "quorumlog.client.blocking.client",
    "ClientMetrics": "quorumlog.client.metrics",
    "Codec": "quorumlog.codec",
    "Command": "quorumlog.replicated.machine",
    "Compaction": "quorumlog.log.cleaning.compaction_plan",
    "ConsumedBatch": "quorumlog.client.consuming.consumed",
    "ConsumedRecord": "quorumlog.client.models",
    "Consumer": "quorumlog.client.consuming.consumer",
    "EmbeddedLog": "quorumlog.embedded",
    "EventStore": "quorumlog.eventstore.store",
    "Group": "quorumlog.replicated.machine",
    "GroupConsumer": "quorumlog.client.groups.consumer",
    "InMemoryGroup": "quorumlog.replicated.in_memory",
    "JSON": "quorumlog.codec",
    "Job": "quorumlog.client.groups.jobs",
    "KeyRing": "quorumlog.log.key_ring",
    "LogFollower": "quorumlog.embedded.following",
    "Machine": "quorumlog.replicated.machine",
    "Node": "quorumlog.node.node",
    "NodeConfig": "quorumlog.node.config",
    "Producer": "quorumlog.client.producing.producer",
    "Queue": "quorumlog.client.groups.queue",
    "Reject": "quorumlog.client.groups.jobs",
    "Replicated": "quorumlog.replicated.replicated",
    "ReplicatedConfig": "quorumlog.replicated.config",
    "Retention": "quorumlog.protocol.retention",
    "SyncJob": "quorumlog.client.blocking.queue",
    "Rule": "quorumlog.permissions.rules",
    "SubjectRule": "quorumlog.permissions.subjects",
    "Tls": "quorumlog.net.tls.settings",
    "TopicConfig": "quorumlog.protocol.topic_config",
    "TopicPartition": "quorumlog.client.groups.models",
    "back_up_node": "quorumlog.node.backup",
    "backup": "quorumlog.embedded.backup",
    "connect": "quorumlog.local.connect",
    "connect_async": "quorumlog.local.connect",
    "deliver_after": "quorumlog.protocol.job_headers",
    "deliver_at": "quorumlog.protocol.job_headers",
    "follow": "quorumlog.embedded.following",
    "import_logs": "quorumlog.node.log_import",
    "open": "quorumlog.embedded",
    "open_async": "quorumlog.embedded.aio_opening",
    "open_event_store": "quorumlog.eventstore.opening",
    "open_event_store_async": "quorumlog.eventstore.opening",
    "open_tables": "quorumlog.coordination.embedded",
    "open_tables_async": "quorumlog.coordination.embedded",
    "restore": "quorumlog.embedded.backup",
    "restore_node": "quorumlog.node.backup",
}


def __getattr__(name: str) -> Any:
    module = _LAZY.get(name)
    if module is None:
        raise AttributeError(f"module 'quorumlog' has no attribute {name!r}")
    value = getattr(import_module(module), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_LAZY})
