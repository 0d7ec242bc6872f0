"""Reads records and offsets from this node's replicas."""

from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING

from quorumlog._base.runtime.cached_reads import WouldBlock
from quorumlog.errors import Closed, NotLeader
from quorumlog.log.filtering.read_filter import ReadFilter, TimeSpan
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryRead
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.replication.host import GroupHost
from quorumlog.server.broker.response_memory import Hold, ResponseMemory
from quorumlog.server.broker.roles.cluster import StatusBroker
from quorumlog.server.broker.roles.replicas import ReplicaBroker
from quorumlog.server.broker.translation import ALL_METHODS
from quorumlog.server.control.controller import Controller
from quorumlog.server.partition.key_reads import read_page_now
from quorumlog.server.partition.uploaded import aborted_of, end_for, wait_until_stable
from quorumlog.server.partition.values import Fetch, Isolation, OffsetInfo, Start

if TYPE_CHECKING:
    from quorumlog.log.key_index.search import Search
    from quorumlog.server.broker.fetcher import Fetcher
    from quorumlog.server.partition.record_counts import Unread

_STABLE = Isolation.STABLE  # an attribute of an enum is slow


class ReadBroker(ReplicaBroker):
    """Finds the replica for a read, and waits for records. ``Fetcher`` reads them."""

    def __init__(self, host: GroupHost, controller: Controller) -> None:
        super().__init__(host, controller)
        self.response_memory = ResponseMemory(host.budgets.response_bytes)

    @cached_property
    def fetcher(self) -> "Fetcher":
        # Imported here, because a node that only appends never needs it.
        from quorumlog.server.broker.fetcher import Fetcher

        machines, bucket = self._controller.partitions, self._controller.bucket_reader
        return Fetcher(self._host, machines, bucket, self.response_memory, self._key_indexes)

    async def fetch(
        self,
        topic: str,
        partition: int,
        offset: int,
        max_bytes: int,
        max_wait_s: float,
        allow_follower: bool = False,
        topic_id: TopicId = ANY_TOPIC,
        wanted: ReadFilter | None = None,
        *,
        methods: int = ALL_METHODS,
        isolation: Isolation = _STABLE,
        hold: Hold | None = None,
        search: "Search | None" = None,
        check_bodies: bool = True,
    ) -> Fetch:
        """Committed batches from ``offset`` on: about ``max_bytes``, at least one batch.

        The batches of aborted transactions are left out, as those that compaction has removed.

        From the stable offset on, the call waits up to ``max_wait_s`` for records, then returns no
        data. With ``allow_follower``, every replica returns what it knows to be committed.
        Otherwise only the leader answers. With ``max_bytes`` 0, the call never returns data. With
        ``wanted``, it returns the matching records of a limited part of the log, perhaps none.
        With ``search``, it may omit the records that this does not ask for.
        Batches are translated if a reader of ``methods`` cannot decode them (``translation.py``).
        A reader that is behind gets only as much as its ``hold`` can take, perhaps nothing.
        A reader that verifies the bodies itself can turn off ``check_bodies`` until one is corrupt.
        The wait ends at once if the leader steps down, or the replica is closed or fenced.

        Raises:
            UnknownTopic, PartitionOutOfRange, NotLeader, OffsetOutOfRange.
            Corrupt: the first batch is damaged, and no copy of it is left.
            Unavailable: the first batch is damaged, and not repaired yet.
            Unavailable, StorageError: the records are in the bucket, and cannot be read.
            CodecUnavailable: this node lacks the library for a translation.
        """
        info = self.metadata.partition(topic, partition, topic_id)
        replica = self._hosted(info) if allow_follower else self._leading(info)
        watermark = replica.high_watermark
        if not replica.takes_part and offset >= end_for(isolation, replica):
            raise NotLeader(leader=self._leader_address(info))  # it gets no further records
        if max_wait_s > 0 and end_for(isolation, replica) <= offset <= watermark.value:
            if isolation is _STABLE and aborted_of(replica) is not None:
                await wait_until_stable(replica, offset, max_wait_s)
            else:
                with suppress(Closed):
                    await watermark.wait_above(offset, max_wait_s)
            if not (replica.takes_part if allow_follower else replica.serving):
                # This raises the reason if the topic was deleted.
                info = self.metadata.partition(topic, partition, topic_id)
                raise NotLeader(leader=self._leader_address(info))
            if not allow_follower:
                self._leading(info)
        return await self.fetcher.fetch(
            replica, offset, max_bytes, wanted, methods, isolation, hold, search, check_bodies
        )

    def read_key_now(
        self,
        topic: str,
        partition: int,
        topic_id: TopicId,
        read: KeyRead | QueryRead,
        seen_offsets: Sequence[int],
    ) -> RecordPage:
        """As ``KeyedPartition.read``, from memory and in any thread. Only a node without a network
        does this, because it needs no read barrier.

        Raises:
            WouldBlock: a request has to get the page, or its error.
            HistoryLost: one of ``seen_offsets`` is lost.
        """
        led = self._led.get((topic, partition, topic_id))
        if led is None or not (led.replica.is_alone and led.replica.serving):
            raise WouldBlock
        index = self._key_indexes.get(led.group)
        if index is None or index.replica is not led.replica or led.machine.transactions.is_used:
            raise WouldBlock
        led.check_not_lost(seen_offsets)
        return read_page_now(index, read)

    async def find_offset(
        self,
        topic: str,
        partition: int,
        start: Start,
        topic_id: TopicId = ANY_TOPIC,
        isolation: Isolation = _STABLE,
    ) -> OffsetInfo:
        """The offset of ``start``, at least as new as what was committed before the call.

        Raises Overloaded, and what :meth:`fetch` raises.
        """
        led = self.led(topic, partition, topic_id)
        await led.read_barrier()
        return await self.fetcher.find_offset(led, start, isolation)

    async def start_of_last(
        self, topic: str, partition: int, count: int, end: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        """The offset of the first of the last ``count`` records before ``end``, or the start of the
        partition if it has fewer. Raises as :meth:`fetch`."""
        replica = self.led(topic, partition, topic_id).replica
        return await self.fetcher.start_of_last(replica, count, end)

    async def unread(
        self, topic: str, partition: int, positions: Sequence[int], topic_id: TopicId = ANY_TOPIC
    ) -> "dict[int, Unread]":
        """The records that follow each of ``positions``. Raises as :meth:`fetch`."""
        replica = self.led(topic, partition, topic_id).replica
        return await self.fetcher.unread(replica, positions)

    async def time_spans(
        self, topic: str, partition: int, offset: int, topic_id: TopicId = ANY_TOPIC
    ) -> list[TimeSpan]:
        """Upper bounds of the event times in a limited part of the partition, from ``offset`` on,
        which is before the high watermark. The bounds may include records that no fetch returns.

        If the result is empty, the caller asks again. Raises as :meth:`fetch`.
        """
        replica = self._leading(self.metadata.partition(topic, partition, topic_id))
        return await self.fetcher.time_spans(replica, offset)

    async def end_of_term(self, topic: str, partition: int, term: int) -> tuple[int, int] | None:
        """The last term up to ``term`` that has records, and the offset at which the records of
        later terms begin. None: there was no such term. Raises as :meth:`find_offset`."""
        led = self.led(topic, partition)
        await led.read_barrier()
        replica, present_term = led.replica, led.replica.core.term
        if not 0 <= term <= present_term:
            return None
        # Not the stable offset: a consumer beyond that would conclude that records are lost.
        search = partial(replica.log.end_of_term, term, replica.high_watermark.value)
        last_term, end = await replica.read(search)
        return term if term == present_term else last_term, end

    def local_start(self, topic: str, partition: int) -> int:
        """The offset from which :meth:`fetch` does not wait for a bucket. Raises NotLeader."""
        return self._leading(self.metadata.partition(topic, partition)).log.start_offset

    def compacted_to(self, topic: str, partition: int) -> int:
        """The offset from which compaction and the purge of aborted batches have removed no
        record. Raises NotLeader."""
        machine = self.led(topic, partition).machine
        return max(machine.compaction.compacted_to, machine.transactions.purge.purge_to)


class ReadStatusBroker(ReadBroker, StatusBroker):
    """For a reader that also needs the state of the nodes."""
