"""``AsyncClient``, the client for programs with asyncio.

This class has the public signatures and their documentation. The work is done by its parts
(``parts.py``), which the methods import at their first use, so that a short program starts fast.
The calls for operators come from ``admin/``, and those for tables and locks from
``AsyncCoordinator``. `make pages` generates the blocking ``Client`` from all of them.
"""

import asyncio
import os
import random
import sys
from collections.abc import AsyncGenerator, Generator, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from quorumlog._base.ports import Clock
from quorumlog._base.runtime import checks
from quorumlog._base.runtime.program_end import is_failure
from quorumlog._base.runtime.system import PathArgument, SystemClock
from quorumlog._base.scalars import as_bytes
from quorumlog.client.arguments import checks_arguments, start_message
from quorumlog.client.defaults import (
    DEFAULT_BATCH_BYTES,
    DEFAULT_BUFFER_BYTES,
    DEFAULT_CONNECT_TIMEOUT_S,
    DEFAULT_DELIVERY_TIMEOUT_S,
    DEFAULT_FETCH_BYTES,
    DEFAULT_PREFETCH_BYTES,
    DEFAULT_REJOIN_S,
    DEFAULT_REQUEST_TIMEOUT_S,
    DEFAULT_RETRY_TIMEOUT_S,
    DEFAULT_TTL_S,
)
from quorumlog.client.metrics import ClientMetrics, recorder_of
from quorumlog.client.models import OffsetRange, RecordMetadata
from quorumlog.client.parts import ClientParts, part
from quorumlog.client.routing.nodes import Nodes, server_address
from quorumlog.client.transport import AddressedConnector, Connector
from quorumlog.codec import Codec
from quorumlog.coordination.coordinator import AsyncCoordinator
from quorumlog.errors import ConfigError, InvalidArgument, QuorumlogError, UnknownTopic
from quorumlog.log.format.compression import DEFAULT_LEVEL
from quorumlog.tracing import hooks
from quorumlog.types import (
    Appended,
    CheckpointMove,
    Conditions,
    ExpectedVersions,
    RecordLike,
    Start,
    V,
    VersionedRecord,
)

if TYPE_CHECKING:
    from quorumlog._shared.net.tls.settings import Tls
    from quorumlog._shared.permissions.answers import Decision, Identity
    from quorumlog.client.admin.permissions import AsyncPermissions
    from quorumlog.client.consuming.consumed import ConsumedBatch
    from quorumlog.client.consuming.consumer import AsyncConsumer
    from quorumlog.client.consuming.mode import Callback, ConsumerOptions
    from quorumlog.client.consuming.standalone import StandaloneMode
    from quorumlog.client.events.dead_letters import DeadLetterFinder
    from quorumlog.client.events.topic_store import AsyncTopicEventStore
    from quorumlog.client.groups.admin import AsyncGroup, Kind
    from quorumlog.client.groups.queue import AsyncQueue
    from quorumlog.client.producing.deduplication import AppendedOnce
    from quorumlog.client.producing.producer import AsyncProducer
    from quorumlog.coordination.ports import TablePort
    from quorumlog.eventstore.event_types import EventTypes
    from quorumlog.eventstore.subject_keys import SubjectKeys

DEFAULT_SERVER: Final = "127.0.0.1:7400"


@checks_arguments
class AsyncClient(ClientParts, AsyncCoordinator):
    """The client for asyncio, which creates topics, and returns producers, consumers, queues,
    tables, locks and event stores.

    Prefer ``quorumlog.connect_async`` to this constructor, which takes only the ``host:port`` of
    nodes. Use the client in an ``async with`` statement.

    The client, its producers and its consumers belong to the process and event loop in which the
    client is first used. Elsewhere they raise ``WrongContext``.

    An offset is valid in one topic, not in another one that is created under the same name later.
    Pass the id of the topic as ``topic_id`` to calls with an offset; ``describe_topic`` returns it.
    Without an id, the offset belongs to the topic that this client used last under the name. If
    that topic was deleted and created again, these calls raise ``TopicRecreated`` and change
    nothing, until the client has read from the new topic.

    Args:
        servers: ``host:port`` of one or more nodes. The client finds the other nodes by itself.
        tls: the files for TLS. Default: clear text.
        token: the secret of a token, or the ``Path`` of a file with it, which can be replaced while
            the client runs. Default: ``QUORUMLOG_TOKEN``, if that is set. ``""``: none.
        connector: the transport. Default: gRPC.
        request_timeout_s: time limit of every call, with retries. Producers and consumers have
            their own.
        connect_timeout_s: time limit while no node has ever responded.
        rng: source of jitter and of the choice of nodes. A seeded one makes tests repeatable.
        clock: measures how long leases remain valid. Tests in virtual time pass their own.
        metrics: counts requests, errors and records for Prometheus. Default: nothing is counted.
    """

    def __init__(
        self,
        *servers: str,
        tls: "Tls | None" = None,
        token: str | os.PathLike[str] | None = None,
        connector: Connector | None = None,
        request_timeout_s: float = DEFAULT_REQUEST_TIMEOUT_S,
        connect_timeout_s: float = DEFAULT_CONNECT_TIMEOUT_S,
        rng: random.Random | None = None,
        clock: Clock | None = None,
        metrics: ClientMetrics | None = None,
    ) -> None:
        if not (request_timeout_s > 0 and connect_timeout_s > 0):
            raise InvalidArgument(
                "request_timeout_s and connect_timeout_s must be greater than 0, not "
                f"{request_timeout_s} and {connect_timeout_s}"
            )
        if tls is not None:
            from quorumlog._shared.net.tls.settings import Tls

            if not isinstance(tls, Tls):
                raise InvalidArgument(
                    f"tls must be a quorumlog.Tls or None, not {type(tls).__name__}"
                )
        place = connector.address if isinstance(connector, AddressedConnector) else ""
        # The renewer of leases is another process. It can reach a cluster or a shared directory,
        # but has neither a connector nor a clock of this process.
        store = None
        if isinstance(connector, AddressedConnector) and connector.reopen is not None:
            store = connector.store
        has_renewer = (connector is None or store is not None) and clock is None
        secret: str | dict[str, str] = ""
        if connector is None:
            from quorumlog._shared.permissions.tokens import bearer, can_read_again, chosen_token
            from quorumlog.client.grpc_transport import GrpcConnector

            if isinstance(token, os.PathLike) and can_read_again(token):
                from quorumlog.client.token_file import RenewingConnector, TokenFile

                file = TokenFile(token)
                secret = {"file": file.path}
                connector = RenewingConnector(GrpcConnector(tls, file.metadata), file)
            else:
                secret = chosen_token(token)
                connector = GrpcConnector(tls, partial(bearer, secret))
        elif tls is not None or token:
            name = "token" if tls is None else "tls"
            raise InvalidArgument(f"{name} has no effect on a connector: pass only one of them")
        addresses = [place] if place else [*map(server_address, servers or (DEFAULT_SERVER,))]
        rng = rng or random.Random()
        recorder = recorder_of(metrics)
        nodes = Nodes(addresses, connector, rng, connect_timeout_s, recorder)
        renewer = None
        if has_renewer:
            from quorumlog.client.renewer import Renewer

            renewer = Renewer(nodes, tls, secret, store)
        super().__init__(nodes, rng, clock or SystemClock(), recorder, renewer, request_timeout_s)
        self._connector = connector
        self._consumers: dict[StandaloneMode[Any], None] = {}
        """The open consumers without a group."""
        self._dead_letter_finders: dict[str, DeadLetterFinder] = {}

    def __await__(self) -> Generator[Any, None, "AsyncClient"]:
        """Return this client, so that ``await connect_async(...)`` works as ``open_async`` does."""
        return self.__aenter__().__await__()

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._close_and_report(has_failed=is_failure(error))

    async def close(self) -> None:
        """Deliver the records of open producers, and close everything. Can be called again.

        The records get the ``delivery_timeout_s`` of their producers. During an exception, or if
        this call is interrupted, they get 5 s, and a ``RuntimeWarning`` says how many were not
        delivered. Other calls that are in progress raise ``Closed``.

        Raises:
            OutcomeUnknown: records are missing whose errors no call, future or callback has passed
                on. The client is closed nevertheless.
        """
        await self._close_and_report(has_failed=is_failure(sys.exception()))

    async def _close_and_report(self, *, has_failed: bool) -> None:
        try:
            await self._close(is_patient=not has_failed)
        except BaseException:
            self._report_losses(has_failed=True)
            raise
        self._report_losses(has_failed=has_failed)

    async def _close(self, *, is_patient: bool = False) -> None:
        self._release_connector()
        if self._nodes.affinity.is_unusable:
            # The connections belong to another process, or to a closed event loop.
            self._nodes.abandon()
            return
        self._nodes.affinity.check_loop(asyncio.get_running_loop())
        try:
            # First, because members commit as they leave.
            await self._close_producers(is_patient=is_patient)
        finally:
            for consumer in list(self._consumers):
                await consumer.abort()
            await self._close_parts()

    async def _close_dropped(self) -> None:
        """Close a client that the program cannot use any more. Its records are still delivered."""
        if self._producers:
            from quorumlog.client.producing.unclosed import report_at_exit

            await self._outputs.settled()
            # Before the close, during which the program may end.
            for producer in self._producers:
                report_at_exit(producer.take_loss_report("the client was dropped"))
        await self._close_and_report(has_failed=True)

    async def backup(self, path: PathArgument, *, keys: PathArgument | None = None) -> None:
        """Copy the data of ``file:`` or ``memory:`` into the new directory ``path``.

        ``file:`` opens the copy only for reading, and changes nothing in it. To write again, create
        a directory from it with :func:`quorumlog.restore_node`.

        The copy has everything that was acknowledged before the call, and each transaction
        completely or not at all. Other clients can write meanwhile. The directory appears when it
        is complete and durable. This process writes it, and needs twice its space for a moment.

        An encrypted copy (``keys="FILE"``) has no key indexes. The first read by key builds them,
        which can time out for millions of events. Only a restored directory saves them.

        Args:
            keys: the path of a key file, with which the copy is encrypted. Required if the data is.

        Raises:
            UnusableDirectory: ``path`` is not empty, or this process cannot create it.
            ConfigError: ``keys`` is missing. Or this is a cluster, or a topic has records in object
                storage: those need ``quorumlog cluster backup``.
        """
        connector = self._connector
        if not isinstance(connector, AddressedConnector) or connector.back_up is None:
            raise ConfigError(
                "`backup` copies only file: and memory:. For a cluster, run "
                "`quorumlog cluster backup LOCATION --server HOST:PORT`"
            )
        await connector.back_up(self, path, keys)

    def _release_connector(self) -> None:
        if isinstance(self._connector, AddressedConnector):
            self._connector.release()

    @part
    def permissions(self) -> "AsyncPermissions":
        """The tokens and rules of the cluster."""
        from quorumlog.client.admin.permissions import AsyncPermissions

        return AsyncPermissions(self._nodes, self._request_timeout_s)

    async def scavenge_topic(self, name: str, *, timeout_s: float | None = None) -> None:
        """Remove the deleted and truncated streams of an event store now, and return when they have
        left all replicas and object storage. That includes the snapshots of their aggregates. A
        topic with cleanup ``compact`` is compacted instead.

        Args:
            timeout_s: None: no limit. The nodes continue after a timeout.

        Raises:
            InvalidArgument: the topic has cleanup ``delete``, or is a table.
            Unavailable: deleted records may remain: a replica does not respond, or no record
                follows a truncation yet. All others are removed.
            UnknownTopic, TimedOut
        """
        from quorumlog.client.admin.scavenging import scavenge

        await scavenge(self, name, timeout_s)

    async def whoami(self) -> "Identity":
        """Return the principal of this client. Raises Unauthenticated for an invalid token."""
        from quorumlog.client.admin.permissions import whoami

        return await whoami(self._nodes, self._request_timeout_s)

    async def can_i(self, operation: str, resource: str) -> "Decision":
        """Return whether this client may do ``operation``, such as ``read``, on ``resource``, such
        as ``topic:orders``."""
        return (await self.permissions.decide([(operation, resource)]))[0]

    # ------------------------------------------------------------------------------ records

    def producer(
        self,
        topic: str,
        *,
        batch_bytes: int = DEFAULT_BATCH_BYTES,
        buffer_bytes: int = DEFAULT_BUFFER_BYTES,
        delivery_timeout_s: float = DEFAULT_DELIVERY_TIMEOUT_S,
        compression: str | None = None,
        compression_level: int = DEFAULT_LEVEL,
        fencing_token: int | None = None,
        topic_id: str | None = None,
        codec: Codec[V] | None = None,
        partitioner: str | None = None,
    ) -> "AsyncProducer[V]":
        """Return a producer for one topic. This is the usual way to write records.

        Keep it for many records, and close it at the end. Only a write with a condition needs
        another call: ``append_once`` for a new message id, ``append_keyed`` for the version of a
        key, or ``append_at`` for the end of a partition.

        Args:
            batch_bytes: maximum size of a batch, up to 4 MiB. Larger batches increase throughput
                and memory.
            buffer_bytes: maximum size of all records that are not acknowledged. Sending waits when
                the buffer is full.
            delivery_timeout_s: time after which an unacknowledged record fails.
            compression: ``zstd`` or None.
            compression_level: 1 (fastest) to 22 (smallest).
            fencing_token: token of the lock under which this producer writes.
            topic_id: write only to the topic with this id.
            codec: encodes values, for example ``quorumlog.JSON``. Without it, values are bytes.
            partitioner: the hash that assigns keys to partitions: ``crc32c``, ``murmur2`` as in
                Kafka's Java client, or ``crc32`` as in librdkafka. None: ``crc32c``, or the hash
                that has placed the keys of a compacted topic. Other calls with a key use
                ``crc32c``.

        Raises:
            CodecUnavailable: the library for ``compression`` is not installed.
        """
        from quorumlog.client.producing.options import ProducerOptions
        from quorumlog.client.producing.producer import AsyncProducer

        producer = AsyncProducer(
            topic,
            self._sender_services,
            ProducerOptions(
                batch_bytes,
                buffer_bytes,
                delivery_timeout_s,
                compression,
                compression_level,
                fencing_token,
                topic_id,
                codec,
                partitioner,
            ),
            lambda closed: self._outputs.producers.pop(closed, None),
        )
        self._outputs.producers[producer._engine] = None
        return producer

    async def append_at(
        self,
        topic: str,
        partition: int,
        offset: int,
        records: Sequence[RecordLike],
        *,
        fencing_token: int | None = None,
        topic_id: str | None = None,
    ) -> RecordMetadata:
        """Append ``records`` atomically, only if the partition ends at ``offset``.

        Choose it when any other write to the partition must make this one fail. If only the records
        of some keys matter, prefer ``append_keyed``. Without a condition, use a ``producer``.

        The first record then gets ``offset``. So a decision that rests on all records before it is
        still valid when it is appended.

        Raises:
            WrongExpectedOffset: the partition ends elsewhere; ``end`` says where.
            StaleFencingToken, RecordTooLarge, InvalidArgument: nothing was appended.
            TopicRecreated: ``offset`` belongs to a topic that was deleted and created again.
            OutcomeUnknown: no answer within the time limit. The records may have been appended.
        """
        with hooks.tracer.send(topic) as span:
            metadata = await self._conditional.append(
                topic, partition, offset, span.stamp_all(records), fencing_token, topic_id
            )
            span.set_position(partition, metadata.offset)
        return metadata

    async def append_keyed(
        self,
        topic: str,
        records: Iterable[RecordLike],
        *,
        expected: Conditions | None = None,
        expected_end: int | None = None,
        partition: int | None = None,
        fencing_token: int | None = None,
        checkpoint: CheckpointMove | None = None,
        topic_id: str | None = None,
    ) -> Appended:
        """Append ``records`` as one atomic batch if all conditions are met. Needs the topic setting
        ``key_index``.

        Choose it for optimistic concurrency on single keys. For events, prefer ``event_store``,
        which is built on it. A record that only has a key, and no condition, needs just a
        ``producer``.

        The records of each key get the versions 0, 1, 2 and so on. A record with a key may have an
        id in its header ``quorumlog-id``. If the partition has the records with these ids already,
        nothing is appended, and the result is that of the first call, whatever the conditions are.

        If no record has a key, a lost response raises ``OutcomeUnknown``, because a retry could
        append the records twice.

        Args:
            expected: for any keys, also of other records: the version of the newest record, or
                ``quorumlog.ABSENT`` or ``quorumlog.PRESENT``.
            expected_end: append only if the partition ends at this offset.
            partition: None: the partition of the keys, which must be the same for all.
            fencing_token: token of the lock under which this program writes.
            checkpoint: a checkpoint of the partition that moves together with the records, for
                example the position in the topic that they were made from.

        Raises:
            ConditionFailed: lists all conditions that are not met. Nothing was appended.
            RecordIdReused: the partition has another record with the id of a new one.
            WrongExpectedOffset, StaleFencingToken, RecordTooLarge, InvalidArgument: nothing was
                appended.
            TopicRecreated: the topic with ``topic_id`` was deleted, and another one has its name.
            OutcomeUnknown: no answer within the time limit. The records may have been appended.
                Repeat the call with the same record ids to find out.
        """
        return await self._keyed_calls.append(
            topic,
            records,
            cast(ExpectedVersions, expected or {}),
            expected_end,
            partition,
            fencing_token,
            topic_id,
            checkpoint,
        )

    async def append_once(
        self, topic: str, records: Mapping[str, RecordLike], *, window_s: float
    ) -> "AppendedOnce":
        """Append the records whose message ids the topic has not had within their window.

        Choose it when your program may send a message again, as after a restart or a repeated
        webhook. Otherwise prefer a ``producer``, which is faster, and whose own retries never
        duplicate a record.

        This holds for all partitions, clients and leaders. Up to 500 records and 1 MiB are appended
        atomically. After any error, the call can be repeated.

        Args:
            records: by message id, which has 1 to 256 bytes. The id is not stored in the record.
            window_s: for how long after this append the new ids count as duplicates.

        Raises:
            UnknownTopic, RecordTooLarge, InvalidArgument.
            RecordIdReused: the topic has had an id with another key or value.
            TableFull: the topic has too many ids in their window.
            OutcomeUnknown: no answer within the time limit. The records may have been appended.
        """
        from quorumlog.client.producing.deduplication import append_once

        return await append_once(self._table_calls, topic, records, window_s)

    async def newest(
        self, topic: str, key: bytes | str, *, topic_id: str | None = None
    ) -> VersionedRecord | None:
        """Return the newest record of ``key``, or None. Needs the topic setting ``key_index``.

        ``read_key`` also returns the earlier ones. If you only ever need the present values of
        keys, prefer a ``table``.
        """
        return await self._keyed_calls.reads_of(topic, topic_id).newest(as_bytes("key", key))

    def read_key(
        self,
        topic: str,
        key: bytes | str,
        start_version: int | None = None,
        *,
        reverse: bool = False,
        topic_id: str | None = None,
    ) -> AsyncGenerator[VersionedRecord, None]:
        """Return the records of ``key`` in the order of their versions. Needs the topic setting
        ``key_index``.

        Choose it for the history of one key, and ``newest`` for only its last record. Without the
        index, ``consumer(key=...)`` finds the records by a scan.

        Versions are missing where records were deleted.

        Args:
            start_version: the first version to return. None: the oldest, or with ``reverse`` the
                newest.
            reverse: return the newest record first.
        """
        return self._keyed_calls.records(
            topic, as_bytes("key", key), start_version, reverse, topic_id
        )

    def list_keys(
        self, topic: str, prefix: bytes | str = b"", *, topic_id: str | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Return the keys that have records and begin with ``prefix``, sorted by partition and key.
        Needs the topic setting ``key_index``."""
        return self._keyed_calls.keys(topic, as_bytes("prefix", prefix), topic_id)

    async def truncate_key(
        self,
        topic: str,
        key: bytes | str,
        before_version: int,
        *,
        fencing_token: int | None = None,
        topic_id: str | None = None,
    ) -> None:
        """Delete the records of ``key`` before ``before_version``. Needs the topic setting
        ``key_index``.

        They cannot be read by key any more. Consumers still get them. The newest record of the key
        always remains.

        Args:
            fencing_token: token of the lock under which this program writes.

        Raises:
            StaleFencingToken: the partition has a newer token. Nothing was deleted.
            UnknownTopic, TopicRecreated, InvalidArgument.
            OutcomeUnknown: no answer within the time limit. The records may still be deleted.
        """
        await self._keyed_calls.truncate(
            topic, as_bytes("key", key), before_version, fencing_token, topic_id
        )

    def event_store(
        self,
        topic: str,
        *,
        types: "EventTypes | None" = None,
        subject_keys: "SubjectKeys | PathArgument | None" = None,
        fencing_token: int | None = None,
    ) -> "AsyncTopicEventStore":
        """Return the event store in a topic. The topic is created with its first use, unless it
        exists.

        This is the usual way to get an event store. Unlike ``open_event_store``, it works at every
        address, and for several processes.

        Args:
            types: the classes of the events. None: events have plain data, such as dicts.
            subject_keys: the keys of subjects, see :meth:`EventStore.forget`: the path of a SQLite
                file, or another store for keys. None: events
                cannot have a subject.
            fencing_token: token of the lock under which this store appends, deletes and truncates.
                Once the topic has a newer token, these calls raise ``StaleFencingToken``.
        """
        from quorumlog.client.events.topic_log import AsyncTopicLog
        from quorumlog.client.events.topic_snapshots import AsyncTopicSnapshots
        from quorumlog.client.events.topic_store import AsyncTopicEventStore
        from quorumlog.eventstore.subjects import opened_keys

        store = AsyncTopicEventStore(
            AsyncTopicLog(self, topic, fencing_token),
            types,
            opened_keys(subject_keys),
            AsyncTopicSnapshots(self, topic),
            partial(self.queue, topic),
            partial(self.consumer, topic),
        )
        store._find_copies = partial(self._find_event_copies, topic)
        return store

    async def _find_event_copies(self, topic: str, stream: bytes) -> list[str]:
        from quorumlog.client.events.dead_letters import DeadLetterFinder

        finders = self._dead_letter_finders
        if topic not in finders:
            finders[topic] = DeadLetterFinder(self, self.list_topics, self.consumer, topic)
        return await finders[topic].find(stream)

    def consumer(
        self,
        topic: str | Sequence[str],
        *,
        group: str | None = None,
        checkpoint: str | None = None,
        partitions: Sequence[int] | None = None,
        start: Start | Mapping[int, Start] = "earliest",
        end: Start | Mapping[int, Start] | None = None,
        since: datetime | int | None = None,
        before: datetime | int | None = None,
        key: bytes | str | None = None,
        contains: bytes | str | None = None,
        follow: bool = True,
        codec: Codec[V] | None = None,
        auto_commit_s: float | Literal["default"] | None = "default",
        fencing_token: int | None = None,
        topic_id: str | None = None,
        on_assigned: "Callback | None" = None,
        on_revoked: "Callback | None" = None,
        on_lost: "Callback | None" = None,
        ttl_s: float = DEFAULT_TTL_S,
        instance: str | None = None,
        rejoin_s: float = DEFAULT_REJOIN_S,
        max_bytes: int = DEFAULT_FETCH_BYTES,
        prefetch_bytes: int = DEFAULT_PREFETCH_BYTES,
        retry_timeout_s: float = DEFAULT_RETRY_TIMEOUT_S,
    ) -> "AsyncConsumer[V]":
        """Return a consumer of one topic or several.

        Pass ``group`` for a service, whose processes share the partitions and continue where they
        stopped. Pass ``start`` and ``follow=False`` for a replay.

        The options from ``on_assigned`` to ``rejoin_s`` need a group. The callbacks run between
        records, in the thread or task that iterates. During ``work``, handlers of other partitions
        may run meanwhile. With asyncio, callbacks can be ``async def``.

        Args:
            topic: a name, or a list of up to 1,000. A name that ends with ``*`` is a prefix. It
                selects the topics that the client may read, but no tables, dead letters or
                snapshots. A consumer without an end looks for new ones every 5 s.
            group: share the partitions with the other members of this group, which stores the
                committed offsets. One member at a time reads each partition. A group takes no
                filters, ``partitions``, ``checkpoint``, ``topic_id`` or ``start`` by partition.
            checkpoint: name under which a consumer without a group commits in each of its topics.
            partitions: read only these partitions of one topic.
            start: where to begin if nothing is committed: ``earliest``, ``latest`` or a time. For
                one topic, also an offset, or a dict by partition. Partitions that it does not name
                begin at ``earliest``.
            end: where to stop, in the same form; in a group only ``latest``. An offset is the first
                one that is not returned; ``latest`` and a time mean the records that exist when the
                consumer is opened. Partitions that a dict does not name stop at ``latest``.
            since, before: return only records whose event time is at or after ``since``, and before
                ``before``: a datetime with a time zone, or milliseconds since 1970.
            key: return only records with this key.
            contains: return only records whose stored value contains these bytes or this text.
            follow: wait for new records at the end of the log, and for an offset in ``end``.
                Otherwise a member ends when its group has read the records that exist when it is
                opened.
            codec: decodes values, for example ``quorumlog.JSON``. Without it, values are bytes.
            auto_commit_s: how a loop over a group or a checkpoint commits. Without it, only
                ``work`` can read, and any other read raises ``InvalidArgument``. None: the program
                calls ``commit``. A number: Kafka's rule, by which a record counts as finished once
                the program asks for more, and is committed at this interval.
            fencing_token: token of the lock under which the checkpoint is committed.
            topic_id: id of the topic that the offsets in ``start`` and ``end`` belong to.
            on_assigned: is called with new partitions, before their first record.
            on_revoked: is called with partitions before they move to another member, and at the
                end. It may take its time, and commit.
            on_lost: is called with partitions that other members may have already.
            ttl_s: the partitions move this long after the process has died or is cut off.
            instance: the name of a static member. When it leaves, its partitions wait for
                ``rejoin_s`` for the next member with this name.
            max_bytes: approximate size of the server's messages.
            prefetch_bytes: maximum size of the records that wait in memory, for each partition.
                All partitions share 48 MiB, or this size if it is larger.
            retry_timeout_s: a read raises ``Unavailable`` if a partition cannot be read, or the
                group cannot be rejoined, for this long.
        """
        from quorumlog.client.consuming.consumer import AsyncConsumer
        from quorumlog.client.consuming.mode import ConsumerOptions, checked_topics
        from quorumlog.log.filtering.read_filter import ReadFilter

        topics, only_topic = checked_topics(topic)
        options = ConsumerOptions(
            topics=topics,
            topic=only_topic,
            group=group,
            checkpoint=checkpoint,
            partitions=partitions,
            start=start,
            end=end,
            read_filter=ReadFilter.of(since, before, key, contains),
            follow=follow,
            codec=codec,
            auto_commit_s=auto_commit_s,
            fencing_token=fencing_token,
            topic_id=topic_id,
            on_assigned=on_assigned,
            on_revoked=on_revoked,
            on_lost=on_lost,
            ttl_s=ttl_s,
            instance=instance,
            rejoin_s=rejoin_s,
            max_bytes=max_bytes,
            prefetch_bytes=prefetch_bytes,
            retry_timeout_s=retry_timeout_s,
        )
        if group is None:
            return AsyncConsumer(self._standalone_mode(options))
        from quorumlog.client.groups.consumer import GroupMode

        mode = GroupMode(options, self._groups)
        return AsyncConsumer(mode, mode.member)

    def _standalone_mode(self, options: "ConsumerOptions[V]") -> "StandaloneMode[V]":
        from quorumlog.client.consuming.standalone import StandaloneMode
        from quorumlog.client.consuming.topic_finder import TopicFinder

        timeout_s = self._request_timeout_s
        finder = TopicFinder(options.topics, self.list_topics, self._leader_calls, timeout_s)
        mode = StandaloneMode(
            options,
            self._reader_services,
            finder,
            timeout_s,
            on_closed=lambda closed: self._consumers.pop(closed, None),
        )
        self._consumers[mode] = None
        return mode

    def queue(
        self,
        topic: str,
        group: str,
        *,
        max_attempts: int = 5,
        ordered: bool = False,
        start: Start = "earliest",
        ttl_s: float = DEFAULT_TTL_S,
        codec: Codec[V] | None = None,
    ) -> "AsyncQueue[V]":
        """Return a work queue: each record goes to one queue consumer, until it is accepted.

        Choose it for jobs that succeed, fail or wait one by one, with any number of workers. To
        process each partition in order, prefer ``consumer(group=...)``.

        The consumer that has joined last decides ``max_attempts`` and ``ordered`` for the group.

        Args:
            max_attempts: a record becomes a dead letter after this number of deliveries.
            ordered: deliver a record only when the earlier ones with its key are finished.
            start: where the group begins in a topic that it has never read.
            ttl_s: a consumer's jobs are delivered again this long after its process has died or
                is cut off. While it runs, it keeps them without a limit.
            codec: decodes values, for example ``quorumlog.JSON``. Without it, values are bytes.
        """
        from quorumlog.client.groups.joining import checked_name, checked_ttl
        from quorumlog.client.groups.queue import AsyncQueue, QueueOptions
        from quorumlog.protocol.group_keys import QueueSettings
        from quorumlog.protocol.pending_jobs import MAX_ATTEMPTS

        start_message(start)  # raises for an invalid start
        settings = QueueSettings(
            checks.number("max_attempts", max_attempts, 1, MAX_ATTEMPTS), ordered
        )
        options = QueueOptions(start, settings, checked_ttl(ttl_s), codec)
        return AsyncQueue(self._groups, topic, checked_name("group", group), options)

    def group(self, name: str) -> "AsyncGroup":
        """Return a consumer group or a queue, to describe, reset or delete it. To read as a member,
        use ``consumer(group=...)`` or ``queue``."""
        from quorumlog.client.groups.admin import AsyncGroup

        return AsyncGroup(self._groups, checks.text("group", name))

    async def list_groups(self) -> "dict[str, Kind]":
        """Return the names of all groups, each with its kind: ``consumer`` or ``queue``."""
        from quorumlog.client.groups.admin import list_groups

        return await list_groups(self._groups)

    async def _dead_letter_producer(self, topic: str) -> "AsyncProducer[bytes]":
        from quorumlog.protocol.table_limits import MAX_DELIVERY_BYTES

        try:  # first, because the caller may lack the permission to create topics
            await self._leader_calls.identify(topic, self._request_timeout_s)
        except UnknownTopic:
            await self.create_topic(topic, exist_ok=True)
        else:
            is_compacted = False
            with suppress(QuorumlogError):  # it may only be allowed to write
                is_compacted = (await self._topic_config(topic)).cleanup == "compact"
            if is_compacted:
                raise InvalidArgument(
                    f"topic {topic!r} is compacted, so it would keep only the last dead letter of "
                    "each key: choose another `dead_letter_topic`"
                )
        producer: AsyncProducer[bytes] = self.producer(topic)
        producer._engine.allow_records_of(MAX_DELIVERY_BYTES)
        return producer

    async def fetch(
        self,
        topic: str,
        partition: int,
        start: Start = "earliest",
        *,
        max_bytes: int = DEFAULT_FETCH_BYTES,
        max_wait_s: float = 0.0,
        topic_id: str | None = None,
    ) -> "list[ConsumedBatch]":
        """Return about ``max_bytes`` of batches of a partition, beginning at ``start``; at least
        one.

        Choose it for a single read at a known offset. To keep reading, prefer ``consumer``, which
        reads ahead and tracks its position.

        At the end of the log, wait up to ``max_wait_s`` (at most an hour) for new records, then
        return an empty list. Offsets that compaction has removed are skipped, also at the end of
        the log.

        Raises:
            UnknownTopic, TopicRecreated, PartitionOutOfRange, OffsetOutOfRange.
            ProtocolError: the records arrived damaged.
        """
        with hooks.tracer.receive(topic, partition) as span:
            batches = await self._fetch_calls.fetch(
                topic, partition, start, max_bytes, max_wait_s, topic_id
            )
            span.received(batches)
        return batches

    async def offset(
        self, topic: str, partition: int, start: Start, *, topic_id: str | None = None
    ) -> int:
        """Return the present offset of ``start`` in a partition. For the first offset and the end
        of all partitions, use ``offsets``."""
        return await self._fetch_calls.offset(topic, partition, start, topic_id)

    async def offsets(self, topic: str) -> dict[int, OffsetRange]:
        """Return the first offset and the end of each partition, as their leaders know them."""
        return await self._fetch_calls.offsets(topic)

    async def lost_offsets(self, topic: str, partition: int) -> list[range]:
        """Return the offsets that recoveries and repairs have given up at the partition's end.

        Consumers pass them as they pass compacted records. A program that has processed a record
        in one of these ranges has seen history that the partition no longer has.
        """
        return await self._fetch_calls.lost_offsets(topic, partition)

    # ------------------------------------------------------------------------------ client state

    async def fence(
        self, topic: str, partition: int, token: int, *, topic_id: str | None = None
    ) -> int:
        """Refuse all writes to a partition that have an older fencing token than ``token``.

        Call this after acquiring a lock and before reading the last records of its previous holder:
        that holder can append nothing more. Returns the newest token.

        Raises:
            StaleFencingToken: the partition has a newer token.
            UnknownTopic, TopicRecreated, PartitionOutOfRange, InvalidArgument, OutcomeUnknown.
        """
        return await self._client_state.fence(topic, partition, token, topic_id)

    async def fencing_token(self, topic: str, partition: int) -> int:
        """Return the newest fencing token of a partition, 0 if it has none."""
        return await self._client_state.fencing_token(topic, partition)

    async def commit_checkpoint(
        self,
        topic: str,
        name: str,
        positions: Mapping[int, int],
        *,
        rewind: bool = False,
        fencing_token: int | None = None,
        topic_id: str | None = None,
    ) -> dict[int, int]:
        """Store the offsets to continue from, by partition, under ``name``. Returns the stored
        offsets.

        Choose it to set a checkpoint without reading. A consumer with ``checkpoint=`` stores its
        own position with ``commit`` or ``work``.

        The checkpoint is replicated and durable when this returns. It moves back only with
        ``rewind``. Each partition is committed separately, so some may be stored when an error is
        raised.

        Args:
            fencing_token: token of the lock under which this program commits. A partition has one
                token for commits and appends.

        Raises:
            StaleFencingToken: a partition has a newer token. Its checkpoint is unchanged.
            InvalidArgument: ``name`` must have 1 to 200 bytes; a partition has at most 1,000
                checkpoints.
            OffsetOutOfRange: an offset is beyond the last committed record.
            UnknownTopic, TopicRecreated, PartitionOutOfRange, OutcomeUnknown.
        """
        return await self._client_state.commit(
            topic, name, positions, rewind, topic_id, fencing_token
        )

    async def checkpoints(self, topic: str) -> dict[str, dict[int, int]]:
        """Return all checkpoints of a topic: by name, the offset of each partition.

        Raises:
            UnknownTopic.
        """
        return await self._client_state.checkpoints(topic)

    async def forget_checkpoint(self, topic: str, name: str) -> None:
        """Delete a checkpoint from all partitions of a topic, if it exists.

        Raises:
            UnknownTopic.
        """
        await self._client_state.forget(topic, name)

    def _port_of(self, name: str) -> "TablePort":
        from quorumlog.client.tables import ClusterTable

        return ClusterTable(self._table_calls, name)
