"""A topic as the log of an event store: partition 0, with a key index.

An event store only needs the calls of ``eventstore/ports.py``. ``AsyncTopicLog`` makes them through
a client, so the same store works on a cluster. A stream of events is a key. All calls carry the id
that the topic had at the first use, so a store never continues in another topic of the same name.

``eventstore/ports.py`` describes its methods. An event store for threads reaches
them through ``client/blocking/topic_log.py``. The method ``event_store`` of both clients creates
the log, and so does ``ConnectedTopicLog`` for the eventsourcing module.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, cast

from quorumlog._base.quoting import command_line
from quorumlog._base.runtime.calling_thread import enter_loop, is_in_loop
from quorumlog._base.scalars import MAX_TIME_MS
from quorumlog.client.arguments import checked_offset
from quorumlog.client.client_state import checked_token
from quorumlog.client.keyed import EVENT_PARTITION, SeenOffsets
from quorumlog.client.models import TopicInfo, topic_info
from quorumlog.client.parts import ClientParts
from quorumlog.errors import (
    Closed,
    InvalidArgument,
    PermissionDenied,
    UnknownTopic,
)
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryCondition, QueryPage, QueryRead
from quorumlog.protocol.topic_config import COMPACT
from quorumlog.protocol.topic_id import parse_topic_id
from quorumlog.tracing import hooks
from quorumlog.types import (
    ExpectedVersions,
    Offset,
    Receipt,
    RecordData,
    Start,
)

if TYPE_CHECKING:
    from quorumlog.client.events.topic_reader import AsyncTopicReader


class AsyncTopicLog:
    """The ``AsyncEventLog`` (:mod:`quorumlog.eventstore.ports`) in a topic.

    A missing topic is created with its first use, or raises UnknownTopic without ``may_create``.
    All writes carry ``fencing_token``.
    """

    def __init__(
        self,
        client: ClientParts,
        topic: str,
        fencing_token: int | None = None,
        *,
        may_create: bool = True,
        checked_id: str | None = None,
    ) -> None:
        """``checked_id`` is the id of a topic that another log has opened already."""
        self._may_create = may_create
        self._client = client
        self._seen = SeenOffsets()
        self._keyed = client._keyed_calls
        self._read_key_now = client._nodes.read_key_now
        self._topic = topic
        self._fencing_token = None if fencing_token is None else checked_token(fencing_token)
        self._topic_id = checked_id
        self._opening = asyncio.Lock()
        self._closed = asyncio.Event()

    async def _append_events(
        self,
        records: Sequence[RecordData],
        conditions: ExpectedVersions,
        unless: QueryCondition | None = None,
    ) -> Receipt:
        """With conditions, this raises HistoryLost once a record that the log has seen is lost."""
        topic_id = parse_topic_id(await self._open())
        calls = self._keyed.appends
        with hooks.tracer.send(self._topic) as span:
            stamped = span.stamp_all(records)
            append = await calls.encode(self._topic, stamped, conditions, self._fencing_token)
            if unless is not None:
                unless.add_to(append.request.unless)
            if conditions or unless is not None:
                append.request.seen_offsets.extend(self._seen.highest())
            receipt = await calls.send(append, EVENT_PARTITION, topic_id)
            span.set_position(EVENT_PARTITION, receipt.appended.offset)
        self._seen.add(receipt.appended.offset + len(records) - 1)
        return receipt

    async def _read_page(self, read: KeyRead) -> RecordPage:
        """Raises HistoryLost once a record that the log has seen is lost."""
        topic_id = parse_topic_id(await self._open())
        checked_offset(read.version, "start_version")
        calls, seen, page = self._keyed.reads, self._seen.highest(), None
        if self._read_key_now is not None and not is_in_loop():
            page = self._read_key_now(self._topic, EVENT_PARTITION, topic_id, read, seen)
        if page is None:
            page = await calls.read(self._topic, EVENT_PARTITION, topic_id, read, seen)
        if page.records:
            _, newest_offset, _, _ = page.records[0 if read.reverse else -1]
            self._seen.add(newest_offset)
        return page

    async def _read_query(self, read: QueryRead) -> QueryPage:
        """Raises as :meth:`_read_page`."""
        topic_id = parse_topic_id(await self._open())
        calls, seen, page = self._keyed.reads, self._seen.highest(), None
        if self._read_key_now is not None and not is_in_loop():
            page = self._read_key_now(self._topic, EVENT_PARTITION, topic_id, read, seen)
        if page is None:
            page = await calls.read(self._topic, EVENT_PARTITION, topic_id, read, seen)
        if page.records:
            _, newest_offset, _, _ = page.records[0 if read.reverse else -1]
            self._seen.add(newest_offset)
        return cast("QueryPage", page)

    async def _read_id(self, record_id: bytes) -> RecordPage:
        topic_id = parse_topic_id(await self._open())
        page = await self._keyed.reads.read_id(self._topic, EVENT_PARTITION, topic_id, record_id)
        for _, offset, _, _ in page.records:
            self._seen.add(offset)
        return page

    async def list_keys(self, prefix: bytes = b"") -> AsyncGenerator[bytes, None]:
        async for key in self._keyed.keys(self._topic, prefix, await self._open()):
            yield key

    async def truncate_key(self, key: bytes, before_version: int) -> None:
        topic_id = await self._open()
        await self._keyed.truncate(
            self._topic, key, before_version, self._fencing_token, topic_id, EVENT_PARTITION
        )

    async def _scavenge(self) -> None:
        from quorumlog.client.admin.scavenging import scavenge

        await self._open()
        await scavenge(self._client, self._topic, None)

    async def _check_may_erase(self) -> None:
        """Raise PermissionDenied if a rule denies deleting events. An erasure changes only the key
        file, so this asks the cluster with a truncation that deletes nothing."""
        topic_id = await self._open()
        try:
            await self._keyed.truncate(self._topic, b"-", 0, None, topic_id, EVENT_PARTITION)
        except PermissionDenied as error:
            if error.operation == "delete":  # an erasure does not need `write`
                raise

    async def offset_for_time(self, timestamp_ms: int) -> Offset:
        topic_id = await self._open()
        start = datetime.fromtimestamp(min(timestamp_ms, MAX_TIME_MS) / 1000, UTC)
        return Offset(
            await self._client._fetch_calls.offset(
                self._topic, EVENT_PARTITION, start, topic_id=topic_id
            )
        )

    async def _open_reader(
        self, start: Start, *, allow_follower: bool = False
    ) -> "AsyncTopicReader":
        """With ``allow_follower`` too, the leader is asked for the start and the end: only it knows
        all that is committed."""
        from quorumlog.client.events.topic_reader import open_reader

        return await open_reader(
            self._client,
            self._topic,
            await self._open(),
            start,
            allow_follower=allow_follower,
            seen=self._seen,
            closed=self._closed,
        )

    async def close(self) -> None:
        """End the readers. The client remains open."""
        self._closed.set()

    async def _open(self) -> str:
        """Return the id of the topic. Create the topic if it does not exist."""
        if self._closed.is_set():
            raise Closed("the event store is closed")
        if self._topic_id is not None:
            return self._topic_id
        await enter_loop()
        async with self._opening:
            if self._topic_id is None:
                key = self._topic, self._may_create
                self._topic_id = await self._client._store_lookups.run(key, self._find_or_create)
            return self._topic_id

    async def _find_or_create(self) -> str:
        try:
            topic = topic_info(await self._client._describe_topic(self._topic, brief=True))
        except UnknownTopic as error:
            if not self._may_create:
                # Its usual advice would create a topic that cannot hold an event store.
                error.args = (f"event store {self._topic!r} does not exist: check its name",)
                raise
            topic = await self._client.create_topic(
                self._topic, config={"key_index": True}, exist_ok=True
            )
        if topic.config.cleanup == COMPACT:
            raise InvalidArgument(
                f"topic {self._topic} cannot hold an event store: its cleanup is compact, which "
                "keeps only the newest event of each stream; use a topic whose cleanup is delete "
                "or scavenge"
            )
        if not topic.config.key_index or not await self._uses_one_partition(topic):
            command = command_line("quorumlog topic alter {} --key-index on", self._topic)
            refusal = InvalidArgument(
                f"topic {self._topic} cannot hold an event store: it must have one partition and "
                f"a key index (`{command}`)"
            )
            raise self._client._nodes.advised(refusal, self._topic)
        return topic.id

    async def _uses_one_partition(self, topic: TopicInfo) -> bool:
        """Also true for a store that got more partitions: it has never written to those."""
        if len(topic.partitions) == 1:
            return True
        for partition in range(len(topic.partitions)):
            end = await self._client._fetch_calls.offset(
                self._topic, partition, "latest", topic_id=topic.id
            )
            if (end > 0) != (partition == EVENT_PARTITION):
                return False
        return True
