"""The calls of ``AsyncClient`` that manage topics, nodes and leaderships.

All requests are idempotent, and are repeated until a node responds or the time limit is reached.
A change has a doubt (``protocol/doubt.py``), which exists once an attempt has got no response.
That attempt may have taken effect. So an error such as ``TopicExists`` can then mean success.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar, cast

from quorumlog._base.runtime import checks
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import gather
from quorumlog.client.arguments import checked_offset, checks_arguments, count_of
from quorumlog.client.models import TopicInfo, topic_info
from quorumlog.client.routing.leader_calls import LeaderCalls
from quorumlog.client.routing.node_release import check_release
from quorumlog.client.routing.nodes import Nodes
from quorumlog.client.routing.routes import Routes
from quorumlog.client.transport import ADMIN_SERVICE
from quorumlog.errors import (
    InvalidArgument,
    OutcomeUnknown,
    QuorumlogError,
    TopicExists,
    TopicRecreated,
    UnknownTopic,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import Doubt
from quorumlog.protocol.topic_config import TopicConfig, contradictions
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId, parse_topic_id

if TYPE_CHECKING:
    from quorumlog.client.admin.models import BalanceInfo, ClusterInfo, ClusterSettings, StopInfo

T = TypeVar("T")

Config = TopicConfig | Mapping[str, int | str]
"""All settings of a topic, or a dict of some settings by name."""

MAX_STATUS_NODES: Final = 8
"""Maximum number of nodes that are asked for the state of the cluster, if the first one does not
know it."""

_RAISE_S: Final = 10.0
"""Before it raises the feature level, the leader waits twice for up to 5 s for the other nodes."""

_SAFETY_CHECK_S: Final = 10.0
"""Before it refuses a change, a node waits for elections, and for nodes that have just started."""

_PLAN_S: Final = 20.0
"""A plan for 50,000 partitions takes some seconds."""

TRANSFER_S: Final = 5.0
"""A leader that transfers its leadership responds when the new leader is elected, or after this
time."""

_log = get_logger(__name__)


@checks_arguments
class AdminClient:
    """The base of :class:`~quorumlog.client.client.AsyncClient` that has the calls
    for operators."""

    def __init__(
        self, nodes: Nodes, routes: Routes, leader_calls: LeaderCalls, request_timeout_s: float
    ) -> None:
        self._nodes = nodes
        self._routes = routes
        self._leader_calls = leader_calls
        self._request_timeout_s = request_timeout_s

    # ------------------------------------------------------------------------------ topics

    async def create_topic(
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
        _check_partitions(partitions)
        settings = _config_message(
            config,
            fsync=fsync,
            retention_ms=retention_ms,
            retention_bytes=retention_bytes,
            retention_records=retention_records,
            segment_bytes=segment_bytes,
            cleanup=cleanup,
        )
        with Doubt() as doubt:
            try:
                topic = await self._nodes.call(
                    ADMIN_SERVICE + "CreateTopic",
                    pb.CreateTopicRequest(
                        name=name,
                        partitions=count_of(partitions, "partitions"),
                        replicas=count_of(replicas, "replicas"),
                        config=settings,
                        assignments=[pb.Assignment(nodes=nodes) for nodes in assignments],
                    ),
                    pb.Topic,
                    self._request_timeout_s,
                    doubt,
                )
            except TopicExists:
                described = await self._describe_topic(name)
                existing = topic_info(described)
                # If the response to an earlier attempt was lost, that attempt may have created it.
                is_as_requested = (
                    TopicConfig._of_new_topic(settings) == existing.config
                    and len(existing.partitions) == partitions
                    and replicas in (0, existing.replicas)
                )
                if doubt.exists and is_as_requested:
                    return existing
                if exist_ok:
                    doubt.resolve()
                    _check_as_stated(described, partitions, settings)
                    return existing
                if doubt.exists:
                    doubt.resolve()  # an attempt has no effect while the topic exists
                    raise TopicExists(name) from OutcomeUnknown(
                        "an attempt got no result, and may create the topic after its deletion"
                    )
                raise
        self._routes.forget(name)
        self._routes.was_used(name, TopicId(topic.id))
        return _logging_warnings(topic)

    async def alter_topic(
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
        _check_partitions(partitions)
        settings = _config_message(
            config,
            fsync=fsync,
            retention_ms=retention_ms,
            retention_bytes=retention_bytes,
            retention_records=retention_records,
            segment_bytes=segment_bytes,
            cleanup=cleanup,
        )
        request = pb.AlterTopicRequest(
            name=name,
            partitions=count_of(partitions or 0, "partitions"),
            config=settings,
            replicas=count_of(replicas or 0, "replicas"),
            force=force,
            assignments=[pb.Assignment(nodes=nodes) for nodes in assignments],
        )
        return await self._alter_topic(request)

    async def _alter_topic_from(self, name: str, expected: Config, config: Config) -> TopicInfo:
        """Change the settings if they are the ``expected`` ones, and raise Conflict otherwise."""
        request = pb.AlterTopicRequest(
            name=name, config=_config_message(config), expected=_config_message(expected)
        )
        return await self._alter_topic(request)

    async def _alter_topic(self, request: pb.AlterTopicRequest) -> TopicInfo:
        async def work(topic_id: TopicId, doubt: Doubt) -> pb.Topic:
            request.topic_id = topic_id
            return await self._nodes.call(
                ADMIN_SERVICE + "AlterTopic", request, pb.Topic, self._request_timeout_s, doubt
            )

        topic = await self._change_topic(request.name, work)
        self._routes.forget(request.name)
        return _logging_warnings(topic)

    async def delete_topic(self, name: str, *, force: bool = False) -> None:
        """Delete a topic and all of its records.

        :meth:`undelete_topic` can bring it back within the cluster's ``keep_deleted_s``, unless it
        is a table.

        Raises:
            UnknownTopic.
            UnsafeChange: the topic is protected. Without ``force``, also if it is a table on which
                something depends, such as an undelivered transaction or the holder of a lock, or if
                it has unfinished, redriven dead letters.
        """
        await self._delete_topic(name, force=force)

    async def _delete_topic(
        self, name: str, *, force: bool, only: TopicId = ANY_TOPIC
    ) -> pb.DeleteTopicResponse:
        """Delete a topic, and return until when it is kept. That is empty if the response
        was lost. With ``only``, a topic that has another id raises TopicRecreated."""
        checks.text("name", name)  # `checks_arguments` covers only public methods

        async def work(topic_id: TopicId, doubt: Doubt) -> pb.DeleteTopicResponse:
            try:
                return await self._nodes.call(
                    ADMIN_SERVICE + "DeleteTopic",
                    pb.DeleteTopicRequest(name=name, topic_id=topic_id, force=force),
                    pb.DeleteTopicResponse,
                    self._request_timeout_s,
                    doubt,
                )
            except (UnknownTopic, TopicRecreated):
                # An earlier attempt deleted it.
                if not doubt.exists:
                    raise
                return pb.DeleteTopicResponse()

        if only == ANY_TOPIC:
            response = await self._change_topic(name, work)
        else:
            with Doubt() as doubt:
                response = await work(only, doubt)
        self._routes.forget(name)
        return response

    async def undelete_topic(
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
        request = pb.UndeleteTopicRequest(
            name=name, topic_id=parse_topic_id(topic_id), new_name=new_name
        )
        topic = await self._nodes.write(
            ADMIN_SERVICE + "UndeleteTopic", request, pb.Topic, self._request_timeout_s
        )
        self._routes.brought_back(topic.name, TopicId(topic.id))
        return topic_info(topic)

    async def purge_topic(self, name: str, *, topic_id: str | None = None) -> None:
        """Delete the records of the deleted topics with this name permanently, or of the one with
        ``topic_id``. A topic that exists is not changed.

        Raises:
            NotFound: no such topic is kept.
        """
        request = pb.PurgeTopicRequest(name=name, topic_id=parse_topic_id(topic_id))
        await self._nodes.write(
            ADMIN_SERVICE + "PurgeTopic", request, pb.PurgeTopicResponse, self._request_timeout_s
        )

    async def _change_topic(self, name: str, work: Callable[[TopicId, Doubt], Awaitable[T]]) -> T:
        """Change the topic that has the name now.

        Requests contain its id, so that a retry cannot change a topic that was created after the
        first attempt.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._request_timeout_s
        while True:
            layout = await self._leader_calls.identify(name, self._request_timeout_s)
            with Doubt() as doubt:
                try:
                    return await work(layout.id, doubt)
                except TopicRecreated as error:
                    self._routes.recreated(error)
                    if doubt.exists or loop.time() >= deadline_s:
                        doubt.resolve()  # the attempts can only have changed the deleted topic
                        raise

    async def delete_before(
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
        response = await self._leader_calls.write(
            topic,
            partition,
            ADMIN_SERVICE + "DeleteBefore",
            pb.DeleteBeforeRequest(
                topic=topic,
                partition=count_of(partition, "partition"),
                offset=checked_offset(offset),
                force=force,
            ),
            pb.DeleteBeforeResponse,
            self._request_timeout_s,
            topic_id=self._leader_calls.expected_topic_id(topic, topic_id, offset > 0),
        )
        return response.log_start_offset

    async def describe_topic(self, name: str, *, usage: bool = False) -> TopicInfo:
        """Return a topic with its partitions, their leaders and the state of their replicas.

        Offsets are exact for the partitions that the answering node leads.

        Args:
            usage: ask all nodes for its ``size_bytes`` and ``rates``, for two seconds at most.

        Raises:
            UnknownTopic.
        """
        return topic_info(await self._describe_topic(name, usage=usage))

    async def _describe_topic(
        self, name: str, *, usage: bool = False, brief: bool = False
    ) -> pb.Topic:
        describe = partial(
            self._nodes.call,
            ADMIN_SERVICE + "DescribeTopic",
            pb.DescribeTopicRequest(name=name, usage=usage, brief=brief),
            pb.Topic,
            self._request_timeout_s,
        )
        try:
            topic = await describe()
        except UnknownTopic:
            # This drops the topic from the cache, and tells whether a restore has lost it.
            await self._leader_calls.identify(name, self._request_timeout_s)
            topic = await describe()
        return topic

    async def list_topics(self, *, usage: bool = False, deleted: bool = False) -> list[TopicInfo]:
        """Return all topics, sorted by name.

        Args:
            usage: as in :meth:`describe_topic`, but ``rates`` has only the newest interval.
                Without it, no other node is asked, so the leader of a partition with a ``term`` of
                0 is only the preferred one.
            deleted: return the deleted topics that can be brought back instead.
        """
        timeout_s = self._request_timeout_s
        found = await topic_messages(self._nodes, timeout_s, usage=usage, deleted=deleted)
        return [*map(topic_info, found)]

    # ------------------------------------------------------------------------------ the cluster

    async def cluster_status(self) -> "ClusterInfo":
        """Return the nodes of the cluster, their state, and all that needs an operator.

        If the node that answers cannot reach a majority, other nodes are asked as well, and the
        most complete answer is returned.
        """
        from quorumlog.client.admin.problems import status_of

        request = pb.ClusterStatusRequest()
        first = await self._nodes.call(
            ADMIN_SERVICE + "Status", request, pb.ClusterStatus, self._request_timeout_s
        )
        address = next((it.address for it in first.nodes if it.id == first.node_id), first.node_id)
        check_release(address, first.version)
        info = status_of(first)
        if info.has_majority and not info.partitions_unknown:
            return info
        # This client may reach nodes that the first one cannot reach.
        named = (node.address for node in info.nodes if node.id != info.node_id and node.address)
        addresses = list(dict.fromkeys([*self._nodes.servers, *named]))[:MAX_STATUS_NODES]
        others = await gather(*(self._status_of(address) for address in addresses))
        answers = [info, *(other for other in others if other is not None)]
        same = [each for each in answers if each.cluster_id == info.cluster_id]
        return max(same, key=_completeness)

    async def _status_of(self, address: str) -> "ClusterInfo | None":
        """Return None if the node does not respond."""
        from quorumlog.client.admin.problems import status_of

        limit_s = self._nodes.attempt_limit_s(0, self._request_timeout_s)
        try:
            status = await self._nodes.connection(address).unary(
                ADMIN_SERVICE + "Status", pb.ClusterStatusRequest(), pb.ClusterStatus, limit_s
            )
        except QuorumlogError:
            return None
        return status_of(status)

    async def can_stop(self, node: str, *, allow_unavailable: bool = False) -> "StopInfo":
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
        from quorumlog.client.admin.models import stop_info

        request = pb.CanStopRequest(node=node, allow_unavailable=allow_unavailable)
        answer = await self._nodes.call(
            ADMIN_SERVICE + "CanStop", request, pb.CanStopResponse, self._request_timeout_s
        )
        return stop_info(answer)

    async def plan_balance(self) -> "BalanceInfo":
        """Return the moves that would spread replicas and leaders evenly. This changes nothing.

        The cluster makes them by itself while its setting ``balance`` is on.
        """
        from quorumlog.client.admin.models import balance_info

        answer = await self._nodes.call(
            ADMIN_SERVICE + "PlanBalance",
            pb.PlanBalanceRequest(),
            pb.BalancePlan,
            self._request_timeout_s,
            held_s=_PLAN_S,
        )
        return balance_info(answer)

    async def assign_replicas(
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
        answer = await self._nodes.write(
            ADMIN_SERVICE + "AssignReplicas",
            pb.AssignReplicasRequest(
                topic=topic,
                partition=count_of(partition, "partition"),
                replicas=replicas,
                unpinned=not pin,
            ),
            pb.Topic,
            self._request_timeout_s,
            _SAFETY_CHECK_S,
        )
        return _logging_warnings(answer)

    async def add_voter(self, node: str) -> tuple[str, ...]:
        """Let ``node`` (name or id) vote on the cluster's metadata. Returns all voters."""
        answer = await self._nodes.write(
            ADMIN_SERVICE + "AddVoter",
            pb.AddVoterRequest(node=node),
            pb.AddVoterResponse,
            self._request_timeout_s,
            _SAFETY_CHECK_S,
        )
        return tuple(answer.voters)

    async def remove_node(self, node: str, replacement: str | None = None) -> int:
        """Remove ``node`` (name or id) from the cluster permanently.

        Its replicas move to ``replacement``, or to the nodes that have the fewest. Returns the
        number of partitions that move. The node is removed when ``cluster_status`` does not list it
        any more. Its id cannot join again.

        Raises:
            NotFound.
            UnsafeChange: records or a majority would be lost, or there is no node to move to.
        """
        answer = await self._nodes.write(
            ADMIN_SERVICE + "RemoveNode",
            pb.RemoveNodeRequest(node=node, replacement=replacement or ""),
            pb.RemoveNodeResponse,
            self._request_timeout_s,
            _SAFETY_CHECK_S,
        )
        return answer.moving

    async def drain_node(self, node: str, *, undo: bool = False, replicas: bool = False) -> int:
        """Keep leaderships off ``node`` (name or id). Returns the number of partitions that move.

        Args:
            undo: allow leaderships and replicas on the node again.
            replicas: move its replicas to other nodes as well.

        Raises:
            NotFound.
            UnsafeChange: see :meth:`remove_node`.
        """
        answer = await self._nodes.write(
            ADMIN_SERVICE + "DrainNode",
            pb.DrainNodeRequest(node=node, undo=undo, replicas=replicas),
            pb.DrainNodeResponse,
            self._request_timeout_s,
            _SAFETY_CHECK_S,
        )
        return answer.moving

    async def alter_cluster(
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
        from quorumlog.client.admin.models import cluster_settings

        request = pb.AlterClusterRequest()
        if balance is not None:
            request.balance = balance
        if replace_failed_after_s is not None:
            seconds = count_of(replace_failed_after_s, "replace_failed_after_s")
            request.replace_failed_after_s = seconds
        if keep_deleted_s is not None:
            request.keep_deleted_s = count_of(keep_deleted_s, "keep_deleted_s")
        if expire_groups_after_s is not None:
            request.expire_groups_after_s = count_of(expire_groups_after_s, "expire_groups_after_s")
        if metadata_voters is not None:
            request.metadata_voters = count_of(metadata_voters, "metadata_voters")
        answer = await self._nodes.write(
            ADMIN_SERVICE + "AlterCluster", request, pb.ClusterSettings, self._request_timeout_s
        )
        return cluster_settings(answer)

    async def raise_feature_level(self) -> str:
        """Let an upgraded cluster use the formats of its new release. Returns the feature level.

        This cannot be undone: no node can run an earlier release afterwards. A repeated call
        changes nothing.

        Raises:
            UnsafeChange: a node is down or runs an earlier release.
        """
        with Doubt() as doubt:
            answer = await self._nodes.call(
                ADMIN_SERVICE + "RaiseFeatureLevel",
                pb.RaiseFeatureLevelRequest(),
                pb.RaiseFeatureLevelResponse,
                self._request_timeout_s,
                doubt,
                _RAISE_S,
            )
        return answer.feature_level

    async def transfer_leadership(
        self, topic: str, partition: int, target: str | None = None
    ) -> str:
        """Transfer the leadership of a partition to node ``target``, or to its best follower.

        Returns the id of the new leader.
        """
        response = await self._leader_calls.call(
            topic,
            partition,
            ADMIN_SERVICE + "TransferLeadership",
            pb.TransferLeadershipRequest(
                topic=topic, partition=count_of(partition, "partition"), target=target or ""
            ),
            pb.TransferLeadershipResponse,
            self._request_timeout_s,
            held_s=TRANSFER_S,
        )
        return response.leader


def _logging_warnings(topic: pb.Topic) -> TopicInfo:
    """Return a topic that was just changed. For a Kafka client, whose protocol has no warnings,
    this runs in the node, and so writes to the node's log."""
    for warning in topic.warnings:
        _log.warning("topic_at_risk", topic=topic.name, hint=warning)
    return topic_info(topic)


def _check_as_stated(topic: pb.Topic, partitions: int, settings: pb.TopicConfig) -> None:
    """Raise TopicExists if the topic contradicts a call. An operator may have added partitions."""
    found = contradictions(settings, topic.config)
    if len(topic.partitions) < partitions:
        found.insert(0, f"partitions={len(topic.partitions)} instead of {partitions}")
    if found:
        error = TopicExists(topic.name)
        error.args = (
            f"{error}, with {', '.join(found)}: state the topic's values, or change them with "
            "`quorumlog topic alter` or `alter_topic`",
        )
        raise error from None


def _config_message(config: Config | None, **given: int | str | None) -> pb.TopicConfig:
    """Return the settings in ``config``, and those in ``given`` that are not None.

    Raises:
        InvalidArgument: a setting does not exist, has two different values, or has a wrong type.
    """
    if isinstance(config, TopicConfig):
        settings = asdict(config)
        if not config.loss_guard:
            # A program that applies its settings at each start has not reviewed a loss.
            del settings["loss_guard"]
        config = settings
    if not isinstance(config, Mapping | None):
        kind = type(config).__name__
        raise InvalidArgument(f"config must be a TopicConfig or a dict of its fields, not {kind}")
    named = dict(config or {})
    for name, value in given.items():
        if value is not None and named.setdefault(name, value) != value:
            raise InvalidArgument(
                f"{name} is {value!r}, but {named[name]!r} in config: give it only once"
            )
    message = pb.TopicConfig()
    # Only the Kafka port passes these. They are no field of the class TopicConfig.
    message.kafka_settings.extend(cast("list[str]", named.pop("kafka_settings", [])))
    for name, value in named.items():
        if name not in TopicConfig.__dataclass_fields__:
            known = ", ".join(TopicConfig.__dataclass_fields__)
            raise InvalidArgument(
                f"topic setting {name!r} does not exist: the settings are {known}"
            )
        try:
            setattr(message, name, value)
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"{name} cannot be {value!r}: {error}") from error
    return message


async def topic_messages(
    nodes: Nodes, timeout_s: float, *, usage: bool = False, deleted: bool = False
) -> list[pb.Topic]:
    """Return all topics, sorted by name."""
    topics: dict[tuple[str, int], pb.Topic] = {}
    request = pb.ListTopicsRequest(cursor=0, usage=usage, deleted=deleted)
    while True:
        page = await nodes.call(
            ADMIN_SERVICE + "ListTopics", request, pb.ListTopicsResponse, timeout_s
        )
        # A topic that is created again meanwhile comes a second time.
        topics.update(((topic.name, topic.kept_until_ms), topic) for topic in page.topics)
        if not page.cursor:
            return [topics[name] for name in sorted(topics)]
        request.cursor = page.cursor


def _check_partitions(count: int | None) -> None:
    """Raise InvalidArgument for 0, which on the wire means the default."""
    if count == 0:
        raise InvalidArgument("partitions must be at least 1, not 0")


def _completeness(info: "ClusterInfo") -> tuple[bool, int, int]:
    """Return a sort key: the most complete response has the highest."""
    return info.has_majority, -info.partitions_unknown, info.commit_index
