"""quorumlog: a replicated, append-only commit log.

Most programs need only these names:

- ``connect``, ``connect_async``: return a client of data in memory, in a directory or in a cluster.
- ``Client``: creates topics, and returns producers, consumers, queues, tables and event stores.
- ``TopicConfig``: the settings of a topic, such as its retention.
- ``JSON``: the codec that stores values as JSON.
- ``Producer``: what ``client.producer`` returns. Begin with its ``send``.
- ``ConsumedRecord``: what ``client.consumer(...).work(handler)`` passes to the handler.
- ``EventStore``: what ``client.event_store`` returns, for events in streams.
- ``ABSENT``: the condition that a stream or a key does not exist yet.
- ``QuorumlogError``: the base class of all errors.
- ``Conflict``: the condition of a write was not met.
- ``OutcomeUnknown``: a write may or may not have taken effect.

The classes for asyncio begin with ``Async``, such as ``AsyncClient`` and ``AsyncProducer``.

Without a client, ``open``, ``open_event_store`` and ``open_tables`` work on files that only this
process writes. ``Node`` runs a node of a cluster in this process, and ``Replicated`` replicates a
state machine of the program.

Modules are imported when they are first used, so an embedded log does not need gRPC.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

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
    DirectoryChanged,
    DiskFull,
    DuplicateNode,
    DuplicateSequence,
    ForeignLog,
    ForeignPeer,
    ForeignReadModel,
    HistoryLost,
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
    QueryConflict,
    QuorumlogError,
    QuotaExceeded,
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
    UnreviewedLoss,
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

# To make a name public, import it here, and add it to docs/reference/python-api.md.
if TYPE_CHECKING:
    from quorumlog._shared.handlers.failures import RetryLater
    from quorumlog._shared.net.tls.settings import Tls
    from quorumlog._shared.permissions.answers import Decision, Identity, PermissionsInfo
    from quorumlog._shared.permissions.rules import Rule
    from quorumlog._shared.permissions.subjects import SubjectRule
    from quorumlog._shared.permissions.tokens import Token
    from quorumlog.backups import back_up_node, restore_node
    from quorumlog.backups.copying import NodeBackup
    from quorumlog.backups.log_import import ImportedLogs, ImportedTopic, import_logs
    from quorumlog.backups.restore import RestoredNode
    from quorumlog.client.admin.models import (
        BalanceInfo,
        ClosedReplicaInfo,
        ClusterInfo,
        ClusterSettings,
        GossipMemberInfo,
        MoveInfo,
        NodeInfo,
        ProblemInfo,
        ReplacementInfo,
        StopInfo,
    )
    from quorumlog.client.admin.permissions import AsyncPermissions, Permissions
    from quorumlog.client.admin.quotas import ClientsInfo, ConnectedClient, QuotaInfo
    from quorumlog.client.blocking.client import Client
    from quorumlog.client.blocking.consumer import Consumer
    from quorumlog.client.blocking.group_consumer import GroupTransaction
    from quorumlog.client.blocking.producer import Producer, SubmittedRun
    from quorumlog.client.blocking.queue import Job, Queue
    from quorumlog.client.blocking.topic_store import TopicEventStore
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.consuming.consumed import ConsumedBatch
    from quorumlog.client.consuming.consumer import AsyncConsumer
    from quorumlog.client.events.topic_store import AsyncTopicEventStore
    from quorumlog.client.groups.admin import AsyncGroup, Group
    from quorumlog.client.groups.consumer import AsyncGroupTransaction
    from quorumlog.client.groups.jobs import AsyncJob, Reject
    from quorumlog.client.groups.models import (
        DeadLetter,
        GroupInfo,
        GroupMember,
        GroupPartition,
        Reset,
        StuckRecord,
        TopicPartition,
    )
    from quorumlog.client.groups.queue import AsyncQueue
    from quorumlog.client.metrics import ClientMetrics
    from quorumlog.client.models import (
        ConsumedRecord,
        OffsetRange,
        OpenTransactionInfo,
        PartitionInfo,
        RatesInfo,
        RecordMetadata,
        ReplicaInfo,
        RunMetadata,
        SendSummary,
        TopicInfo,
    )
    from quorumlog.client.producing.deduplication import AppendedOnce
    from quorumlog.client.producing.producer import AsyncProducer, AsyncSubmittedRun
    from quorumlog.codec import JSON, Codec
    from quorumlog.coordination.embedded import open_tables, open_tables_async
    from quorumlog.embedded import EmbeddedLog, open
    from quorumlog.embedded.aio import AsyncLog
    from quorumlog.embedded.aio_opening import open_async
    from quorumlog.embedded.backup import backup, restore
    from quorumlog.embedded.following import LogFollower, follow
    from quorumlog.embedded.log_read import AsyncLogRead, LogRead
    from quorumlog.eventstore.aio import AsyncEventStore
    from quorumlog.eventstore.opening import open_event_store, open_event_store_async
    from quorumlog.eventstore.store import EventStore
    from quorumlog.local.connect import connect, connect_async
    from quorumlog.log.backup.left_out import LeftOut
    from quorumlog.log.backup.log_copy import CopiedLog
    from quorumlog.log.cleaning.compaction import CompactionReport
    from quorumlog.log.cleaning.compaction_pass import Totals
    from quorumlog.log.cleaning.compaction_plan import Compaction
    from quorumlog.log.cleaning.maintenance import MaintenanceReport
    from quorumlog.log.inspection.damage import Finding, Flaw, Severity, Span
    from quorumlog.log.opening.recovery import RecoveryReport
    from quorumlog.log.segments.key_ring import KeyRing
    from quorumlog.protocol.job_headers import deliver_after, deliver_at
    from quorumlog.protocol.restore_info import RestoreInfo
    from quorumlog.protocol.retention import Retention
    from quorumlog.protocol.topic_config import TopicConfig
    from quorumlog.replicated.config import ReplicatedConfig
    from quorumlog.replicated.in_memory import InMemoryGroup
    from quorumlog.replicated.machine import Command, Machine, MachineGroup
    from quorumlog.replicated.replicated import Replicated
    from quorumlog.server.node.config import NodeConfig
    from quorumlog.server.node.node import Node
    from quorumlog.types import KeyState

__version__ = "0.9.0"

# Now, because the first `connect` may be in a function of `atexit`, which cannot register another.
import_module("quorumlog._base.runtime.program_end")


if not TYPE_CHECKING:  # so that editors and type checkers report a misspelled name

    def __getattr__(name: str) -> Any:
        """Import a name from the module that ``_LAZY`` has for it."""
        if name not in _LAZY:
            raise AttributeError(f"module 'quorumlog' has no attribute {name!r}")
        value = getattr(import_module(_LAZY[name]), name)
        globals()[name] = value  # so Python does not call this function for the name again
        return value


def __dir__() -> list[str]:
    return sorted({*globals(), *_LAZY})


# tools/exports.py writes the rest of this file from the imports: run `make pages`.

__all__ = [
    "ABSENT",
    "JSON",
    "PRESENT",
    "AddressInUse",
    "Appended",
    "AppendedOnce",
    "AssignmentLost",
    "AsyncClient",
    "AsyncConsumer",
    "AsyncEventStore",
    "AsyncGroup",
    "AsyncGroupTransaction",
    "AsyncJob",
    "AsyncLog",
    "AsyncLogRead",
    "AsyncPermissions",
    "AsyncProducer",
    "AsyncQueue",
    "AsyncSubmittedRun",
    "AsyncTopicEventStore",
    "BalanceInfo",
    "CheckpointMove",
    "Client",
    "ClientMetrics",
    "ClientsInfo",
    "Closed",
    "ClosedReplicaInfo",
    "ClusterInfo",
    "ClusterRestored",
    "ClusterSettings",
    "Codec",
    "CodecUnavailable",
    "Command",
    "Compaction",
    "CompactionReport",
    "ComparisonFailed",
    "ConditionFailed",
    "ConfigError",
    "Conflict",
    "ConnectedClient",
    "ConsumedBatch",
    "ConsumedRecord",
    "Consumer",
    "CopiedLog",
    "Corrupt",
    "DeadLetter",
    "Decision",
    "DirectoryChanged",
    "DiskFull",
    "DuplicateNode",
    "DuplicateSequence",
    "EmbeddedLog",
    "EventStore",
    "Finding",
    "Flaw",
    "ForeignLog",
    "ForeignPeer",
    "ForeignReadModel",
    "GossipMemberInfo",
    "Group",
    "GroupInfo",
    "GroupMember",
    "GroupPartition",
    "GroupTransaction",
    "HistoryLost",
    "Identity",
    "IdentityError",
    "ImportedLogs",
    "ImportedTopic",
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
    "KeyState",
    "LeaseEnded",
    "LeftOut",
    "LockBusy",
    "LockLost",
    "LogFenced",
    "LogFollower",
    "LogLocked",
    "LogRead",
    "Machine",
    "MachineGroup",
    "MaintenanceReport",
    "MoveInfo",
    "Node",
    "NodeBackup",
    "NodeConfig",
    "NodeInfo",
    "NodeRemoved",
    "NodeTooOld",
    "NotFound",
    "NotLeader",
    "OffsetOutOfRange",
    "OffsetRange",
    "OpenTransactionInfo",
    "OutOfOrderSequence",
    "OutcomeUnknown",
    "Overloaded",
    "OversizedMessage",
    "OwnedByNode",
    "PartitionInfo",
    "PartitionOutOfRange",
    "PermissionDenied",
    "Permissions",
    "PermissionsInfo",
    "ProblemInfo",
    "Producer",
    "ProducerFenced",
    "ProducerForgotten",
    "ProjectionError",
    "ProjectionFailed",
    "ProjectionLocked",
    "ProjectionReplaced",
    "ProtocolError",
    "QueryConflict",
    "Queue",
    "QuorumlogError",
    "QuotaExceeded",
    "QuotaInfo",
    "RatesInfo",
    "Record",
    "RecordData",
    "RecordIdReused",
    "RecordLike",
    "RecordMetadata",
    "RecordTooLarge",
    "RecoveryReport",
    "Refused",
    "Reject",
    "ReplacementInfo",
    "ReplayedPacket",
    "ReplicaInfo",
    "Replicated",
    "ReplicatedConfig",
    "Reset",
    "RestoreInfo",
    "RestoredNode",
    "Retention",
    "RetryLater",
    "RevisionCompacted",
    "Rule",
    "RunMetadata",
    "SendSummary",
    "SequenceError",
    "Severity",
    "Span",
    "StaleFencingToken",
    "StopInfo",
    "StorageError",
    "StuckRecord",
    "SubjectRule",
    "SubmittedRun",
    "TableFull",
    "TimedOut",
    "Tls",
    "Token",
    "TopicConfig",
    "TopicEventStore",
    "TopicExists",
    "TopicInfo",
    "TopicPartition",
    "TopicRecreated",
    "Totals",
    "Unauthenticated",
    "Unavailable",
    "UndecodableEvent",
    "UndecodableValue",
    "UnknownEventType",
    "UnknownGroup",
    "UnknownTopic",
    "UnreviewedLoss",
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
    "JSON": "quorumlog.codec",
    "AppendedOnce": "quorumlog.client.producing.deduplication",
    "AsyncClient": "quorumlog.client.client",
    "AsyncConsumer": "quorumlog.client.consuming.consumer",
    "AsyncEventStore": "quorumlog.eventstore.aio",
    "AsyncGroup": "quorumlog.client.groups.admin",
    "AsyncGroupTransaction": "quorumlog.client.groups.consumer",
    "AsyncJob": "quorumlog.client.groups.jobs",
    "AsyncLog": "quorumlog.embedded.aio",
    "AsyncLogRead": "quorumlog.embedded.log_read",
    "AsyncPermissions": "quorumlog.client.admin.permissions",
    "AsyncProducer": "quorumlog.client.producing.producer",
    "AsyncQueue": "quorumlog.client.groups.queue",
    "AsyncSubmittedRun": "quorumlog.client.producing.producer",
    "AsyncTopicEventStore": "quorumlog.client.events.topic_store",
    "BalanceInfo": "quorumlog.client.admin.models",
    "Client": "quorumlog.client.blocking.client",
    "ClientMetrics": "quorumlog.client.metrics",
    "ClientsInfo": "quorumlog.client.admin.quotas",
    "ClosedReplicaInfo": "quorumlog.client.admin.models",
    "ClusterInfo": "quorumlog.client.admin.models",
    "ClusterSettings": "quorumlog.client.admin.models",
    "Codec": "quorumlog.codec",
    "Command": "quorumlog.replicated.machine",
    "Compaction": "quorumlog.log.cleaning.compaction_plan",
    "CompactionReport": "quorumlog.log.cleaning.compaction",
    "ConnectedClient": "quorumlog.client.admin.quotas",
    "ConsumedBatch": "quorumlog.client.consuming.consumed",
    "ConsumedRecord": "quorumlog.client.models",
    "Consumer": "quorumlog.client.blocking.consumer",
    "CopiedLog": "quorumlog.log.backup.log_copy",
    "DeadLetter": "quorumlog.client.groups.models",
    "Decision": "quorumlog._shared.permissions.answers",
    "EmbeddedLog": "quorumlog.embedded",
    "EventStore": "quorumlog.eventstore.store",
    "Finding": "quorumlog.log.inspection.damage",
    "Flaw": "quorumlog.log.inspection.damage",
    "GossipMemberInfo": "quorumlog.client.admin.models",
    "Group": "quorumlog.client.groups.admin",
    "GroupInfo": "quorumlog.client.groups.models",
    "GroupMember": "quorumlog.client.groups.models",
    "GroupPartition": "quorumlog.client.groups.models",
    "GroupTransaction": "quorumlog.client.blocking.group_consumer",
    "Identity": "quorumlog._shared.permissions.answers",
    "ImportedLogs": "quorumlog.backups.log_import",
    "ImportedTopic": "quorumlog.backups.log_import",
    "InMemoryGroup": "quorumlog.replicated.in_memory",
    "Job": "quorumlog.client.blocking.queue",
    "KeyRing": "quorumlog.log.segments.key_ring",
    "KeyState": "quorumlog.types",
    "LeftOut": "quorumlog.log.backup.left_out",
    "LogFollower": "quorumlog.embedded.following",
    "LogRead": "quorumlog.embedded.log_read",
    "Machine": "quorumlog.replicated.machine",
    "MachineGroup": "quorumlog.replicated.machine",
    "MaintenanceReport": "quorumlog.log.cleaning.maintenance",
    "MoveInfo": "quorumlog.client.admin.models",
    "Node": "quorumlog.server.node.node",
    "NodeBackup": "quorumlog.backups.copying",
    "NodeConfig": "quorumlog.server.node.config",
    "NodeInfo": "quorumlog.client.admin.models",
    "OffsetRange": "quorumlog.client.models",
    "OpenTransactionInfo": "quorumlog.client.models",
    "PartitionInfo": "quorumlog.client.models",
    "Permissions": "quorumlog.client.admin.permissions",
    "PermissionsInfo": "quorumlog._shared.permissions.answers",
    "ProblemInfo": "quorumlog.client.admin.models",
    "Producer": "quorumlog.client.blocking.producer",
    "Queue": "quorumlog.client.blocking.queue",
    "QuotaInfo": "quorumlog.client.admin.quotas",
    "RatesInfo": "quorumlog.client.models",
    "RecordMetadata": "quorumlog.client.models",
    "RecoveryReport": "quorumlog.log.opening.recovery",
    "Reject": "quorumlog.client.groups.jobs",
    "ReplacementInfo": "quorumlog.client.admin.models",
    "ReplicaInfo": "quorumlog.client.models",
    "Replicated": "quorumlog.replicated.replicated",
    "ReplicatedConfig": "quorumlog.replicated.config",
    "Reset": "quorumlog.client.groups.models",
    "RestoreInfo": "quorumlog.protocol.restore_info",
    "RestoredNode": "quorumlog.backups.restore",
    "Retention": "quorumlog.protocol.retention",
    "RetryLater": "quorumlog._shared.handlers.failures",
    "Rule": "quorumlog._shared.permissions.rules",
    "RunMetadata": "quorumlog.client.models",
    "SendSummary": "quorumlog.client.models",
    "Severity": "quorumlog.log.inspection.damage",
    "Span": "quorumlog.log.inspection.damage",
    "StopInfo": "quorumlog.client.admin.models",
    "StuckRecord": "quorumlog.client.groups.models",
    "SubjectRule": "quorumlog._shared.permissions.subjects",
    "SubmittedRun": "quorumlog.client.blocking.producer",
    "Tls": "quorumlog._shared.net.tls.settings",
    "Token": "quorumlog._shared.permissions.tokens",
    "TopicConfig": "quorumlog.protocol.topic_config",
    "TopicEventStore": "quorumlog.client.blocking.topic_store",
    "TopicInfo": "quorumlog.client.models",
    "TopicPartition": "quorumlog.client.groups.models",
    "Totals": "quorumlog.log.cleaning.compaction_pass",
    "back_up_node": "quorumlog.backups",
    "backup": "quorumlog.embedded.backup",
    "connect": "quorumlog.local.connect",
    "connect_async": "quorumlog.local.connect",
    "deliver_after": "quorumlog.protocol.job_headers",
    "deliver_at": "quorumlog.protocol.job_headers",
    "follow": "quorumlog.embedded.following",
    "import_logs": "quorumlog.backups.log_import",
    "open": "quorumlog.embedded",
    "open_async": "quorumlog.embedded.aio_opening",
    "open_event_store": "quorumlog.eventstore.opening",
    "open_event_store_async": "quorumlog.eventstore.opening",
    "open_tables": "quorumlog.coordination.embedded",
    "open_tables_async": "quorumlog.coordination.embedded",
    "restore": "quorumlog.embedded.backup",
    "restore_node": "quorumlog.backups",
}
