# The names that lazy.py imports at their first use.

from opentelemetry.trace import TracerProvider
from prometheus_client import Metric
from pyarrow import RecordBatch, RecordBatchReader
from sqlalchemy import Connection as SqlConnection
from sqlalchemy import MetaData
from sqlalchemy import Table as SqlTable
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from quorumlog._shared.net.tls.settings import Tls
from quorumlog._shared.permissions.answers import Decision, Identity
from quorumlog.client.admin.models import BalanceInfo, ClusterInfo, ClusterSettings, StopInfo
from quorumlog.client.admin.permissions import AsyncPermissions, Permissions
from quorumlog.client.blocking.client import Client
from quorumlog.client.blocking.consumer import Consumer
from quorumlog.client.blocking.producer import Producer
from quorumlog.client.blocking.queue import Queue
from quorumlog.client.blocking.topic_store import TopicEventStore
from quorumlog.client.client import AsyncClient
from quorumlog.client.consuming.consumed import ConsumedBatch
from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.client.consuming.reader import ReaderServices
from quorumlog.client.events.topic_store import AsyncTopicEventStore
from quorumlog.client.groups.admin import AsyncGroup, Group, Kind
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.queue import AsyncQueue
from quorumlog.client.metrics import ClientMetrics
from quorumlog.client.producing.deduplication import AppendedOnce
from quorumlog.client.producing.producer import AsyncProducer
from quorumlog.client.transport import Connector
from quorumlog.codec import Codec
from quorumlog.coordination.blocking.locks import Election, Lock
from quorumlog.coordination.blocking.table import Table
from quorumlog.coordination.elections import AsyncElection
from quorumlog.coordination.locks import AsyncLock
from quorumlog.coordination.models import V
from quorumlog.coordination.table import AsyncTable
from quorumlog.embedded.coder import Coder
from quorumlog.eventstore.aggregates.api import Aggregates, AsyncAggregates
from quorumlog.eventstore.event_types import EventTypes
from quorumlog.eventstore.queries import Fold, LoadedQuery, Query
from quorumlog.eventstore.subject_keys import SubjectKeys
from quorumlog.eventstore.subscription import AsyncSubscription, Subscription
from quorumlog.log.backup.log_copy import CopiedLog
from quorumlog.log.cleaning.compaction import CompactionReport
from quorumlog.log.cleaning.compaction_plan import Compaction
from quorumlog.log.cleaning.maintenance import MaintenanceReport
from quorumlog.log.format.page import Page
from quorumlog.log.inspection.damage import Finding
from quorumlog.log.key_index.store import Conversion, KeyStore
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.protocol.retention import Retention
from quorumlog.server.node.config import NodeConfig

__all__ = [
    "Aggregates",
    "AppendedOnce",
    "AsyncAggregates",
    "AsyncClient",
    "AsyncConnection",
    "AsyncConsumer",
    "AsyncElection",
    "AsyncEngine",
    "AsyncGroup",
    "AsyncLock",
    "AsyncPermissions",
    "AsyncProducer",
    "AsyncQueue",
    "AsyncSession",
    "AsyncSubscription",
    "AsyncTable",
    "AsyncTopicEventStore",
    "BalanceInfo",
    "Client",
    "ClientMetrics",
    "ClusterInfo",
    "ClusterSettings",
    "Codec",
    "Coder",
    "Compaction",
    "CompactionReport",
    "Connector",
    "ConsumedBatch",
    "Consumer",
    "Conversion",
    "CopiedLog",
    "Decision",
    "Election",
    "EventTypes",
    "Finding",
    "Fold",
    "Group",
    "Identity",
    "KeyRing",
    "KeyStore",
    "Kind",
    "LoadedQuery",
    "Lock",
    "MaintenanceReport",
    "MetaData",
    "Metric",
    "NodeConfig",
    "Page",
    "Permissions",
    "Producer",
    "Query",
    "Queue",
    "ReaderServices",
    "RecordBatch",
    "RecordBatchReader",
    "Retention",
    "Session",
    "SqlConnection",
    "SqlTable",
    "StopInfo",
    "SubjectKeys",
    "Subscription",
    "Table",
    "Tls",
    "TopicEventStore",
    "TopicPartition",
    "TracerProvider",
    "V",
    "async_scoped_session",
    "scoped_session",
]
