"""Wires the parts of a client: the objects behind its producers, consumers, tables and groups.

``AsyncClient`` inherits from ``ClientParts``, and its public methods call these parts. Most
programs use few of them, and imports take much of the time of a short program. So a property with
``@part`` imports and creates its part at the first use.

The chain of classes is ``AdminClient``, ``QuotaClient``, ``ClientParts``, ``AsyncClient``. Methods
such as ``create_topic`` come from the first two.
"""

import asyncio
import random
from abc import abstractmethod
from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, TypeVar

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.affinity import check_running
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.client.admin.quotas import QuotaClient
from quorumlog.client.client_state import ClientStateCalls
from quorumlog.client.metrics import Recorder
from quorumlog.client.models import topic_info
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.routing.routes import Routes
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_config import TopicConfig

if TYPE_CHECKING:
    from quorumlog._base.runtime.call_groups import SharedLookups
    from quorumlog.client.consuming.fetch_calls import FetchCalls
    from quorumlog.client.consuming.reader import ReaderServices
    from quorumlog.client.consuming.selection_feed import Feeds
    from quorumlog.client.groups.joining import GroupServices
    from quorumlog.client.keyed import KeyedCalls
    from quorumlog.client.output_barrier import OpenProducer, OutputBarrier
    from quorumlog.client.producing.accumulator import ProducerIdentity
    from quorumlog.client.producing.conditional import ConditionalAppends
    from quorumlog.client.producing.partition_sender import SenderServices
    from quorumlog.client.producing.producer import AsyncProducer
    from quorumlog.client.renewer import Renewer
    from quorumlog.client.tables import TableCalls


T = TypeVar("T")


def part(make: Callable[[Any], T]) -> "cached_property[T]":
    """As ``cached_property``, but threads that race get the same object. ``make`` may run twice."""
    return _Part(make)


class _Part(cached_property[T]):
    """The descriptor of :func:`part`. The instance's attribute hides it after the first use."""

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return self
        check_running("this client")
        # Without a lock, which a fork could leave locked.
        return vars(instance).setdefault(self.func.__name__, self.func(instance))


class ClientParts(QuotaClient):
    """What the calls, producers, consumers and event stores of one ``AsyncClient`` share."""

    def __init__(
        self,
        nodes: Nodes,
        rng: random.Random,
        clock: Clock,
        recorder: Recorder | None,
        renewer: "Renewer | None",
        request_timeout_s: float,
    ) -> None:
        # `nodes` has the connections, and `recorder` records the metrics of the client.
        # `renewer` renews leases from a second process, so that busy threads do not delay that.
        self._rng = rng
        self._clock = clock
        self._recorder = recorder
        self._renewer = renewer
        self._tasks = Tasks()
        routes = Routes(nodes, self._tasks)
        leader_calls = LeaderCalls(nodes, routes, rng)
        super().__init__(nodes, routes, leader_calls, request_timeout_s)
        self._client_state = ClientStateCalls(leader_calls, request_timeout_s)

    @part
    def _fetch_calls(self) -> "FetchCalls":
        from quorumlog.client.consuming.fetch_calls import FetchCalls

        return FetchCalls(self._leader_calls, self._request_timeout_s, self._recorder)

    @part
    def _keyed_calls(self) -> "KeyedCalls":
        from quorumlog.client.keyed import KeyedCalls

        return KeyedCalls(self._leader_calls, self._routes, self._request_timeout_s)

    @part
    def _conditional(self) -> "ConditionalAppends":
        from quorumlog.client.producing.conditional import ConditionalAppends

        return ConditionalAppends(
            self._routes,
            self._leader_calls,
            self._fetch_calls,
            self._new_identity,
            self._request_timeout_s,
        )

    @part
    def _table_calls(self) -> "TableCalls":
        from quorumlog.client.tables import TableCalls

        return TableCalls(
            self._nodes,
            self._routes,
            self._leader_calls,
            self._tasks,
            self._clock,
            self._rng,
            partial(self.create_topic, exist_ok=True, config={"table": True}),
            self._request_timeout_s,
            self._renewer,
        )

    @part
    def _outputs(self) -> "OutputBarrier":
        from quorumlog.client.output_barrier import OutputBarrier

        return OutputBarrier(self._clock.monotonic_s)

    @property
    def _producers(self) -> "list[OpenProducer]":
        """The open producers."""
        return list(self._outputs.producers) if "_outputs" in vars(self) else []

    @part
    def _sender_services(self) -> "SenderServices":
        from quorumlog.client.producing.link import ProduceLinks
        from quorumlog.client.producing.partition_sender import SenderServices

        return SenderServices(
            ProduceLinks(self._nodes, self._tasks),
            self._routes,
            self._leader_calls,
            self._tasks,
            self._rng,
            self._new_identity,
            self._request_timeout_s,
            self._nodes.affinity,
            self._recorder,
            self._nodes.worded,
            self._outputs,
            self._nodes.outages,
        )

    @part
    def _reader_services(self) -> "ReaderServices":
        from quorumlog.client.consuming.reader import ReaderServices
        from quorumlog.client.consuming.tail import TailLinks

        tails = TailLinks(self._nodes, self._tasks)
        return ReaderServices(
            self._nodes,
            self._routes,
            self._leader_calls,
            tails,
            self._rng,
            self._clock.monotonic_s,
            self._outputs,
            self._dead_letter_producer,
        )

    @abstractmethod
    async def _dead_letter_producer(self, topic: str) -> "AsyncProducer[bytes]":
        """Return a producer for ``topic``, which this creates unless it exists."""

    @part
    def _store_lookups(self) -> "SharedLookups[tuple[str, bool], str]":
        from quorumlog._base.runtime.call_groups import SharedLookups

        return SharedLookups()

    @part
    def _feeds(self) -> "Feeds":
        from quorumlog.client.consuming.selection_feed import Feeds

        return Feeds(self._reader_services, self._fetch_calls, self._tasks, self._request_timeout_s)

    @part
    def _groups(self) -> "GroupServices":
        """What the consumer groups and queues share. The empty dict is for their open members."""
        from quorumlog.client.groups.joining import GroupServices

        return GroupServices(
            self._table_calls,
            self._reader_services,
            self._fetch_calls,
            partial(self.create_topic, exist_ok=True),
            self.delete_topic,
            self.list_topics,
            {},
            self._topic_config,
            lambda: self._keyed_calls,
            lambda: self._client_state,
        )

    async def _topic_config(self, topic: str) -> TopicConfig:
        return topic_info(await self._describe_topic(topic, brief=True)).config

    async def _close_producers(self, *, is_patient: bool = False) -> None:
        """Deliver their records, and note what remains. They get ``LAST_DELIVERY_S``, or with
        ``is_patient`` their delivery timeouts."""
        if not self._producers:
            return
        try:
            await (self._outputs.deliver_all() if is_patient else self._outputs.deliver_last())
        except asyncio.CancelledError:
            # Nothing could deliver them later, so only a second cancellation gives them up.
            await self._outputs.deliver_last()
            raise
        finally:
            for producer in self._producers:
                producer.give_up("the client was closed")

    def _report_losses(self, *, has_failed: bool) -> None:
        if "_outputs" in vars(self):
            self._outputs.report_losses(has_failed=has_failed)

    async def _close_parts(self) -> None:
        """Close the parts that were created. Reading a property would create it, so this asks
        ``vars``. Members of groups leave first, because they need the connections for that.
        """
        if "_groups" in vars(self):
            await self._groups.close()
        if self._renewer is not None:
            self._renewer.close()
        await self._tasks.clean_up()
        if "_sender_services" in vars(self):
            self._sender_services.links.close()
        await self._tasks.close()
        await self._nodes.close()

    async def _new_identity(self) -> "ProducerIdentity":
        """Ask the cluster for a producer id, with which leaders recognize repeated batches."""
        from quorumlog.client.producing.accumulator import ProducerIdentity

        response = await self._nodes.call(
            LOG_SERVICE + "InitProducer",
            pb.InitProducerRequest(),
            pb.InitProducerResponse,
            self._request_timeout_s,
        )
        return ProducerIdentity(response.producer_id, response.producer_epoch)
