"""A topic as the log of an event store for threads.

An ``EventStore`` needs a log, readers and a store for snapshots whose calls block
(``eventstore/ports.py``). These classes provide them by running those for asyncio
(``client/events/``) in the client's background event loop.
"""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Self

from quorumlog._base.runtime.background_loop import BackgroundLoop, Handle
from quorumlog.client.client import AsyncClient
from quorumlog.client.events.topic_log import AsyncTopicLog
from quorumlog.client.events.topic_snapshots import AsyncTopicSnapshots
from quorumlog.log.key_index.paging import KeyRead, RecordPage
from quorumlog.log.key_index.queries import QueryCondition, QueryPage, QueryRead
from quorumlog.types import (
    ExpectedVersions,
    Offset,
    Receipt,
    RecordData,
    Start,
)

if TYPE_CHECKING:
    from quorumlog.client.blocking.topic_reader import TopicReader


class TopicLog(Handle):
    """Implements ``EventLog`` (:mod:`quorumlog.eventstore.ports`) in the event loop of a client."""

    def __init__(self, log: AsyncTopicLog, background: BackgroundLoop) -> None:
        self._log = log
        self._background = background

    def _reopen(self, fresh: Self) -> None:
        if not self._log._closed.is_set():
            fresh._log._topic_id = self._log._topic_id
            for offset in self._log._seen.highest():
                fresh._log._seen.add(offset)
            super()._reopen(fresh)

    def _open_reader(self, start: Start, *, allow_follower: bool = False) -> "TopicReader":
        """With ``allow_follower`` too, the leader is asked for the start and the end: only it knows
        all that is committed.
        """
        from quorumlog.client.blocking.topic_reader import TopicReader

        opening = self._log._open_reader(start, allow_follower=allow_follower)
        reader = self._background.run(opening)
        return TopicReader(reader, self._background)

    def _append_events(
        self,
        records: Sequence[RecordData],
        conditions: ExpectedVersions,
        unless: QueryCondition | None = None,
    ) -> Receipt:
        return self._background.run_direct(self._log._append_events(records, conditions, unless))

    def _read_page(self, read: KeyRead) -> RecordPage:
        return self._background.run_direct(self._log._read_page(read))

    def _read_query(self, read: QueryRead) -> QueryPage:
        return self._background.run_direct(self._log._read_query(read))

    def _read_id(self, record_id: bytes) -> RecordPage:
        return self._background.run(self._log._read_id(record_id))

    def _scavenge(self) -> None:
        self._background.run(self._log._scavenge())

    def _check_may_erase(self) -> None:
        self._background.run(self._log._check_may_erase())

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def list_keys(self, prefix: bytes = b"") -> Iterator[bytes]:
        return self._background.iterate(self._log.list_keys(prefix))

    def truncate_key(self, key: bytes, before_version: int) -> None:
        self._background.run(self._log.truncate_key(key, before_version))

    def offset_for_time(self, timestamp_ms: int) -> Offset:
        return self._background.run(self._log.offset_for_time(timestamp_ms))

    def close(self) -> None:
        """End the readers. The client remains open."""
        self._background.run(self._log.close())


class ConnectedTopicLog(TopicLog):
    """A topic log with a client of its own, which it closes. The eventsourcing module uses it."""

    def __init__(self, client: AsyncClient, topic: str) -> None:
        self._client = client
        from quorumlog._shared.net.loop_pool import GRPC_LOOPS  # not at the top: only gRPC needs it

        background = BackgroundLoop(client.close, pool=GRPC_LOOPS)
        super().__init__(AsyncTopicLog(self._client, topic), background)

    def close(self) -> None:
        super().close()
        self._background.close(self._client.close())


class TopicSnapshots(Handle):
    """Implements ``SnapshotStore`` (:mod:`quorumlog.eventstore.ports`)."""

    def __init__(self, snapshots: AsyncTopicSnapshots, background: BackgroundLoop) -> None:
        self._snapshots = snapshots
        self._background = background

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def get(self, stream: bytes, name: str) -> bytes | None:
        return self._background.run(self._snapshots.get(stream, name))

    def put(self, stream: bytes, name: str, data: bytes) -> None:
        self._background.run(self._snapshots.put(stream, name, data))

    def drop(self, stream: bytes) -> None:
        self._background.run(self._snapshots.drop(stream))
