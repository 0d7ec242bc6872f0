"""Caches the leader of each partition, and refreshes this when it is wrong.

Leaders are known from metadata and from ``NotLeader`` errors. Any node returns metadata, but for
partitions without a replica on that node the leader may be outdated. If the cached leader cannot be
reached, the other replicas of the partition are tried in turn: one of them is the new leader or
knows it. Until their election they still name the old leader, so a node is not tried again for a
moment after a failed connection. A leader that falls silent fails no call, so a ``LeaderWatch``
(``protocol/leader_watch.py``) asks for its successor, through this cache.

A topic can be deleted, and another one created under its name. Each cached topic has an id, and
callers pass the id if they need a certain topic. The newer of two topics has the larger id, so
outdated metadata is recognised and ignored.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog._base.runtime.calling_thread import client_time_s, enter_loop
from quorumlog._base.runtime.tasks import Tasks
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.routing.retry import can_retry, is_from_leader
from quorumlog.client.transport import ADMIN_SERVICE
from quorumlog.errors import (
    Closed,
    NotLeader,
    OutcomeUnknown,
    PartitionOutOfRange,
    QuorumlogError,
    TopicRecreated,
    Unavailable,
    UnknownTopic,
    WrongCluster,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.leader_watch import LeaderWatch, Partition, elected_leaders
from quorumlog.protocol.topic_config import COMPACT
from quorumlog.protocol.topic_id import (
    ANY_TOPIC,
    TopicId,
    changed_id,
    is_newer,
    is_of_cluster,
    parse_topic_id,
    topic_id_of,
)
from quorumlog.types import MAX_RECORD_BYTES

LAYOUT_AGE_S: Final = 5.0
"""A producer chooses the partition of a key by a number of partitions that a node has confirmed
within twice this time."""

_GET_METADATA: Final = ADMIN_SERVICE + "GetMetadata"
_MAX_UINT32: Final = (1 << 32) - 1

UNREACHED_S: Final = 0.25
"""For this time after a failed connection to a node, other replicas are preferred."""


class TopicLayout(NamedTuple):
    """The id of a topic and its number of partitions."""

    id: TopicId
    partitions: int


@dataclass(slots=True)
class _Partition:
    """The cached addresses of one partition. ``turn`` rotates the replicas that are tried while no
    leader is known. ``term`` is that of the report which has named a leader, or 0.
    """

    leader: str | None
    replicas: tuple[str, ...]
    term: int
    turn: int = 0


@dataclass(slots=True)
class _Topic:
    """The cached partitions of one topic. ``learned_s`` is when a node reported them, by
    ``client_time_s``.
    """

    id: TopicId
    partitions: list[_Partition]
    learned_s: float
    is_compacted: bool
    has_key_index: bool


class Routes:
    """One client's cache of topics: their ids, and the leader and replicas of each partition."""

    def __init__(self, nodes: Nodes, tasks: Tasks) -> None:
        self._nodes = nodes
        self._tasks = tasks
        self._topics: dict[str, _Topic] = {}
        self._newest: dict[str, TopicId] = {}
        """The newest topic id that any node has reported, by name."""
        self._last_used: dict[str, TopicId] = {}
        self.partitioners: dict[str, tuple[TopicLayout, str, float]] = {}
        """By compacted topic: its layout, its partitioner, and until when that holds."""
        self._unreached: dict[str, float] = {}
        """The time until which other replicas are preferred, by address."""
        self._refreshing: dict[str, asyncio.Task[_Topic | QuorumlogError]] = {}
        self._max_record_bytes = MAX_RECORD_BYTES
        self._cluster_id = ""
        self._backup_ms: int | None = None
        """The time of the backup from which the cluster was restored."""
        self.watch_if_useful()

    async def identify(self, topic: str) -> TopicLayout:
        """Return the layout of the topic with this name, from the cache if possible.

        Raises UnknownTopic, or Unavailable if no node responds.
        """
        known = self._topics.get(topic) or await self._refreshed(topic)
        return TopicLayout(known.id, len(known.partitions))

    def may_follow_keys(self, topic: str) -> bool:
        """Whether the cached topic is compacted, and has no key index, which needs CRC-32C."""
        return self.is_compacted(topic) and not self._topics[topic].has_key_index

    def is_compacted(self, topic: str) -> bool:
        """Whether the topic is cached, and was compacted when a node last reported it."""
        return topic in self._topics and self._topics[topic].is_compacted

    def recent_layout(self, topic: str, max_age_s: float) -> TopicLayout | None:
        """Return the cached layout if it is at most ``max_age_s`` old, otherwise None."""
        known = self._topics.get(topic)
        if known is None or client_time_s() - known.learned_s > max_age_s:
            return None
        return TopicLayout(known.id, len(known.partitions))

    async def record_limit(self, topic: str, size_bytes: int) -> int:
        """Return the size up to which the nodes accept records, at least ``MAX_RECORD_BYTES``.

        If ``size_bytes`` exceeds what is known, the cluster is asked again.
        """
        await enter_loop()
        self._nodes.affinity.check_loop(asyncio.get_running_loop())
        if size_bytes > self._max_record_bytes:
            # After an error, the known limit applies.
            with suppress(QuorumlogError):
                await self.refresh(topic)
        return self._max_record_bytes

    async def leader(
        self,
        topic: str,
        partition: int,
        avoid: str | None = None,
        topic_id: TopicId = ANY_TOPIC,
    ) -> str:
        """Return the address of the partition's leader, or of a replica that may know it.

        Args:
            avoid: the address of a node that has just failed. Another replica is preferred.
            topic_id: the topic that the caller needs.

        Raises:
            UnknownTopic, PartitionOutOfRange.
            TopicRecreated: another topic has the name now.
            Unavailable: no replica of the partition is known.
        """
        known = self._topics.get(topic)
        if (
            known is None
            or (topic_id and known.id != topic_id)
            or partition >= len(known.partitions)
            or known.partitions[partition].leader in (None, avoid)
        ):
            known = await self._refreshed(topic, avoid)
        self.check(topic, topic_id)
        if not 0 <= partition < len(known.partitions):
            known = await self._topic_with(topic, partition)
        entry = known.partitions[partition]
        if entry.leader not in (None, avoid) and self._is_reachable(entry.leader):
            return entry.leader
        others = [replica for replica in entry.replicas if replica != avoid]
        others = [replica for replica in others if self._is_reachable(replica)] or others
        others = [replica for replica in others if not self._nodes.is_silent(replica)] or others
        if not others:
            if avoid is not None and avoid in entry.replicas:
                return avoid
            raise Unavailable(f"no node is known to have partition {partition} of {topic!r}")
        entry.turn += 1
        return others[entry.turn % len(others)]

    def ready_leader(self, topic: str, partition: int, topic_id: TopicId) -> str | None:
        """Return what :meth:`leader` would, if that is the cached leader. Otherwise None."""
        known = self._topics.get(topic)
        if known is None or (topic_id and known.id != topic_id):
            return None
        if not 0 <= partition < len(known.partitions):
            return None
        leader = known.partitions[partition].leader
        return leader if leader is not None and self._is_reachable(leader) else None

    def known_leader(self, topic: str, partition: int) -> str | None:
        """Return the cached address of the partition's leader, or None."""
        entry = self._entry(topic, partition)
        return None if entry is None else entry.leader

    def known_followers(self, topic: str, partition: int) -> list[str]:
        """Return the cached addresses of the partition's followers, except silent ones."""
        entry = self._entry(topic, partition)
        if entry is None:
            return []
        followers = (replica for replica in entry.replicas if replica != entry.leader)
        return [replica for replica in followers if not self._nodes.is_silent(replica)]

    def failed(self, topic: str, partition: int, address: str, error: QuorumlogError) -> None:
        """Note that ``address`` did not serve the partition, so that the next lookup refreshes the
        cache.

        If ``error`` names the leader, that is cached instead.
        """
        if isinstance(error, Unavailable | OutcomeUnknown):
            self._nodes.outages.note_failure()
        if type(error) is Unavailable:
            self._unreached[address] = client_time_s() + UNREACHED_S
        entry = self._entry(topic, partition)
        if entry is None:
            return
        hint = error.leader if isinstance(error, NotLeader) else None
        if hint is not None and hint != address:
            entry.leader = hint
        elif entry.leader == address and not is_from_leader(error):
            entry.leader = None

    def _entry(self, topic: str, partition: int) -> _Partition | None:
        known = self._topics.get(topic)
        if known is None or partition >= len(known.partitions):
            return None
        return known.partitions[partition]

    def _is_reachable(self, address: str) -> bool:
        return address not in self._unreached or self._unreached[address] <= client_time_s()

    def forget(self, topic: str) -> None:
        """Drop the cached layout: the next use asks the cluster."""
        self._topics.pop(topic, None)

    # ------------------------------------------------------------------------ WatchedCluster

    def watch_if_useful(self) -> None:
        if self._nodes.watch is None and len(self._nodes.addresses) > 1:
            self._nodes.watch = LeaderWatch(self, self._tasks)

    async def probe(self, address: str) -> pb.Metadata:
        # Not `call_once`: a probe is no reason to prefer a node, and no request for the metrics.
        return await self._nodes.connection(address).unary(
            _GET_METADATA,
            pb.MetadataRequest(topics=[""]),
            pb.Metadata,
            self._nodes.patience.limit_s(),
        )

    def witnesses(self, partition: Partition | None, suspect: str) -> list[str]:
        """The other replicas. If none is known, any other node can name them."""
        entry = None if partition is None else self._entry(*partition)
        replicas = [each for each in entry.replicas if each != suspect] if entry else []
        return replicas or [each for each in self._nodes.addresses if each != suspect]

    async def leaders(self, witness: str, topics: Sequence[str]) -> dict[Partition, str]:
        metadata = await self._ask(witness, topics)
        for message in metadata.topics:
            self._learn(metadata.cluster_id, message)
        # The cache has ignored what is outdated.
        reported = elected_leaders(metadata).items()
        return {each: leader for each, leader in reported if leader == self.known_leader(*each)}

    # ------------------------------------------------------------------------------ identity

    def topic_id(self, topic: str) -> TopicId:
        """Return the id of the cached topic, or ``ANY_TOPIC``."""
        known = self._topics.get(topic)
        return known.id if known is not None else ANY_TOPIC

    def check(self, topic: str, topic_id: TopicId) -> None:
        """Raise TopicRecreated if a newer topic than ``topic_id`` is known to have the name."""
        current = self.topic_id(topic)
        if topic_id and current and current != topic_id and not is_newer(topic_id, current):
            raise self.changed_id(topic, topic_id, current)

    def changed_id(self, topic: str, topic_id: TopicId, current: TopicId) -> TopicRecreated:
        """Return the error for ``topic_id``, if the cluster has reported the id ``current``."""
        return self._nodes.worded(changed_id(topic, topic_id, current, self._backup_ms))

    def recreated(self, error: TopicRecreated) -> None:
        """Note that a node knows another topic than the requested one."""
        current = parse_topic_id(error.current_id)
        # A node that is behind may report a topic that was deleted since.
        if not is_newer(self._newest.get(error.topic, ANY_TOPIC), current):
            self._topics.pop(error.topic, None)
            self._newest[error.topic] = current

    def brought_back(self, topic: str, topic_id: TopicId) -> None:
        """Note that this client has given the name to a topic that may be older than the last."""
        self.forget(topic)
        self._newest[topic] = topic_id
        self.was_used(topic, topic_id)

    def was_used(self, topic: str, topic_id: TopicId) -> None:
        """Note that a node has served a request for this topic. Offsets that the program knows
        belong to it."""
        self._last_used[topic] = topic_id

    def last_used(self, topic: str) -> TopicId:
        """Return the topic that this client used last under the name, or ``ANY_TOPIC``."""
        return self._last_used.get(topic, ANY_TOPIC)

    def _learn_cluster(self, metadata: pb.Metadata) -> None:
        restored = metadata.restored
        self._backup_ms = restored.backup_ms if metadata.HasField("restored") else None
        self._cluster_id = metadata.cluster_id

    def _unknown(self, topic: str) -> UnknownTopic:
        """Forget a topic that does not exist, and return the error."""
        self.forget(topic)
        known = self._newest.get(topic)
        is_foreign = known is not None and not is_of_cluster(known, self._cluster_id)
        is_restored = is_foreign and self._backup_ms is not None
        return self._nodes.advised(UnknownTopic(topic, is_restored=is_restored))

    def _learn(self, cluster_id: str, message: pb.Topic) -> bool:
        """Cache what a node reports of one topic. Returns False if it reports an older topic.

        Partitions are never removed, so a node that reports fewer partitions is behind as well.
        """
        topic_id = topic_id_of(cluster_id, message.partitions[0].group)
        if is_newer(self._newest.get(message.name, ANY_TOPIC), topic_id):
            return False
        partitions: list[_Partition] = []
        for item in message.partitions:
            addresses = (self._nodes.address_of(replica) for replica in item.replicas)
            partitions.append(
                _Partition(
                    self._nodes.address_of(item.leader),
                    tuple(address for address in addresses if address),
                    item.term if item.leader else 0,
                )
            )
        known = self._topics.get(message.name)
        if known is not None and known.id == topic_id:
            for item, new, old in zip(
                message.partitions, partitions, known.partitions, strict=False
            ):
                if item.term < old.term and old.leader in new.replicas:
                    new.leader, new.term = old.leader, old.term
            partitions += known.partitions[len(partitions) :]
        config = message.config
        self._topics[message.name] = _Topic(
            topic_id, partitions, client_time_s(), config.cleanup == COMPACT, config.key_index
        )
        self._newest[message.name] = topic_id
        return True

    async def refresh(self, topic: str) -> None:
        """Ask the cluster for the layout of ``topic``. Concurrent callers share one request.

        Raises:
            UnknownTopic: a node with current metadata does not know the topic.
            Unavailable: no node knows the topic, or can confirm its absence.
        """
        await self._refreshed(topic)

    async def layout_with(self, topic: str, partition: int) -> TopicLayout:
        """Ask the cluster for a partition that the cached layout lacks. It may have been added.

        Raises PartitionOutOfRange, and as :meth:`refresh`.
        """
        known = await self._topic_with(topic, partition)
        return TopicLayout(known.id, len(known.partitions))

    async def _topic_with(self, topic: str, partition: int) -> _Topic:
        min_partitions = partition + 1 if 0 <= partition < _MAX_UINT32 else 1
        outcome = await self._fetch_metadata(topic, None, min_partitions)
        if isinstance(outcome, QuorumlogError):
            raise outcome
        if not 0 <= partition < len(outcome.partitions):
            raise PartitionOutOfRange(topic, partition, len(outcome.partitions))
        return outcome

    async def _refreshed(self, topic: str, avoid: str | None = None) -> _Topic:
        """``avoid`` is the address of a node to ask only after all others."""
        began_earlier = topic in self._refreshing
        outcome = await self._shared_refresh(topic, avoid)
        if began_earlier and isinstance(outcome, UnknownTopic):
            # The nodes may have responded before this caller saw the topic being created.
            outcome = await self._shared_refresh(topic, avoid)
        if isinstance(outcome, QuorumlogError):
            raise outcome
        return outcome

    async def _shared_refresh(self, topic: str, avoid: str | None) -> _Topic | QuorumlogError:
        while True:
            task = self._refreshing.get(topic)
            if task is None or task.done():
                task = self._tasks.start(self._refresh(topic, avoid), f"refresh-{topic}")
                self._refreshing[topic] = task
            await asyncio.wait([task])
            if not task.cancelled():
                return task.result()
            # Unless the client has cancelled it, the program has, together with all other tasks.
            if self._tasks.was_closed:
                raise Closed("this client is closed")

    async def _refresh(self, topic: str, avoid: str | None) -> _Topic | QuorumlogError:
        """An error is returned, not raised, because several callers wait for this task."""
        try:
            await self._nodes.choose_cluster(self._nodes.patience.limit_s())
            return await self._fetch_metadata(topic, avoid)
        except WrongCluster as error:
            return error
        finally:
            # Not in a callback of the task: until it ran, new callers would get the old outcome.
            self._refreshing.pop(topic, None)

    async def _fetch_metadata(
        self, topic: str, avoid: str | None, min_partitions: int = 1
    ) -> _Topic | QuorumlogError:
        """Ask one node after the other, until one knows ``topic`` with ``min_partitions``, or
        confirms that its metadata is current."""
        last_error: QuorumlogError = Unavailable("no server is known")
        unconfirmed: Unavailable | None = None
        tried: set[str] = set()
        while candidates := [item for item in self._nodes.candidates() if item not in tried]:
            address = next((item for item in candidates if item != avoid), candidates[0])
            tried.add(address)
            try:
                # A silent node is the last resort.
                async with self._nodes.at_any(address, stays=self._nodes.is_silent(address)):
                    metadata = await self._ask(address, [topic], min_partitions)
            except QuorumlogError as error:
                if not can_retry(error):
                    return error
                last_error = error
                continue
            found = next((each for each in metadata.topics if each.name == topic), None)
            if metadata.HasField("is_current") and not metadata.is_current:
                unconfirmed = _unconfirmed(topic, address)
            elif found is None:
                return self._unknown(topic)
            elif self._learn(metadata.cluster_id, found):
                return self._topics[topic]
            else:
                last_error = Unavailable(f"{address} does not know the new {topic!r} yet")
        return self._nodes.exhausted(unconfirmed or last_error)

    async def _ask(
        self, address: str, topics: Sequence[str], min_partitions: int = 0
    ) -> pb.Metadata:
        """Return the metadata from one node, and cache what it says about the whole cluster."""
        request = pb.MetadataRequest(topics=topics, min_partitions=min_partitions)
        metadata = await self._nodes.call_once(
            address, _GET_METADATA, request, pb.Metadata, self._nodes.patience.limit_s()
        )
        if not metadata.nodes:
            raise Unavailable(f"{address} has not joined its cluster yet")
        await self._nodes.check_cluster(address, metadata)
        # Gossip remembers removed nodes for some time.
        members = (node for node in metadata.nodes if node.standing != "removed")
        self._nodes.learn({node.id: node.address for node in members})
        self.watch_if_useful()
        self._max_record_bytes = max(metadata.max_record_bytes, MAX_RECORD_BYTES)
        self._learn_cluster(metadata)
        return metadata


def _unconfirmed(topic: str, address: str) -> Unavailable:
    return Unavailable(
        f"{address} cannot confirm what it knows of topic {topic!r}. In a cluster, check that it "
        "reaches a majority of the metadata's voters"
    )
