"""The internal interface for the HTTP gateway: single pages, bound to the id of a topic.

The public methods read ahead or collect all pages, so a node could not limit the memory of a
request. The gateway uses the routing of the client only through this module.

The *gateway* is the part of a node that serves the JSON API. It makes its calls with an
``AsyncClient``, whose private members this module uses on purpose. A ``topic_id`` of 0 accepts any
topic that has the name.
"""

from typing import cast

from quorumlog.client.admin.cluster import topic_messages
from quorumlog.client.client import AsyncClient
from quorumlog.client.consuming.fetch_calls import FetchedPages as FetchedPages
from quorumlog.client.consuming.fetch_calls import fetch_request
from quorumlog.client.routing.routes import TopicLayout as TopicLayout
from quorumlog.client.tables import ClusterTable
from quorumlog.coordination.table import AsyncTable
from quorumlog.log.filtering.read_filter import ReadFilter
from quorumlog.protocol._pb import quorumlog_pb2, table_pb2
from quorumlog.protocol.topic_id import TopicId
from quorumlog.types import Start


class PagedCalls:
    """The calls of one client that return a single page, for the HTTP gateway.

    A ``topic_id`` makes a call fail if the topic was deleted and created again between two pages.
    """

    def __init__(self, client: AsyncClient, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._client = client
        self._routing = client._reader_services
        self._fetches = client._fetch_calls
        self.delete_topic = client._delete_topic
        self.wait_at = self._fetches.wait_at
        self.keys = client._keyed_calls.key_page
        self.key_reads = client._keyed_calls.reads_of

    async def identify(self, topic: str, topic_id: TopicId) -> TopicLayout:
        """Return the id and the number of partitions of ``topic``, as the cluster has them now.

        Raises TopicRecreated if a newer topic than ``topic_id`` has the name.
        """
        layout = await self._routing.leader_calls.identify(topic, self._timeout_s)
        self._routing.routes.check(topic, topic_id)
        return TopicLayout(topic_id or layout.id, layout.partitions)

    async def known_id(self, topic: str) -> TopicId:
        """Return the id of ``topic``. Asks the cluster only if the client does not know it yet."""
        return await self._routing.leader_calls.topic_id(topic, self._timeout_s)

    async def topics(self, *, usage: bool, deleted: bool) -> list[quorumlog_pb2.Topic]:
        return await topic_messages(
            self._routing.nodes, self._timeout_s, usage=usage, deleted=deleted
        )

    async def list_offsets(
        self, topic: str, partition: int, start: Start, topic_id: TopicId, records_before: int = 0
    ) -> quorumlog_pb2.ListOffsetsResponse:
        return await self._fetches.list_offsets(topic, partition, start, topic_id, records_before)

    async def batches(
        self,
        topic: str,
        partition: int,
        offset: int,
        max_bytes: int,
        topic_id: TopicId,
        wanted: ReadFilter | None = None,
    ) -> FetchedPages:
        """Return the batches from ``offset`` on that exist now, without waiting for new ones."""
        request = fetch_request(topic, partition, offset, max_bytes, 0, wanted)
        # The caller runs in the event loop of a node. So the leader translates, which it does in
        # slices.
        request.ClearField("methods")
        return await self._fetches.pages(request, topic_id)

    def bind(self, table: AsyncTable[bytes], topic_id: TopicId) -> None:
        """Let the calls of ``table`` fail unless its topic has this id."""
        cast(ClusterTable, table._port).bind(topic_id)

    async def locks(
        self, table: str, request: table_pb2.ListLocksRequest
    ) -> table_pb2.ListLocksResponse:
        port = cast(ClusterTable, self._client.table(table)._port)
        return await port.call("ListLocks", request, table_pb2.ListLocksResponse)
