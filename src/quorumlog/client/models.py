"""The values that the client's calls return, without protobuf.

The functions at the end make them from the messages of a node. A node of an earlier release leaves
out the fields that it does not know, which then are None or empty here. Fields that were added
after a release have defaults, so that programs can still construct these classes.

A *chunk* is records of one ``submit_many`` call that are acknowledged or fail together.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Generic, NamedTuple

from quorumlog._base.scalars import datetime_of
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.protocol.topic_id import TopicId, text_of
from quorumlog.types import (
    Offset,
    Record,
    V,
    VersionedRecord,
    given_time_ms,
    reduced_record,
    with_event_time,
)


@dataclass(frozen=True, slots=True, init=False)
class RecordMetadata:
    """The position of an acknowledged record. ``producer.send`` and ``client.append_at`` return it,
    and the future of ``submit`` and the callback of ``produce`` get it.

    ``offset`` is None if the record is in the log, but the leader no longer knows its offset. This
    can happen when a retry arrives after many later batches.
    """

    topic: str
    partition: int
    offset: int | None
    timestamp_ms: int

    def __init__(self, topic: str, partition: int, offset: int | None, timestamp_ms: int) -> None:
        _set_topic(self, topic)
        _set_partition(self, partition)
        _set_offset(self, offset)
        _set_timestamp_ms(self, timestamp_ms)


# A producer creates one for each record, and these are faster than `object.__setattr__`.
_set_topic, _set_partition, _set_offset, _set_timestamp_ms = (
    getattr(RecordMetadata, name).__set__ for name in RecordMetadata.__slots__
)


@dataclass(frozen=True, slots=True)
class RunMetadata:
    """The offsets of an acknowledged chunk: ``[base_offset, base_offset + record_count)``. It is
    the result of the future ``acknowledged`` of each chunk that ``producer.submit_many`` returns.

    ``base_offset`` can be None, as in :class:`RecordMetadata`.
    """

    topic: str
    partition: int
    base_offset: int | None
    record_count: int
    timestamp_ms: int

    @property
    def last_offset(self) -> int | None:
        return None if self.base_offset is None else self.base_offset + self.record_count - 1


@dataclass(frozen=True, slots=True)
class SendSummary:
    """The result of ``send_many``: all ``record_count`` records are acknowledged."""

    record_count: int
    last_offsets: Mapping[int, int | None]
    """The offset of the last record of this call, by partition."""


class ConsumedRecord(NamedTuple, Generic[V]):
    """A record with its topic and partition, as consumers return it and pass it to handlers. The
    first five fields are those of ``Record``."""

    offset: Offset
    value: V
    key: bytes | None
    headers: Mapping[str, bytes]
    timestamp_ms: int
    topic: str
    partition: int

    @property
    def event_time_ms(self) -> int:
        """The ``timestamp`` that the producer gave, or else ``timestamp_ms``."""
        # A record with such a timestamp is of a subclass that overrides this (`with_event_time`).
        return self.timestamp_ms

    @property
    def event_time(self) -> datetime:
        """``event_time_ms`` as a datetime in UTC."""
        return datetime_of(self.event_time_ms)

    @property
    def is_redriven(self) -> bool:
        """Whether it was a dead letter. It then has its first offset, which is lower than those of
        records that the handler has already got."""
        return False

    def __reduce__(self) -> tuple[Any, ...]:
        return reduced_record(self, self.headers)


class _RedrivenRecord(ConsumedRecord[V]):
    """The mark is a class and not an item, because programs unpack records."""

    __slots__ = ()

    @property
    def is_redriven(self) -> bool:
        return True


_RedrivenRecord.__name__ = ConsumedRecord.__name__  # for `repr`


def as_redriven(record: ConsumedRecord[V]) -> ConsumedRecord[V]:
    return with_event_time(tuple.__new__(_RedrivenRecord, record), given_time_ms(record))


def in_partition(record: Record | VersionedRecord, topic: str, partition: int) -> ConsumedRecord:
    """``record`` with its topic and partition."""
    consumed = tuple.__new__(ConsumedRecord, (*record[:5], topic, partition))
    return with_event_time(consumed, given_time_ms(record))


@dataclass(frozen=True, slots=True)
class OffsetRange:
    """The offsets of a partition: ``[start, end)``. ``client.offsets`` returns one for each
    partition."""

    start: int
    end: int


@dataclass(frozen=True, slots=True)
class ReplicaInfo:
    """The state of the replica on ``node`` (an id), as the partition's leader knows it.
    ``client.describe_topic`` returns these in the ``replica_states`` of each partition.

    ``state`` is one of

    - in_sync: it responds, and has everything that the leader's log had two seconds ago;
    - behind: it responds, and lacks about ``lag_records`` records, ``lag_bytes`` bytes;
    - silent: it does not respond;
    - closed: its node runs, but has fenced the replica or could not open it, see ``reason``;
    - unknown: the partition has no leader, or its leader has not answered.

    In another state than closed, ``reason`` is empty unless the replica is recovering lost data, is
    loading, or its disk is full. The last is only known if the call has asked for ``usage``.

    ``verified_ms`` is when its node last scrubbed all of it and found no corruption, in ms since
    1970. It is 0 if that has not happened since the node opened it, and None if that is unknown.
    """

    node: str
    state: str
    lag_records: int = 0
    lag_bytes: int = 0
    reason: str = ""
    verified_ms: int | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class OpenTransactionInfo:
    """The oldest open Kafka transaction in a partition: ``PartitionInfo.open_transaction``, from
    ``client.describe_topic``. Readers stop at its first record.

    ``began_ms`` is when that record was appended, in ms since 1970. ``waiting_records`` are the
    records from there on, also those of other producers. ``transactional_id`` is empty if the
    caller may not describe it, or the coordinator has not named it.
    """

    began_ms: int
    waiting_records: int
    transactional_id: str


@dataclass(frozen=True, slots=True)
class PartitionInfo:
    """One of the ``partitions`` of ``client.describe_topic``, as the responding node knows it. If
    that is the leader, the offsets are ``exact``.

    ``leader``, ``replicas`` and ``wanted`` are node ids. ``leader`` is None if no leader is known.
    ``wanted`` are the nodes that the replicas move to, and empty if there is no reassignment.
    ``replica_states`` has the replicas on ``replicas`` and ``wanted``. Only ``describe_topic``
    returns it, and ``open_transaction``. ``is_pinned``: balancing leaves the partition as it is.
    """

    partition: int
    leader: str | None
    replicas: tuple[str, ...]
    term: int
    log_start_offset: int
    high_watermark: int
    exact: bool
    wanted: tuple[str, ...] = ()
    replica_states: tuple[ReplicaInfo, ...] = ()
    is_pinned: bool = False
    open_transaction: OpenTransactionInfo | None = None


@dataclass(frozen=True, slots=True)
class RatesInfo:
    """The traffic of a topic or a node: ``TopicInfo.rates`` and ``NodeInfo.rates``.

    It has what clients wrote (``records_in``, ``bytes_in``) and read (``records_out``,
    ``bytes_out``) per second. Each has a number for up to 60 intervals of ``interval_s``. The last
    is the newest.
    """

    interval_s: int
    records_in: tuple[float, ...]
    bytes_in: tuple[float, ...]
    records_out: tuple[float, ...]
    bytes_out: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic, as ``create_topic``, ``describe_topic`` and ``list_topics`` of a client return it.
    All settings are in ``config``. Those of release 0.1 are attributes as well.

    ``id`` distinguishes the topic from deleted topics of the same name. ``size_bytes`` is that of
    one replica of all partitions, and ``object_bytes`` that in object storage. They and ``rates``
    are None unless the call has asked for ``usage``, and the nodes have reported it.
    ``kept_until_ms`` is the time until which a deleted topic can be brought back.
    ``warnings`` say what is risky about the topic, such as two replicas, and what to do.
    """

    name: str
    replicas: int
    fsync: str
    partitions: tuple[PartitionInfo, ...]
    retention_ms: int = -1
    retention_bytes: int = -1
    retention_records: int = -1
    segment_bytes: int = -1
    id: str = ""
    config: TopicConfig = field(default_factory=TopicConfig)
    size_bytes: int | None = None
    object_bytes: int | None = None
    rates: RatesInfo | None = None
    kept_until_ms: int | None = None
    warnings: tuple[str, ...] = ()


def partition_info(message: pb.Partition) -> PartitionInfo:
    return PartitionInfo(
        message.partition,
        message.leader or None,
        tuple(message.replicas),
        message.term,
        message.log_start_offset,
        message.high_watermark,
        message.exact,
        tuple(message.wanted),
        tuple(map(_replica_info, message.replica_states)),
        is_pinned=message.pinned,
        open_transaction=_open_transaction_info(message),
    )


def _replica_info(message: pb.Replica) -> ReplicaInfo:
    return ReplicaInfo(
        message.node,
        message.state,
        message.lag_records,
        message.lag_bytes,
        message.reason,
        verified_ms=message.verified_ms if message.HasField("verified_ms") else None,
    )


def _open_transaction_info(partition: pb.Partition) -> OpenTransactionInfo | None:
    if not partition.HasField("open_transaction"):
        return None
    opened = partition.open_transaction
    return OpenTransactionInfo(opened.began_ms, opened.waiting_records, opened.transactional_id)


def topic_info(message: pb.Topic) -> TopicInfo:
    config = TopicConfig()._changed_by(message.config)
    return TopicInfo(
        message.name,
        message.replicas,
        config.fsync,
        tuple(partition_info(partition) for partition in message.partitions),
        config.retention_ms,
        config.retention_bytes,
        config.retention_records,
        config.segment_bytes,
        text_of(TopicId(message.id)),
        config,
        size_bytes=message.size_bytes if message.HasField("size_bytes") else None,
        object_bytes=message.object_bytes if message.HasField("size_bytes") else None,
        rates=rates_info(message.rates),
        kept_until_ms=message.kept_until_ms or None,
        warnings=tuple(message.warnings),
    )


def rates_info(message: pb.Rates) -> RatesInfo | None:
    if not message.interval_s:
        return None
    series = message.records_in, message.bytes_in, message.records_out, message.bytes_out
    rounded = [tuple(round(rate, 1) for rate in rates) for rates in series]
    return RatesInfo(message.interval_s, *rounded)
