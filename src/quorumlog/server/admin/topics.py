"""Creates, alters, trims, deletes and brings back topics, for the Admin service of any node.

Each change is one command of the metadata. All nodes must apply that command alike, so it cannot
depend on what only one node knows. This module therefore puts such knowledge into the command:
above all the *candidates*, the nodes that may get new replicas because they are up, can be reached,
and can read the bucket if the topic needs it. ``new_partitions.py`` adds more if these are too few.
A command also names the first Raft group of the topic, so that it cannot hit a topic that was
created again under the same name.

A deleted topic can be kept for some time. It can be undeleted until it is purged, which
removes its files. A *tiered* topic moves its old records to the bucket.

A node is *unfit* for a topic that needs the bucket if it cannot read the topic's objects. It is
*eligible* for new replicas unless it is draining, leaving or removed. A node with several workers
counts as one *machine*, and the replicas of a partition must be on different machines.

A ``topic_id`` makes an operation fail if the name belongs to another topic by now. ``ANY_TOPIC``,
which is 0, accepts any. ``TopicGuard`` refuses changes that would harm keyed topics, event stores
or tables. Its ``identify`` brings this node's metadata up to date, and returns the topic's id.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple

from quorumlog._base.runtime.tasks import gather
from quorumlog.errors import CodecUnavailable, InvalidArgument, NotFound, Unavailable
from quorumlog.log.format.libraries import NAMES, is_available
from quorumlog.protocol.names import LOCKS_TABLE
from quorumlog.protocol.topic_config import TopicConfig, alteration_marks, creation_marks
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId, text_of, topic_id_of
from quorumlog.protocol.workers import machines_of
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.admin.topic_guard import TopicGuard
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.broker.roles.cluster import MetadataBroker, StatusBroker
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.metadata.deleted import (
    DeletedTopic,
    check_deletable,
    check_not_reserved,
    check_survives,
    is_staged,
    purge_command,
)
from quorumlog.server.metadata.growth import DEFAULT_REPLICAS
from quorumlog.server.metadata.model import MembershipStatus, NodeInfo, Topic
from quorumlog.server.metadata.placement import resized, within_reach
from quorumlog.types import NodeId

Settings = Mapping[str, Any]
"""Some fields of ``TopicConfig``, by name."""

Assignments = Sequence[Sequence[NodeId]]
"""The nodes of each new partition, with its preferred leader first."""

_SURVEY_S: Final = 0.5
"""A deletion waits this long for the state of the disks. A node that hangs must not prevent it."""
_WORKERS_WAIT_S: Final = 2.0
"""New partitions wait this long for starting workers. A client's first attempt lasts 2.5 s."""
_WORKERS_POLL_S: Final = 0.05


class Deletion(NamedTuple):
    """Whether a deleted topic can be brought back.

    Attributes:
        kept_until_ms: the time of the purge, or 0 if the topic is not kept.
        reason: why the topic is not kept, or what can cause an earlier purge.
        full_nodes: the names of the nodes that may purge the topic at once to free their disks.
    """

    kept_until_ms: int = 0
    reason: str = ""
    full_nodes: Sequence[str] = ()


class _Candidates(NamedTuple):
    """The nodes that a command offers. ``uses_drained``: a drained one is needed."""

    nodes: Sequence[NodeId] = ()
    uses_drained: bool = False


class TopicAdmin:
    """The operations on topics. Each returns when this node has applied its change. ``force`` skips
    the checks of the ``TopicGuard``."""

    def __init__(self, broker: AdminBroker, guard: TopicGuard) -> None:
        self._broker = broker
        self._guard = guard

    async def create(
        self,
        name: str,
        partitions: int,
        replicas: int,
        settings: Settings,
        owner: str = "",
        *,
        assignments: Assignments = (),
    ) -> Topic:
        """Create a topic. ``partitions`` and ``replicas`` may be 0 for their defaults. The topic
        counts against the quotas of the principal ``owner``."""
        check_not_reserved(name)
        await self._guard.check_creation(name)
        if not self._broker.metadata.has_topic(name):
            _check_replicas_if_alone(self._broker, replicas)
            if not assignments:
                await wait_for_workers(self._broker)
        if _is_tiered(settings):
            # Wait until it is known which nodes can read the bucket: only those are candidates.
            await self._broker.bucket.settled_access()
        command = creation(
            self._broker, name, partitions, replicas, settings, owner, assignments=assignments
        )
        config = command.create_topic.config
        config.kafka_settings.extend(creation_marks(config))
        await apply_command(self._broker, command)
        return self._broker.metadata.topic(name)

    async def alter(
        self,
        name: str,
        partitions: int,
        replicas: int,
        settings: Settings,
        topic_id: TopicId,
        *,
        force: bool = False,
        assignments: Assignments = (),
        expected: Settings | None = None,
    ) -> Topic:
        """Change a topic. ``partitions`` and ``replicas`` may be 0 for no change. With
        ``expected``, a topic that has other settings raises Conflict.

        The metadata chooses the nodes of new replicas when it applies the command, among the
        command's candidates. For a new number of replicas, the nodes are narrowed down to these::

            alive        the nodes that are up
            usable       those of them that have the bucket, if the topic needs it
            candidates   those of them that may get replicas, and that clients can reach unless too
                         few would remain

        Added partitions alone get the candidates of a new topic, or their ``assignments``. A change
        of only the settings places no replicas, so its candidates are all live nodes.
        """
        from quorumlog.server.admin.cluster import eligible_nodes

        config = _config_of(self._broker, settings)
        _check_replicas_if_alone(self._broker, replicas)
        if (partitions or replicas) and not assignments:
            await wait_for_workers(self._broker)
        if not force:
            # The checks hold only for the topic that has the name now, so the command names its id.
            topic_id = await self._guard.identify(name, topic_id)
            await self._guard.check_alteration(name, partitions, config, topic_id)
        if config.key_index or config.table:
            await self._guard.check_had_no_transactions(name)
        # This check also applies with `force`: a table cannot load records that are not rows.
        if config.table:
            topic_id = await self._guard.check_becomes_table(name, topic_id)
        # A program that states the earlier values in `create_topic` must still start.
        config.kafka_settings.extend(alteration_marks(settings))
        alive = self._broker.alive_nodes()
        candidates = _Candidates(alive)
        usable = await self._nodes_for_altered(name, config, alive, partitions, replicas)
        if replicas:
            metadata = self._broker.metadata
            candidates = _Candidates(eligible_nodes(self._broker, usable, replicas))
            topic = metadata.topic(name)
            eligible = metadata.eligible_nodes(candidates.nodes)
            # Compute the moves that the command will cause, to refuse those that are unsafe now.
            moves = resized(metadata.topics(), topic, replicas, eligible)
            from quorumlog.server.admin.damage_checks import check_moves_keep_copies
            from quorumlog.server.status.safety import check_reassignments

            await check_moves_keep_copies(self._broker, moves)
            led = await self._broker.led_groups([partition.group for _, partition, _ in moves])
            check_reassignments(metadata, moves, alive, led)
        command = metadata_pb2.AlterTopic(
            name=name,
            partitions=partitions,
            config=config,
            replicas=replicas,
            first_group=self._broker.metadata.first_group(name, topic_id),
            expected=expected,
        )
        if partitions > self._broker.metadata.partition_count(name):
            topic = self._broker.metadata.topic(name)
            altered = replace(
                topic, config=topic.config._changed_by(config), replicas=replicas or topic.replicas
            )
            if assignments:
                _assign(self._broker, command, altered, assignments)
            elif not replicas:
                candidates = _candidates_for(self._broker, altered)
        command.candidates.extend(candidates.nodes)
        command.uses_drained = candidates.uses_drained
        await apply_command(self._broker, metadata_pb2.Command(alter_topic=command))
        return self._broker.metadata.topic(name)

    async def _nodes_for_altered(
        self,
        name: str,
        config: metadata_pb2.TopicConfig,
        alive: list[NodeId],
        partitions: int,
        replicas: int,
    ) -> list[NodeId]:
        """For a new number of ``replicas``: those of ``alive`` that have the bucket, if the altered
        topic needs it.

        Raises:
            UnsafeChange: they are too few, or a topic would begin to upload on another node.
        """
        metadata = self._broker.metadata
        if not metadata.has_topic(name):
            return alive  # the metadata refuses the command, unless this node is behind
        topic = metadata.topic(name)
        altered = replace(topic, config=topic.config._changed_by(config))
        begins_uploads = altered.config._is_tiered and not topic.config._is_tiered
        gets_replicas = partitions > len(topic.partitions) or replicas > 0
        if not begins_uploads and not gets_replicas:
            return alive
        bucket = await self._broker.bucket.settled_access()
        holders = sorted({node for partition in topic.partitions for node in partition.target})
        if begins_uploads:
            bucket.check_none_unfit(altered, holders)
        if not replicas:
            return alive
        if partitions <= len(topic.partitions) and replicas <= topic.replicas:
            # Replicas are removed first from the nodes that are left out.
            return bucket.candidates(altered, alive, replicas)
        return _with_bucket(self._broker, altered, alive, replicas)

    async def delete(self, name: str, topic_id: TopicId, *, force: bool = False) -> Deletion:
        """Delete a topic, and return whether and how long it can be brought back."""
        metadata = self._broker.metadata
        # Also with force, because older metadata could have another time for keeping the topic.
        topic_id = await self._guard.identify(name, topic_id)
        is_table = metadata.has_topic(name) and metadata.topic(name).config.table
        if not force and not is_table:
            check_deletable(metadata.topic(name))
            await self._guard.check_redrives(name, topic_id, "deleting it would lose")
        deletion = await self._plan_deletion(name, is_table=is_table)
        if is_table and not force:
            check_deletable(metadata.topic(name))
            await self._guard.delete_table(metadata.topic(name), topic_id)
            return deletion
        first_group = metadata.first_group(name, topic_id)
        command = metadata_pb2.DeleteTopic(
            name=name, first_group=first_group, kept_until_ms=deletion.kept_until_ms
        )
        await apply_command(self._broker, metadata_pb2.Command(delete_topic=command))
        return deletion

    async def _plan_deletion(self, name: str, *, is_table: bool) -> Deletion:
        """Decide how long the topic is kept after its deletion."""
        metadata = self._broker.metadata
        if is_table:
            # The fencing tokens of a table that came back would be below those of its successor.
            return Deletion(reason="tables are not kept")
        keep_s = metadata.settings.keep_deleted_s
        if not keep_s:
            return Deletion(
                reason="keep_deleted_s is 0. To keep the topics that are deleted later, run "
                "`quorumlog cluster settings --keep-deleted-s 86400`"
            )
        kept_until_ms = self._broker.cluster_time_ms() + 1000 * keep_s
        topic = metadata.topic(name)
        if topic.config._is_tiered:
            return Deletion(kept_until_ms)  # a full disk never purges it
        reason = "a disk that fills up may purge it earlier"
        return Deletion(kept_until_ms, reason, await self._full_nodes(topic))

    async def _full_nodes(self, topic: Topic) -> list[str]:
        """The names of the nodes of ``topic`` that report a full disk in time."""
        holders = {node for partition in topic.partitions for node in partition.holders}
        full = []

        async def ask(node: NodeInfo) -> None:
            reports = await self._broker.usage(nodes=[node.id])
            if any(report.is_disk_full for report in reports.values()):
                full.append(node.name)

        alive = holders.intersection(self._broker.alive_nodes())
        nodes = [node for node in self._broker.metadata.nodes() if node.id in alive]
        with suppress(TimeoutError):
            async with asyncio.timeout(_SURVEY_S):
                await gather(*map(ask, nodes))
        return sorted(full)

    async def undelete(self, name: str, topic_id: TopicId, new_name: str) -> Topic:
        """Without a ``topic_id``, bring back the topic with this name that was deleted last."""
        from quorumlog.server.admin.cluster import eligible_nodes

        check_not_reserved(new_name)
        new_name = new_name or name
        deleted = (await self._deleted(name, topic_id))[-1]
        # A restore fills its topic under a reserved name, the staged one, until it is complete.
        if is_staged(deleted.topic):
            raise InvalidArgument(f"{name!r} is an unfinished restore: purge it, and restore again")
        metadata, alive = self._broker.metadata, self._broker.alive_nodes()
        leaving = {node.id for node in metadata.nodes() if node.status is MembershipStatus.LEAVING}
        check_survives(deleted.topic, metadata.is_removed, leaving.difference(alive))
        bucket = self._broker.bucket.access()
        usable = bucket.candidates(deleted.topic, alive, deleted.topic.replicas)
        command = metadata_pb2.UndeleteTopic(
            first_group=deleted.first_group,
            name=new_name,
            candidates=eligible_nodes(self._broker, usable, 1),
        )
        await apply_command(self._broker, metadata_pb2.Command(undelete_topic=command))
        return self._broker.metadata.topic(new_name)

    async def purge(self, name: str, topic_id: TopicId) -> None:
        """Without a ``topic_id``, purge all deleted topics with this name."""
        await apply_command(self._broker, purge_command(await self._deleted(name, topic_id)))

    async def _deleted(self, name: str, topic_id: TopicId) -> list[DeletedTopic]:
        """The kept topics with this name and id, after this node's metadata was brought up to date.
        Raises NotFound if there is none."""
        # This command changes nothing. When this node has applied it, it has all earlier ones too.
        await apply_command(self._broker, BARRIER)
        metadata = self._broker.metadata
        matching = [
            kept
            for kept in metadata.deleted_topics()
            if kept.topic.name == name
            and topic_id in (ANY_TOPIC, topic_id_of(metadata.cluster_id, kept.first_group))
        ]
        if not matching:
            which = f" with the id {text_of(topic_id)}" if topic_id else ""
            raise NotFound(
                f"no deleted topic {name!r}{which} is kept: see `quorumlog topic list --deleted`"
            )
        return matching

    async def delete_before(
        self, name: str, partition: int, offset: int, topic_id: TopicId, *, force: bool = False
    ) -> int:
        """Return the new start of the partition, which this node must lead."""
        if not force:
            await self._guard.check_trim(name, partition, offset, topic_id)
        return await self._broker.delete_before(name, partition, offset, topic_id)


def _config_of(broker: StatusBroker, settings: Settings) -> metadata_pb2.TopicConfig:
    """Encode ``settings``.

    Raises:
        InvalidArgument: they need a bucket that this node lacks.
        CodecUnavailable: they need a library that this node lacks.
    """
    name = settings.get("compression")
    if name in NAMES and not is_available(NAMES.index(str(name))):
        raise CodecUnavailable(
            f"compression {name} needs a library: run `pip install 'quorumlog[kafka]'` wherever "
            "quorumlog runs"
        )
    if _is_tiered(settings):
        broker.check_has_bucket()
    return metadata_pb2.TopicConfig(**settings)


def _check_replicas_if_alone(broker: MetadataBroker, replicas: int) -> None:
    """The metadata would refuse them too, but would advise to start more nodes."""
    if replicas > 1 and broker.is_alone:
        raise InvalidArgument(f"replicas must be 1 for file: and memory:, not {replicas}")


def _is_tiered(settings: Settings) -> bool:
    return TopicConfig()._changed_by(metadata_pb2.TopicConfig(**settings))._is_tiered


def _with_bucket(
    broker: StatusBroker, topic: Topic, nodes: list[NodeId], replicas: int
) -> list[NodeId]:
    """Those ``nodes`` that can get replicas of ``topic`` as far as the bucket is concerned.

    Raises:
        UnsafeChange: too few are left for this number of ``replicas``.
    """
    bucket, active = broker.bucket.access(), broker.metadata.eligible_nodes(nodes)
    usable = bucket.candidates(topic, active, replicas)
    if len(machines_of(usable)) < replicas:
        bucket.check_none_unfit(topic, active)
    left_out = set(active).difference(usable)
    return [node for node in nodes if node not in left_out]


async def wait_for_workers(broker: StatusBroker) -> None:
    """Wait a moment for the workers of nodes that have just started. Worker 0 serves before the
    others are up, and would get all new replicas of its node until balancing moves them."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_WORKERS_WAIT_S):
            while broker.expects_workers():  # noqa: ASYNC110
                await asyncio.sleep(_WORKERS_POLL_S)


def creation(
    broker: StatusBroker,
    name: str,
    partitions: int,
    wanted_replicas: int,
    settings: Settings,
    owner: str = "",
    *,
    assignments: Assignments = (),
    needs_all_up: bool = False,
) -> metadata_pb2.Command:
    """Return the command that creates a topic, with defaults for missing values, and with the nodes
    that can receive replicas now. With ``needs_all_up``, none of them may be down.

    Raises:
        Unavailable: the cluster has enough nodes, but too few of them are up.
    """
    if assignments:
        wanted_replicas = wanted_replicas or len(assignments[0])
    machines = len(machines_of(_known_nodes(broker)))
    replicas = wanted_replicas or max(1, min(DEFAULT_REPLICAS, machines))
    config = _config_of(broker, settings)
    topic = Topic(name, replicas, TopicConfig()._changed_by(config), ())
    command = metadata_pb2.CreateTopic(
        name=name, partitions=partitions or 1, replicas=replicas, config=config
    )
    if assignments:
        _assign(broker, command, topic, assignments)
    else:
        candidates = _candidates_for(broker, topic, needs_all_up=needs_all_up)
        command.candidates.extend(candidates.nodes)
        command.uses_drained = candidates.uses_drained
    command.target_replicas = wanted_replicas or DEFAULT_REPLICAS
    # All principals share the table of locks.
    command.owner = "" if name == LOCKS_TABLE else owner
    return metadata_pb2.Command(create_topic=command)


def _known_nodes(broker: StatusBroker) -> list[NodeId]:
    """The registered nodes, and the members of the metadata that have not registered yet."""
    return [*broker.cluster_status().roles, *(node.id for node in broker.metadata.nodes())]


def _candidates_for(
    broker: StatusBroker, topic: Topic, *, needs_all_up: bool = False
) -> _Candidates:
    """Return the nodes for new partitions of ``topic``. If too few are up, *stand-ins* that are
    down or drained complete them, unless ``needs_all_up`` is set.

    Raises:
        Unavailable: the cluster has enough nodes, but too few of them are up.
        UnsafeChange: too few nodes can read the bucket.
    """
    bucket, eligible = broker.bucket.access(), broker.metadata.eligible_nodes
    alive = broker.alive_nodes()
    usable = bucket.candidates(topic, eligible(alive), topic.replicas)
    missing = topic.replicas - len(machines_of(usable))
    if missing <= 0:
        return _Candidates(
            within_reach(usable, broker.cluster_status().unreachable, topic.replicas)
        )
    is_minority = 2 * missing < topic.replicas
    if is_minority and not needs_all_up:
        from quorumlog.server.admin.new_partitions import stand_ins_for

        # Exactly the missing number, so that each partition has a replica on every usable machine.
        stand_ins = stand_ins_for(broker, topic, usable, missing)
        if len(machines_of(stand_ins)) == missing:
            return _Candidates([*usable, *stand_ins], uses_drained=eligible(stand_ins) != stand_ins)
    known = _known_nodes(broker)
    # A drained node that is down may be in a rolling restart, so the first check counts it.
    _check_enough_are_up(topic.replicas, alive, known)
    _check_enough_are_up(topic.replicas, eligible(alive), eligible(known))
    bucket.check_none_unfit(topic, eligible(alive))
    # The metadata refuses these as too few, unless a drain has just ended.
    return _Candidates([node for node in alive if not bucket.is_unfit_for(topic, node)])


def _check_enough_are_up(replicas: int, alive: list[NodeId], known: list[NodeId]) -> None:
    """Raise Unavailable if waiting for the nodes that are down would help. A cluster that is too
    small for ``replicas`` passes this check."""
    up, machines = len(machines_of(alive)), len(machines_of(known))
    if up < replicas <= machines:
        raise Unavailable(
            f"{replicas} replicas need more live nodes, but only {up} of {machines} are up: try "
            "again when the others are up, or ask for fewer replicas"
        )


def _assign(
    broker: StatusBroker,
    command: metadata_pb2.CreateTopic | metadata_pb2.AlterTopic,
    topic: Topic,
    assignments: Assignments,
) -> None:
    """Check the nodes that the caller has chosen for ``topic``, and put them into ``command``."""
    from quorumlog.server.admin.new_partitions import check_assignments

    check_assignments(broker, assignments, topic.replicas)
    bucket = broker.bucket.access()
    for nodes in assignments:
        bucket.check_none_unfit(topic, nodes)
        command.assignments.add(nodes=nodes)
