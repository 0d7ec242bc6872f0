"""``Client``: the client for programs without asyncio.

Each method runs the method of ``AsyncClient`` with the same name in the event loop of a background
thread, and waits for it. On a shared directory, the most frequent calls run in the calling thread
instead (docs/design/embedded.md).
"""

import os
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Final, Literal
from weakref import WeakSet

from quorumlog._base.runtime.affinity import at_fork, check_running
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._base.runtime.program_end import is_failure
from quorumlog._base.runtime.system import PathArgument, absolute_path
from quorumlog.client.admin.cluster import Config
from quorumlog.client.admin.quotas import ClientsInfo, QuotaInfo
from quorumlog.client.client import AsyncClient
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
    LAST_DELIVERY_S,
)
from quorumlog.client.metrics import ClientMetrics
from quorumlog.client.models import OffsetRange, RecordMetadata, TopicInfo
from quorumlog.client.parts import part
from quorumlog.client.transport import AddressedConnector, Connector
from quorumlog.codec import Codec
from quorumlog.coordination.blocking.coordinator import Coordinator
from quorumlog.errors import Closed, WrongContext
from quorumlog.log.format.compression import DEFAULT_LEVEL
from quorumlog.types import (
    Appended,
    CheckpointMove,
    Conditions,
    RecordLike,
    Start,
    V,
    VersionedRecord,
)

if TYPE_CHECKING:
    from quorumlog._shared.net.tls.settings import Tls
    from quorumlog._shared.permissions.answers import Decision, Identity
    from quorumlog.client.admin.models import BalanceInfo, ClusterInfo, ClusterSettings, StopInfo
    from quorumlog.client.admin.permissions import Permissions
    from quorumlog.client.blocking.consumer import Consumer
    from quorumlog.client.blocking.producer import Producer
    from quorumlog.client.blocking.queue import Queue
    from quorumlog.client.blocking.topic_log import TopicLog, TopicSnapshots
    from quorumlog.client.blocking.topic_store import TopicEventStore
    from quorumlog.client.consuming.consumed import ConsumedBatch
    from quorumlog.client.consuming.mode import Callback
    from quorumlog.client.groups.admin import Group, Kind
    from quorumlog.client.producing.deduplication import AppendedOnce
    from quorumlog.eventstore.event_types import EventTypes
    from quorumlog.eventstore.subject_keys import SubjectKeys


class Client(Coordinator):
    """The synchronous client, which creates topics, and returns producers, consumers, queues,
    tables, locks and event stores.

    Prefer ``quorumlog.connect`` to this constructor, which takes only the ``host:port`` of nodes.
    Use the client in a ``with`` statement.

    Several threads can share it. The arguments are those of ``AsyncClient``.
    """

    def __init__(
        self,
        *servers: str,
        tls: "Tls | None" = None,
        token: PathArgument | None = None,
        connector: Connector | None = None,
        request_timeout_s: float = DEFAULT_REQUEST_TIMEOUT_S,
        connect_timeout_s: float = DEFAULT_CONNECT_TIMEOUT_S,
        metrics: ClientMetrics | None = None,
    ) -> None:
        if isinstance(token, os.PathLike):
            from pathlib import Path

            token = Path(absolute_path("token", token))  # the child of a fork needs it again
        self._make_client = partial(
            AsyncClient,
            *servers,
            tls=tls,
            token=token,
            request_timeout_s=request_timeout_s,
            connect_timeout_s=connect_timeout_s,
            metrics=metrics,
        )
        self._client = self._make_client(connector=connector)
        # gRPC does not survive a fork, and the data of memory: stays in its process.
        self._new_connector = (
            connector.reopen if isinstance(connector, AddressedConnector) else None
        )
        self._make_background: partial[BackgroundLoop]
        if isinstance(connector, AddressedConnector):
            self._make_background = partial(
                BackgroundLoop,
                reopens_handles=self._new_connector is not None,
                has_direct_calls=connector.has_direct_calls,
                borrow=connector.node_thread,
            )
        else:
            from quorumlog._shared.net.loop_pool import GRPC_LOOPS

            self._make_background = partial(BackgroundLoop, pool=GRPC_LOOPS)
        self._background = self._make_background(self._client._close_dropped)
        if self._new_connector is not None:
            _directory_clients.add(self)

    def _reopen(self) -> None:
        """Replace all state in the child of a fork. Nothing connects before the next call."""
        if self._new_connector is None:
            return
        background, client = self._background, self._client
        self._client = self._make_client(connector=self._new_connector())
        self._background = self._make_background(self._client._close_dropped)
        vars(self).pop("permissions", None)
        self._background.take_over(background, client)

    @part
    def permissions(self) -> "Permissions":
        """The tokens and rules of the cluster."""
        from quorumlog.client.admin.permissions import Permissions

        return Permissions(self._client.permissions, self._background)

    def _async_locks(self) -> AsyncClient:
        return self._client

    def __enter__(self) -> "Client":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._close_and_report(has_failed=is_failure(error))

    def close(self) -> None:
        """Deliver the records of open producers, and close everything. Can be called again.

        The records get the ``delivery_timeout_s`` of their producers. During an exception, or if
        this call is interrupted, they get 5 s, and a ``RuntimeWarning`` says how many were not
        delivered. Other calls that are in progress raise ``Closed``.

        Raises:
            OutcomeUnknown: records are missing whose errors no call, future or callback has passed
                on. The client is closed nevertheless.
        """
        self._close_and_report(has_failed=is_failure(sys.exception()))

    def _close_and_report(self, *, has_failed: bool) -> None:
        try:
            self._close(is_patient=not has_failed)
        except BaseException:
            self._client._report_losses(has_failed=True)
            raise
        self._client._report_losses(has_failed=has_failed)

    def _close(self, *, is_patient: bool) -> None:
        try:
            self._close_producers(is_patient=is_patient)
        except BaseException:
            self._close_producers(is_patient=False)  # nothing could deliver the records later
            raise
        finally:
            self._client._release_connector()  # a client without a call has no event loop
            self._background.close(self._client._close())

    def _close_producers(self, *, is_patient: bool) -> None:
        """A step of its own, so that it leaves the members of groups their time to commit."""
        unfinished = [each for each in self._client._producers if each.is_unfinished]
        if not unfinished:
            return
        timeout_s = 2 * LAST_DELIVERY_S  # a callback may block the event loop
        if is_patient:
            timeout_s += max(each.delivery_timeout_s for each in unfinished)
        # Not a future, whose lock the exception of a signal handler can leave held.
        running = threading.Lock()
        running.acquire()

        async def close() -> None:
            try:
                await self._client._close_producers(is_patient=is_patient)
            finally:
                running.release()

        with suppress(Closed, WrongContext):
            self._background.start(close())
            running.acquire(timeout=min(timeout_s, threading.TIMEOUT_MAX))

    def event_store(
        self,
        topic: str,
        *,
        types: "EventTypes | None" = None,
        subject_keys: "SubjectKeys | PathArgument | None" = None,
        fencing_token: int | None = None,
    ) -> "TopicEventStore":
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
        check_running("this client")
        from quorumlog.client.blocking.topic_store import TopicEventStore
        from quorumlog.eventstore.subjects import opened_keys

        store = TopicEventStore(
            self._topic_log(topic, fencing_token),
            types,
            opened_keys(subject_keys),
            self._topic_snapshots(topic),
            partial(self.queue, topic),
            partial(self.consumer, topic),
        )
        store._find_copies = partial(self._find_event_copies, topic)
        return store

    def _find_event_copies(self, topic: str, stream: bytes) -> list[str]:
        return self._background.run(self._client._find_event_copies(topic, stream))

    def _topic_snapshots(self, topic: str) -> "TopicSnapshots":
        from quorumlog.client.blocking.topic_log import TopicSnapshots
        from quorumlog.client.events.topic_snapshots import AsyncTopicSnapshots

        snapshots = TopicSnapshots(AsyncTopicSnapshots(self._client, topic), self._background)
        return self._background.register(snapshots, partial(self._topic_snapshots, topic))

    def _topic_log(self, topic: str, fencing_token: int | None) -> "TopicLog":
        from quorumlog.client.blocking.topic_log import TopicLog
        from quorumlog.client.events.topic_log import AsyncTopicLog

        log = TopicLog(AsyncTopicLog(self._client, topic, fencing_token), self._background)
        return self._background.register(log, partial(self._topic_log, topic, fencing_token))

    def append_at(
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
        return self._background.run(
            self._client.append_at(
                topic, partition, offset, records, fencing_token=fencing_token, topic_id=topic_id
            )
        )

    def append_keyed(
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
        return self._background.run_direct(
            self._client.append_keyed(
                topic,
                records,
                expected=expected,
                expected_end=expected_end,
                partition=partition,
                fencing_token=fencing_token,
                checkpoint=checkpoint,
                topic_id=topic_id,
            )
        )

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def create_topic(
        self,
        name: str,
        partitions: int = 1,
        replicas: int = 0,
        fsync: str | None = None,
        exist_ok: bool = False,
        *,
        config: Config | None = None,
        retention_ms: int | None = None,
        retention_bytes: int | None = None,
        retention_records: int | None = None,
        segment_bytes: int | None = None,
        cleanup: str | None = None,
        assignments: Sequence[Sequence[str]] = (),
    ) -> TopicInfo:
        """Create a topic, and return it once it can be used.

        Args:
            replicas: number of replicas of each partition. 0: three. In a smaller cluster, the
                topic gets them as nodes join. Two survive no failure: see ``warnings`` of the
                result.
            fsync: ``always``, the default, or ``interval``, see :class:`TopicConfig`.
            exist_ok: if the topic exists, return it unchanged. It still raises ``TopicExists`` if
                the topic has fewer partitions, or was created with another retention, cleanup or
                weaker ``fsync`` than this call states. Later changes of the topic are accepted.
            config: a :class:`TopicConfig`, or a dict with some of its fields.
            retention_ms, retention_bytes, retention_records, segment_bytes, cleanup: these settings
                as arguments. Newer settings are only in ``config``.
            assignments: for each partition, the ids of its nodes, with the preferred leader first.
                Balancing leaves these partitions there. Empty: the cluster chooses.

        Raises:
            TopicExists, InvalidArgument.
            NodeTooOld: no node that answers knows one of the settings.
            OutcomeUnknown: no answer within the time limit. The topic may have been created.
        """
        return self._background.run(
            self._client.create_topic(
                name,
                partitions,
                replicas,
                fsync,
                exist_ok,
                config=config,
                retention_ms=retention_ms,
                retention_bytes=retention_bytes,
                retention_records=retention_records,
                segment_bytes=segment_bytes,
                cleanup=cleanup,
                assignments=assignments,
            )
        )

    def alter_topic(
        self,
        name: str,
        partitions: int | None = None,
        fsync: str | None = None,
        *,
        config: Config | None = None,
        retention_ms: int | None = None,
        retention_bytes: int | None = None,
        retention_records: int | None = None,
        segment_bytes: int | None = None,
        cleanup: str | None = None,
        replicas: int | None = None,
        force: bool = False,
        assignments: Sequence[Sequence[str]] = (),
    ) -> TopicInfo:
        """Change the settings that are given, and keep the others.

        The arguments are those of :meth:`create_topic`. A dict as ``config`` changes the fields
        that it names. Partitions can be added but not removed. After that, most keys belong to
        another partition. ``assignments`` has only the added partitions. Replicas are created and
        deleted in the background.

        Raises:
            UnsafeChange: without ``force``, if the change adds partitions to a keyed or compacted
                topic, would harm an event store, or could delete unfinished, redriven dead letters.
        """
        return self._background.run(
            self._client.alter_topic(
                name,
                partitions,
                fsync,
                config=config,
                retention_ms=retention_ms,
                retention_bytes=retention_bytes,
                retention_records=retention_records,
                segment_bytes=segment_bytes,
                cleanup=cleanup,
                replicas=replicas,
                force=force,
                assignments=assignments,
            )
        )

    def delete_topic(self, name: str, *, force: bool = False) -> None:
        """Delete a topic and all of its records.

        :meth:`undelete_topic` can bring it back within the cluster's ``keep_deleted_s``, unless it
        is a table.

        Raises:
            UnknownTopic.
            UnsafeChange: the topic is protected. Without ``force``, also if it is a table on which
                something depends, such as an undelivered transaction or the holder of a lock, or if
                it has unfinished, redriven dead letters.
        """
        self._background.run(self._client.delete_topic(name, force=force))

    def undelete_topic(
        self, name: str, *, topic_id: str | None = None, new_name: str | None = None
    ) -> TopicInfo:
        """Bring back a deleted topic with its records, settings and id.

        Args:
            topic_id: chooses among deleted topics with this name. None: the one deleted last.
            new_name: for when another topic has its name now. Groups then have no positions in it.

        Raises:
            NotFound: no such topic is kept. TopicExists.
            UnsafeChange: too many of its nodes were removed since.
        """
        return self._background.run(
            self._client.undelete_topic(name, topic_id=topic_id, new_name=new_name)
        )

    def purge_topic(self, name: str, *, topic_id: str | None = None) -> None:
        """Delete the records of the deleted topics with this name permanently, or of the one with
        ``topic_id``. A topic that exists is not changed.

        Raises:
            NotFound: no such topic is kept.
        """
        self._background.run(self._client.purge_topic(name, topic_id=topic_id))

    def delete_before(
        self,
        topic: str,
        partition: int,
        offset: int,
        *,
        topic_id: str | None = None,
        force: bool = False,
    ) -> int:
        """Delete the records of a partition before ``offset`` permanently, on all replicas.

        Returns the first offset of the partition after that. Disk space is released in the
        background.

        Raises:
            UnknownTopic, PartitionOutOfRange.
            OffsetOutOfRange: ``offset`` is beyond the last committed record. Nothing was deleted.
            UnsafeChange: without ``force``, if the topic holds an event store, or if redriven dead
                letters before ``offset`` are not finished.
            TopicRecreated: ``offset`` belongs to a topic that was deleted and created again.
            OutcomeUnknown: no answer within the time limit. The records may still be deleted.
        """
        return self._background.run(
            self._client.delete_before(topic, partition, offset, topic_id=topic_id, force=force)
        )

    def describe_topic(self, name: str, *, usage: bool = False) -> TopicInfo:
        """Return a topic with its partitions, their leaders and the state of their replicas.

        Offsets are exact for the partitions that the answering node leads.

        Args:
            usage: ask all nodes for its ``size_bytes`` and ``rates``, for two seconds at most.

        Raises:
            UnknownTopic.
        """
        return self._background.run(self._client.describe_topic(name, usage=usage))

    def list_topics(self, *, usage: bool = False, deleted: bool = False) -> list[TopicInfo]:
        """Return all topics, sorted by name.

        Args:
            usage: as in :meth:`describe_topic`, but ``rates`` has only the newest interval.
                Without it, no other node is asked, so the leader of a partition with a ``term`` of
                0 is only the preferred one.
            deleted: return the deleted topics that can be brought back instead.
        """
        return self._background.run(self._client.list_topics(usage=usage, deleted=deleted))

    def cluster_status(self) -> "ClusterInfo":
        """Return the nodes of the cluster, their state, and all that needs an operator.

        If the node that answers cannot reach a majority, other nodes are asked as well, and the
        most complete answer is returned.
        """
        return self._background.run(self._client.cluster_status())

    def can_stop(self, node: str, *, allow_unavailable: bool = False) -> "StopInfo":
        """Return whether ``node`` (name or id) can be stopped now without interrupting the cluster.

        That is the case when each of its partitions, and the cluster's metadata, has a majority of
        voters without it that are in sync and can accept records. The answer is valid at this
        moment and reserves nothing: stop one node at a time.

        Args:
            allow_unavailable: accept that partitions with one or two replicas are unavailable
                meanwhile.

        Raises:
            NotFound: there is no such node.
        """
        return self._background.run(
            self._client.can_stop(node, allow_unavailable=allow_unavailable)
        )

    def plan_balance(self) -> "BalanceInfo":
        """Return the moves that would spread replicas and leaders evenly. This changes nothing.

        The cluster makes them by itself while its setting ``balance`` is on.
        """
        return self._background.run(self._client.plan_balance())

    def assign_replicas(
        self, topic: str, partition: int, replicas: Sequence[str], *, pin: bool = True
    ) -> TopicInfo:
        """Move the replicas of a partition to these nodes (names or ids). The first one becomes the
        leader.

        Returns when the move is recorded. ``describe_topic`` shows ``wanted`` until it is complete.
        With ``pin``, balancing leaves the partition there. To cancel a move, pass the present
        ``replicas`` of the partition.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotFound, InvalidArgument.
            UnsafeChange: the partition would lose its majority, or a disk has no room for it.
        """
        return self._background.run(
            self._client.assign_replicas(topic, partition, replicas, pin=pin)
        )

    def add_voter(self, node: str) -> tuple[str, ...]:
        """Let ``node`` (name or id) vote on the cluster's metadata. Returns all voters."""
        return self._background.run(self._client.add_voter(node))

    def remove_node(self, node: str, replacement: str | None = None) -> int:
        """Remove ``node`` (name or id) from the cluster permanently.

        Its replicas move to ``replacement``, or to the nodes that have the fewest. Returns the
        number of partitions that move. The node is removed when ``cluster_status`` does not list it
        any more. Its id cannot join again.

        Raises:
            NotFound.
            UnsafeChange: records or a majority would be lost, or there is no node to move to.
        """
        return self._background.run(self._client.remove_node(node, replacement))

    def drain_node(self, node: str, *, undo: bool = False, replicas: bool = False) -> int:
        """Keep leaderships off ``node`` (name or id). Returns the number of partitions that move.

        Args:
            undo: allow leaderships and replicas on the node again.
            replicas: move its replicas to other nodes as well.

        Raises:
            NotFound.
            UnsafeChange: see :meth:`remove_node`.
        """
        return self._background.run(self._client.drain_node(node, undo=undo, replicas=replicas))

    def alter_cluster(
        self,
        *,
        replace_failed_after_s: int | None = None,
        metadata_voters: int | None = None,
        balance: bool | None = None,
        keep_deleted_s: int | None = None,
        expire_groups_after_s: int | None = None,
    ) -> "ClusterSettings":
        """Change the settings of the cluster that are given. Returns all settings.

        Args:
            replace_failed_after_s: create the replicas of a failed node on other nodes after this
                time, 5 to 604800. 0: never.
            metadata_voters: number of nodes that vote on the cluster's metadata, 3 or 5. 0: the
                cluster chooses.
            balance: whether the cluster spreads replicas and preferred leaders by itself.
            keep_deleted_s: the time for which a topic that is deleted from now on can be brought
                back, up to a year.
            expire_groups_after_s: delete a consumer group with its positions after this time
                without members and commits, 60 or more. 0: never.

        Raises:
            InvalidArgument: a value is out of range, or a node runs a release without this setting.
        """
        return self._background.run(
            self._client.alter_cluster(
                replace_failed_after_s=replace_failed_after_s,
                metadata_voters=metadata_voters,
                balance=balance,
                keep_deleted_s=keep_deleted_s,
                expire_groups_after_s=expire_groups_after_s,
            )
        )

    def raise_feature_level(self) -> str:
        """Let an upgraded cluster use the formats of its new release. Returns the feature level.

        This cannot be undone: no node can run an earlier release afterwards. A repeated call
        changes nothing.

        Raises:
            UnsafeChange: a node is down or runs an earlier release.
        """
        return self._background.run(self._client.raise_feature_level())

    def transfer_leadership(self, topic: str, partition: int, target: str | None = None) -> str:
        """Transfer the leadership of a partition to node ``target``, or to its best follower.

        Returns the id of the new leader.
        """
        return self._background.run(self._client.transfer_leadership(topic, partition, target))

    def set_quota(
        self,
        subject: str,
        *,
        stored_bytes: int | None = None,
        partitions: int | None = None,
        groups: int | None = None,
        write_bytes_s: int | None = None,
        read_bytes_s: int | None = None,
        requests_s: int | None = None,
        connections: int | None = None,
    ) -> None:
        """Set limits of a quota. -1 means no limit, and None keeps the present value.

        The first three are for the whole cluster, and the others for each node. A rate slows
        callers down. Beyond another limit, calls raise ``QuotaExceeded``.

        Args:
            subject: ``principal:NAME``, ``prefix:TEXT`` for the topics, tables and groups whose
                names begin with it, or ``principal:*`` for the default of each principal.
        """
        self._background.run(
            self._client.set_quota(
                subject,
                stored_bytes=stored_bytes,
                partitions=partitions,
                groups=groups,
                write_bytes_s=write_bytes_s,
                read_bytes_s=read_bytes_s,
                requests_s=requests_s,
                connections=connections,
            )
        )

    def delete_quota(self, subject: str) -> None:
        """Delete a quota. Raises NotFound."""
        self._background.run(self._client.delete_quota(subject))

    def list_quotas(self) -> list[QuotaInfo]:
        """Return all quotas with their use, and up to 1000 principals that use the default."""
        return self._background.run(self._client.list_quotas())

    def list_clients(self, *, principal: str | None = None, limit: int = 1000) -> ClientsInfo:
        """Return the connections of clients to all nodes.

        A connection of gRPC or HTTP is listed until 10 s after its last request or stream.

        Args:
            principal: only the connections of this one.
            limit: at most 10,000. With 0, this only counts, which needs ``describe`` on
                ``cluster`` instead of ``manage``.
        """
        return self._background.run(self._client.list_clients(principal=principal, limit=limit))

    def backup(self, path: PathArgument, *, keys: PathArgument | None = None) -> None:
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
        self._background.run(self._client.backup(path, keys=keys))

    def scavenge_topic(self, name: str, *, timeout_s: float | None = None) -> None:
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
        self._background.run(self._client.scavenge_topic(name, timeout_s=timeout_s))

    def whoami(self) -> "Identity":
        """Return the principal of this client. Raises Unauthenticated for an invalid token."""
        return self._background.run(self._client.whoami())

    def can_i(self, operation: str, resource: str) -> "Decision":
        """Return whether this client may do ``operation``, such as ``read``, on ``resource``, such
        as ``topic:orders``.
        """
        return self._background.run(self._client.can_i(operation, resource))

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
    ) -> "Producer[V]":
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
        check_running("this client")
        made = self._client.producer(
            topic,
            batch_bytes=batch_bytes,
            buffer_bytes=buffer_bytes,
            delivery_timeout_s=delivery_timeout_s,
            compression=compression,
            compression_level=compression_level,
            fencing_token=fencing_token,
            topic_id=topic_id,
            codec=codec,
            partitioner=partitioner,
        )
        from quorumlog.client.blocking.producer import Producer

        again = partial(
            self.producer,
            topic,
            batch_bytes=batch_bytes,
            buffer_bytes=buffer_bytes,
            delivery_timeout_s=delivery_timeout_s,
            compression=compression,
            compression_level=compression_level,
            fencing_token=fencing_token,
            topic_id=topic_id,
            codec=codec,
            partitioner=partitioner,
        )
        return self._background.register(Producer(made, self._background), again)

    def append_once(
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
        return self._background.run(self._client.append_once(topic, records, window_s=window_s))

    def newest(
        self, topic: str, key: bytes | str, *, topic_id: str | None = None
    ) -> VersionedRecord | None:
        """Return the newest record of ``key``, or None. Needs the topic setting ``key_index``.

        ``read_key`` also returns the earlier ones. If you only ever need the present values of
        keys, prefer a ``table``.
        """
        return self._background.run(self._client.newest(topic, key, topic_id=topic_id))

    def read_key(
        self,
        topic: str,
        key: bytes | str,
        start_version: int | None = None,
        *,
        reverse: bool = False,
        topic_id: str | None = None,
    ) -> Iterator[VersionedRecord]:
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
        return self._background.iterate(
            self._client.read_key(topic, key, start_version, reverse=reverse, topic_id=topic_id),
            direct=True,
        )

    def list_keys(
        self, topic: str, prefix: bytes | str = b"", *, topic_id: str | None = None
    ) -> Iterator[bytes]:
        """Return the keys that have records and begin with ``prefix``, sorted by partition and key.
        Needs the topic setting ``key_index``.
        """
        return self._background.iterate(self._client.list_keys(topic, prefix, topic_id=topic_id))

    def truncate_key(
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
        self._background.run(
            self._client.truncate_key(
                topic, key, before_version, fencing_token=fencing_token, topic_id=topic_id
            )
        )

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
    ) -> "Consumer[V]":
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
        check_running("this client")
        made = self._client.consumer(
            topic,
            group=group,
            checkpoint=checkpoint,
            partitions=partitions,
            start=start,
            end=end,
            since=since,
            before=before,
            key=key,
            contains=contains,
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
        from quorumlog.client.blocking.consumer import Consumer

        return Consumer(made, self._background)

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
    ) -> "Queue[V]":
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
        check_running("this client")
        made = self._client.queue(
            topic,
            group,
            max_attempts=max_attempts,
            ordered=ordered,
            start=start,
            ttl_s=ttl_s,
            codec=codec,
        )
        from quorumlog.client.blocking.queue import Queue

        again = partial(
            self.queue,
            topic,
            group,
            max_attempts=max_attempts,
            ordered=ordered,
            start=start,
            ttl_s=ttl_s,
            codec=codec,
        )
        return self._background.register(Queue(made, self._background), again)

    def group(self, name: str) -> "Group":
        """Return a consumer group or a queue, to describe, reset or delete it. To read as a member,
        use ``consumer(group=...)`` or ``queue``.
        """
        check_running("this client")
        made = self._client.group(name)
        from quorumlog.client.groups.admin import Group

        again = partial(self.group, name)
        return self._background.register(Group(made, self._background), again)

    def list_groups(self) -> "dict[str, Kind]":
        """Return the names of all groups, each with its kind: ``consumer`` or ``queue``."""
        return self._background.run(self._client.list_groups())

    def fetch(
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
        return self._background.run(
            self._client.fetch(
                topic,
                partition,
                start,
                max_bytes=max_bytes,
                max_wait_s=max_wait_s,
                topic_id=topic_id,
            )
        )

    def offset(
        self, topic: str, partition: int, start: Start, *, topic_id: str | None = None
    ) -> int:
        """Return the present offset of ``start`` in a partition. For the first offset and the end
        of all partitions, use ``offsets``.
        """
        return self._background.run(self._client.offset(topic, partition, start, topic_id=topic_id))

    def offsets(self, topic: str) -> dict[int, OffsetRange]:
        """Return the first offset and the end of each partition, as their leaders know them."""
        return self._background.run(self._client.offsets(topic))

    def lost_offsets(self, topic: str, partition: int) -> list[range]:
        """Return the offsets that recoveries and repairs have given up at the partition's end.

        Consumers pass them as they pass compacted records. A program that has processed a record
        in one of these ranges has seen history that the partition no longer has.
        """
        return self._background.run(self._client.lost_offsets(topic, partition))

    def fence(self, topic: str, partition: int, token: int, *, topic_id: str | None = None) -> int:
        """Refuse all writes to a partition that have an older fencing token than ``token``.

        Call this after acquiring a lock and before reading the last records of its previous holder:
        that holder can append nothing more. Returns the newest token.

        Raises:
            StaleFencingToken: the partition has a newer token.
            UnknownTopic, TopicRecreated, PartitionOutOfRange, InvalidArgument, OutcomeUnknown.
        """
        return self._background.run(self._client.fence(topic, partition, token, topic_id=topic_id))

    def fencing_token(self, topic: str, partition: int) -> int:
        """Return the newest fencing token of a partition, 0 if it has none."""
        return self._background.run(self._client.fencing_token(topic, partition))

    def commit_checkpoint(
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
        return self._background.run(
            self._client.commit_checkpoint(
                topic,
                name,
                positions,
                rewind=rewind,
                fencing_token=fencing_token,
                topic_id=topic_id,
            )
        )

    def checkpoints(self, topic: str) -> dict[str, dict[int, int]]:
        """Return all checkpoints of a topic: by name, the offset of each partition.

        Raises:
            UnknownTopic.
        """
        return self._background.run(self._client.checkpoints(topic))

    def forget_checkpoint(self, topic: str, name: str) -> None:
        """Delete a checkpoint from all partitions of a topic, if it exists.

        Raises:
            UnknownTopic.
        """
        self._background.run(self._client.forget_checkpoint(topic, name))


_directory_clients: Final[WeakSet[Client]] = WeakSet()


def _reopen_after_fork() -> None:
    for client in _directory_clients:
        if client._background.runs_in_parent:
            client._reopen()


at_fork(after_in_child=_reopen_after_fork)
