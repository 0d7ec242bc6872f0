"""The state machine of the cluster's metadata: nodes, topics, partitions, producer ids.

The metadata has its own Raft group, number 0, and every node applies its log here. The state
depends only on the commands in the log, so all nodes that applied the same commands have the same
state. A handler must therefore use no clock and nothing that only this node knows, and must check
everything before it changes anything. ``_pb/metadata.proto`` describes the commands.

The state says what should be. The reconcilers are notified of each change, and make it true.

*Group* in this file is always a Raft group. Each partition has one, whose number is never used
again. So the *first group* of a topic, that of its partition 0, tells it from an earlier or later
topic with the same name. The *candidates* of a command are the nodes that its proposer has offered
for new replicas.

A machine may have several workers. Each is a node here, and worker 0 has the id of the machine. The
*parts* of that id are all workers of the machine.

A partition's ``replicas`` are the nodes that have it now, and its ``target`` those that will have
it after the present move. A topic's ``replicas`` is a number, which grows to ``target_replicas`` as
nodes join.
"""

from collections.abc import Callable, Iterable, Sequence
from copy import copy, deepcopy
from dataclasses import replace

from quorumlog._base.quoting import command_line
from quorumlog._shared.permissions.policy import Policy
from quorumlog.errors import (
    Conflict,
    InvalidArgument,
    InvariantViolation,
    NodeRemoved,
    NotFound,
    NotLeader,
    QuotaExceeded,
    TopicExists,
    TopicRecreated,
    UnknownTopic,
    UnreviewedLoss,
    UnsafeChange,
)
from quorumlog.protocol.releases import Level
from quorumlog.protocol.restore_info import RestoreInfo
from quorumlog.protocol.topic_config import (
    SCAVENGE,
    TopicConfig,
    check_cleanup,
    check_table,
    with_kafka_edits,
)
from quorumlog.protocol.topic_id import (
    ANY_TOPIC,
    TopicId,
    changed_id,
    first_group_of,
    is_newer,
    text_of,
    topic_id_of,
)
from quorumlog.protocol.workers import is_part_of, machine_of, machines_of
from quorumlog.server.metadata import snapshot as metadata_snapshot
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import check_command, parse_command
from quorumlog.server.metadata.deleted import (
    DeletedTable,
    DeletedTopic,
    check_deletable,
    check_survives,
    is_staged,
    removals,
)
from quorumlog.server.metadata.events import (
    Applied,
    Change,
    NodeForgotten,
    VotersChanged,
    node_change,
    node_changes,
    topic_changes,
)
from quorumlog.server.metadata.growth import all_have_replicas, with_grown_count, with_target
from quorumlog.server.metadata.indexes import NodeTable, PartitionTable
from quorumlog.server.metadata.levels import (
    LEVEL_0_3,
    LEVEL_0_4,
    UNRAISED,
    parse_level,
)
from quorumlog.server.metadata.model import (
    MAX_PARTITIONS,
    MAX_REPLICAS,
    ClusterSettings,
    LastBackup,
    Liveness,
    MembershipStatus,
    NodeInfo,
    PartitionInfo,
    Topic,
    check_replica_count,
)
from quorumlog.server.metadata.placement import (
    Racks,
    Reassignment,
    evacuation,
    place,
    reassigned,
    resized,
    with_reported_config,
)
from quorumlog.server.metadata.quotas import Quotas
from quorumlog.server.metadata.snapshot import Contents
from quorumlog.types import NodeId, RaftGroupId

_GrowingCommand = metadata_pb2.CreateTopic | metadata_pb2.AlterTopic
"""The commands that can add partitions."""


class MetadataState:
    """The metadata of the cluster. Observers are notified of changes.

    Attributes:
        level: the feature level (:mod:`.levels`).
        cluster_id: set by the node, not by commands; the ids of topics depend on it.
        applied_index: the index of the last applied command.
        next_group: the number of the next Raft group. They start at 1 and are never used again.
        next_producer_id: the next producer id, like ``next_group``.
        free_index: no node needs the batches of the log through this index any more.
        settings: the settings of the cluster.
        policy: its tokens and rules.
        quotas: the limits of its tenants.
        restored: the restore that has created the cluster, or None.
        last_backup: the newest backup of the whole cluster, or None.
    """

    def __init__(self) -> None:
        self.cluster_id = ""
        self.applied_index = 0
        self.next_group = 1
        self.next_producer_id = 1
        self.free_index = 0
        self.settings = ClusterSettings()
        self.policy = Policy()
        self.quotas = Quotas()
        self.restored: RestoreInfo | None = None
        self.last_backup: LastBackup | None = None
        self.level: Level = UNRAISED
        self._nodes = NodeTable()
        self._partitions = PartitionTable()
        self._deleted = DeletedTable()
        self._observers: list[Callable[[Change], None]] = []

    # ------------------------------------------------------------------------------------- reads

    def topic(self, name: str) -> Topic:
        """Raises UnknownTopic."""
        topic = self._partitions.topics.get(name)
        if topic is None:
            raise UnknownTopic(name)
        return topic

    def topic_id(self, name: str) -> TopicId:
        """The id of the topic that has this name now. Raises UnknownTopic."""
        return topic_id_of(self.cluster_id, self.topic(name).partitions[0].group)

    def partition_count(self, topic: str) -> int:
        """The number of partitions of ``topic``; 0 if the topic does not exist."""
        known = self._partitions.topics.get(topic)
        return len(known.partitions) if known is not None else 0

    def partition(self, topic: str, partition: int, topic_id: TopicId = ANY_TOPIC) -> PartitionInfo:
        """A partition of the topic with this name and, if given, this id.

        Raises:
            UnknownTopic, PartitionOutOfRange.
            TopicRecreated: the topic with ``topic_id`` was deleted, and another one has its name.
            NotLeader: this node has not applied the creation of ``topic_id`` yet.
        """
        found = self.topic(topic)
        if topic_id:
            self._check_id(topic, topic_id, found.partitions[0].group)
        return found.partition(partition)

    def first_group(self, topic: str, topic_id: TopicId) -> RaftGroupId:
        """The ``first_group`` of a command that must only change the topic with ``topic_id``.

        It is 0, which means any topic of that name, without a ``topic_id``, and if this node does
        not know the topic. Raises what :meth:`partition` raises.
        """
        if topic_id and self.has_topic(topic):
            return self.partition(topic, 0, topic_id).group
        return RaftGroupId(0)

    def _check_id(self, topic: str, topic_id: TopicId, first_group: RaftGroupId) -> None:
        """Raise unless ``topic_id`` is the id of the topic that has the name ``topic`` now."""
        current = topic_id_of(self.cluster_id, first_group)
        if topic_id == current:
            return
        # A topic that was brought back is older than those that had its name meanwhile.
        if is_newer(topic_id, current) and first_group_of(topic_id) >= self.next_group:
            raise NotLeader(
                f"this node knows topic {topic!r} with the id {text_of(current)}, which is older "
                f"than {text_of(topic_id)}: its metadata is not up to date yet"
            )
        raise changed_id(
            topic, topic_id, current, self.restored.backup_ms if self.restored else None
        )

    def group(self, group: RaftGroupId) -> PartitionInfo | None:
        """The partition of ``group``; None if it does not exist. Fast."""
        return self._partitions.partition(group)

    def topic_of(self, group: RaftGroupId) -> Topic:
        """The topic of ``group``, which must exist."""
        return self._partitions.topic_of(group)

    def check_loss_guard(self, name: str, risk: str) -> None:
        """Raise UnreviewedLoss if the topic exists and has its ``loss_guard`` on. ``risk`` says
        what may be lost, and what to do about it."""
        if self.has_topic(name) and self.topic(name).config.loss_guard:
            command = command_line("quorumlog topic alter {} --loss-guard off", name)
            raise UnreviewedLoss(
                f"a recovery of {name!r} may have lost {risk}, then run `{command}`"
            )

    def has_topic(self, name: str) -> bool:
        return name in self._partitions.topics

    def topics(self) -> list[Topic]:
        """Sorted by name."""
        return self._partitions.all()

    def deleted_topics(self) -> list[DeletedTopic]:
        """Those that can be brought back, in the order of their deletion."""
        return list(self._deleted.topics.values())

    def topics_with_records(self) -> list[Topic]:
        """The present topics, and the deleted ones without the unfinished restores."""
        deleted = (each.topic for each in self.deleted_topics())
        return [*self.topics(), *(topic for topic in deleted if not is_staged(topic))]

    def is_kept(self, group: RaftGroupId) -> bool:
        """Whether ``group`` belongs to one of the :meth:`deleted_topics`."""
        return group in self._deleted.groups

    def node(self, node_id: NodeId) -> NodeInfo | None:
        return self._nodes.get(node_id)

    def nodes(self) -> list[NodeInfo]:
        """Sorted by id."""
        return self._nodes.all()

    def parts_of(self, node_id: NodeId) -> list[NodeInfo]:
        """The workers of a machine, or one further worker. Sorted by id."""
        return self._nodes.parts_of(node_id)

    def has_level(self, level: Level) -> bool:
        """Whether the cluster may store what ``level`` has added."""
        return self.level >= level

    @property
    def removed_nodes(self) -> frozenset[NodeId]:
        """The ids of removed nodes, which can never be used again."""
        return frozenset(self._nodes.removed)

    def is_removed(self, node_id: NodeId) -> bool:
        return node_id in self._nodes.removed

    def eligible_nodes(self, candidates: Iterable[NodeId]) -> list[NodeId]:
        """The ``candidates`` that may get new replicas."""
        return self._nodes.eligible_nodes(candidates)

    def nodes_in_maintenance(self) -> set[NodeId]:
        """The drained nodes that keep replicas. The other drained nodes are being emptied."""
        replicas = self._partitions.load().replicas
        drained = (node.id for node in self.nodes() if node.status is MembershipStatus.DRAINING)
        return {node for node in drained if replicas.get(node)}

    def check_assignment(self, nodes: Sequence[str], replicas: int) -> None:
        """Raise InvalidArgument unless a new partition with this number of ``replicas`` can be on
        ``nodes``."""
        check_replica_count(replicas, MAX_REPLICAS)
        if len(nodes) != replicas:
            raise InvalidArgument(
                f"each new partition must have {replicas} replicas, not {len(nodes)}"
            )
        if len(machines_of(nodes)) != len(nodes):
            raise InvalidArgument(
                f"the replicas of a partition must be on different nodes, not {', '.join(nodes)}"
            )
        for node_id in nodes:
            node = self.node(NodeId(node_id))
            if node is None:
                raise InvalidArgument(
                    f"{node_id!r} is not a node id of this cluster: see `quorumlog cluster members`"
                )
            if node.status is not MembershipStatus.ACTIVE:
                raise InvalidArgument(
                    f"node {node.name or node.id} is {node.status} and cannot take replicas"
                )

    def may_lead(self, node_id: NodeId) -> bool:
        """Whether the node may lead Raft groups: it is neither draining nor being removed."""
        return self._nodes.is_eligible(node_id)

    @property
    def voters(self) -> tuple[NodeId, ...]:
        """The voters that the metadata should have; empty: those with which it was formed."""
        return self._nodes.voters

    @property
    def voters_index(self) -> int:
        """The index of the command that set :attr:`voters`; 0: there was none."""
        return self._nodes.voters_index

    def groups_of(self, node_id: NodeId) -> list[tuple[Topic, PartitionInfo]]:
        """The partitions whose data ``node_id`` must keep, sorted by their Raft groups."""
        return self._partitions.of_node(node_id)

    def topics_after(self, command: metadata_pb2.Command) -> list[Topic] | None:
        """The topics as they would be after ``command``; None if it would be refused.

        ``capacity.py`` finds out with it whether a command would give a node more replicas than its
        limit of open files allows.
        """
        # Commands change these three in place, so the trial needs its own. It notifies no observer.
        trial = copy(self)
        trial._nodes = deepcopy(self._nodes)
        trial._partitions = PartitionTable(self.topics())
        trial._deleted = DeletedTable(self.deleted_topics())
        trial._observers = []
        result = trial.apply(command.SerializeToString(), self.applied_index + 1)
        return None if result.error else trial.topics()

    def on_change(self, observer: Callable[[Change], None]) -> Callable[[], None]:
        """Call ``observer`` after each change. Returns a function that removes the observer."""
        self._observers.append(observer)
        return lambda: self._observers.remove(observer)

    # ------------------------------------------------------------------------------------ writes

    def apply(self, command: bytes, index: int) -> metadata_pb2.Result:
        """Apply the command at ``index``. A refused command changes nothing, and the result
        contains the error.

        Raises:
            InvariantViolation: this release does not know the command. The nodes of other releases
                apply it, so this node must stop: its state would differ from theirs. A leader
                checks commands before it proposes them (:func:`check_command`).
        """
        try:
            parsed = parse_command(command)
        except InvalidArgument as error:
            raise InvariantViolation(
                f"the metadata command at index {index} cannot be applied by this release, "
                f"upgrade quorumlog: {error}"
            ) from error
        result = metadata_pb2.Result(index=index)
        changes: list[Change] = []
        try:
            check_command(parsed)
            changes = self._dispatch(parsed, result, index)
        except (
            Conflict,
            InvalidArgument,
            NotFound,
            TopicExists,
            NodeRemoved,
            UnsafeChange,
            QuotaExceeded,
        ) as error:
            result = metadata_pb2.Result(
                error=error.reason, message=str(error), details=error.details(), index=index
            )
        self.applied_index = index
        self._notify([*changes, Applied(index)])
        return result

    def _dispatch(
        self, command: metadata_pb2.Command, result: metadata_pb2.Result, index: int
    ) -> list[Change]:
        """Carry out a checked command, and return the changes for the observers. A command that
        has an answer writes it into ``result``."""
        racks = {NodeId(each.node): each.rack for each in command.racks}
        match command.WhichOneof("command"):
            case "register_node":
                return self._register_node(command.register_node.node)
            case "note_presence":
                return self._note_presence(command.note_presence)
            case "create_topic":
                return self._create_topic(command.create_topic, racks)
            case "alter_topic":
                return self._alter_topic(command.alter_topic, index, racks)
            case "delete_topic":
                return self._delete_topic(command.delete_topic)
            case "undelete_topic":
                return self._undelete_topic(command.undelete_topic, index, racks)
            case "purge_topics":
                return self._purge_topics(command.purge_topics)
            case "allocate_producer":
                result.producer_id = self.next_producer_id
                self.next_producer_id += 1
                return []
            case "assign_replicas":
                return self._assign_replicas(command.assign_replicas, index)
            case "add_replicas":
                return self._add_replicas(command.add_replicas, index)
            case "balance_replicas":
                return self._balance_replicas(command.balance_replicas, index)
            case "replicas_moved":
                return self._replicas_moved(command.replicas_moved)
            case "drain_node":
                return self._drain_node(command.drain_node, index, racks)
            case "remove_node":
                return self._remove_node(command.remove_node, index, racks)
            case "forget_node":
                return self._forget_node(command.forget_node)
            case "set_voters":
                self._nodes.check_voters(command.set_voters.voters, command.set_voters.voters_index)
                return self._set_voters(command.set_voters.voters, index)
            case "set_cluster":
                self.settings = self.settings.changed_by(command.set_cluster)
                return []
            case "change_permissions":
                from quorumlog.server.metadata import permissions  # a script has none

                self.policy = permissions.changed(self.policy, command.change_permissions)
                return []
            case "set_quota":
                self.quotas = self.quotas.changed_by(command.set_quota)
                return []
            case "raise_level":
                return self._raise_level(parse_level(command.raise_level.level))
            case "note_backup":
                return self._note_backup(command.note_backup)
            case "trim_log":
                # Only committed batches may be deleted: everything before this command is.
                self.free_index = max(self.free_index, min(command.trim_log.free_index, index - 1))
                return []
            case other:
                raise InvariantViolation(f"there is no handler for the metadata command {other}")

    def _note_backup(self, message: metadata_pb2.NoteBackup) -> list[Change]:
        self.last_backup = LastBackup(message.time_ms, message.max_age_s)
        return []

    def _raise_level(self, level: Level) -> list[Change]:
        if self.has_level(level):
            return []
        self.level = level
        # From level 0.3 on, each topic stores the number of replicas to which it grows.
        nodes = len(self.nodes())
        return self._store([with_target(topic, nodes) for topic in self.topics()])

    # ------------------------------------------------------------------------------------- nodes

    def _register_node(self, message: metadata_pb2.Node) -> list[Change]:
        node = NodeInfo(NodeId(message.id), message.name, message.address, message.version)
        return node_change(self._nodes.register(node))

    def _note_presence(self, message: metadata_pb2.NotePresence) -> list[Change]:
        liveness = Liveness(message.presence)
        node = NodeId(message.node)
        return node_change(self._nodes.record_liveness(node, liveness, message.absent_since_ms))

    def _drain_node(
        self, message: metadata_pb2.DrainNode, index: int, racks: Racks
    ) -> list[Change]:
        """Mark a node as draining, so that it leads no Raft group. With ``replicas``, also move
        its replicas away. With ``undo``, make it active again."""
        node = self._nodes.registered(NodeId(message.node))
        if message.undo:
            machine = self._nodes.get(machine_of(node.id)) or node
            if machine is not node and machine.status is not MembershipStatus.ACTIVE:
                raise InvalidArgument(f"the node of worker {node.id} is {machine.status}")
            return self._set_status(node.id, MembershipStatus.ACTIVE)
        reassignments: list[Reassignment] = []
        if message.replicas:
            eligible = self._nodes.eligible_nodes(message.candidates)
            reassignments = evacuation(self.topics(), node.id, eligible, None, racks)
        changes = self._set_status(node.id, MembershipStatus.DRAINING)
        return [*changes, *self._reassign(reassignments, index)]

    def _remove_node(
        self, message: metadata_pb2.RemoveNode, index: int, racks: Racks
    ) -> list[Change]:
        """Begin a removal: mark the node as leaving, and reassign its replicas and its vote."""
        if NodeId(message.node) in self._nodes.removed:
            return []
        node = self._nodes.registered(NodeId(message.node))
        eligible = self._nodes.eligible_nodes(message.candidates)
        replacement = NodeId(message.replacement) if message.replacement else None
        if replacement is not None:
            self._nodes.registered(replacement)
            is_eligible = replacement in self._nodes.eligible_nodes([replacement])
            if is_part_of(replacement, node.id) or not is_eligible:
                raise InvalidArgument(
                    f"node {replacement} cannot replace node {node.id}: choose another active node"
                )
        reassignments = evacuation(self.topics(), node.id, eligible, replacement, racks)
        if message.voters or node.id in self._nodes.voters:
            self._nodes.check_voters(message.voters, message.voters_index)
            if node.id in message.voters:
                raise InvalidArgument(
                    f"node {node.id} cannot be removed and remain a voter of the cluster's metadata"
                )
        changes = [
            *self._set_status(node.id, MembershipStatus.LEAVING),
            *self._reassign(reassignments, index),
        ]
        return changes + (self._set_voters(message.voters, index) if message.voters else [])

    def _forget_node(self, message: metadata_pb2.ForgetNode) -> list[Change]:
        """Refused while the node has replicas or a vote, because these would be lost.

        The workers of a machine are forgotten together."""
        if NodeId(message.node) in self._nodes.removed:
            return []
        node = self._nodes.registered(NodeId(message.node))
        if node.status is not MembershipStatus.LEAVING or node.id in self._nodes.voters:
            raise InvalidArgument(f"node {node.id} is not being removed")
        parts = self.parts_of(node.id)
        if any(self._partitions.of_node(worker.id) for worker in parts):
            raise InvalidArgument(f"node {node.id} still has replicas")
        return [NodeForgotten(self._nodes.forget(worker.id)) for worker in parts]

    def _set_status(self, node_id: NodeId, status: MembershipStatus) -> list[Change]:
        """Set the status of all parts of a node. Draining does not end a removal."""
        return [
            change
            for worker in self.parts_of(node_id)
            if (worker.status, status) != (MembershipStatus.LEAVING, MembershipStatus.DRAINING)
            for change in node_change(self._nodes.set_status(worker.id, status))
        ]

    def _set_voters(self, voters: Iterable[str], index: int) -> list[Change]:
        self._nodes.set_voters(tuple(voters), index)
        return [VotersChanged()]

    # ----------------------------------------------------------------------------- reassignments

    def _assign_replicas(self, message: metadata_pb2.AssignReplicas, index: int) -> list[Change]:
        partition = self._partitions.partition(RaftGroupId(message.group))
        if partition is None:
            raise NotFound(f"there is no partition with Raft group {message.group}: it was deleted")
        target = tuple(NodeId(node) for node in message.wanted)
        for node in target:
            status = self._nodes.registered(node).status
            if status is not MembershipStatus.ACTIVE and node not in partition.target:
                raise InvalidArgument(f"node {node} is {status} and cannot take replicas")
        if message.HasField("pin"):
            partition = replace(partition, is_pinned=message.pin)
        topic = self._partitions.topic_of(partition.group)
        return self._reassign([(topic, partition, target)], index)

    def _balance_replicas(self, message: metadata_pb2.BalanceReplicas, index: int) -> list[Change]:
        """Begin the moves of a balancing plan that still apply, and ignore the others.

        An operator may have changed a partition since the plan was made, and that order wins.
        """
        moves: list[Reassignment] = []
        requested = message.moves if self.settings.balance else ()
        for move in requested:
            partition = self._partitions.partition(RaftGroupId(move.group))
            if partition is None or partition.pending_replicas or partition.is_pinned:
                continue
            target = tuple(NodeId(node) for node in move.wanted)
            new = [node for node in target if node not in partition.replicas]
            is_as_planned = tuple(move.present) == partition.replicas
            keeps_count = len(target) == len(partition.replicas)
            if is_as_planned and keeps_count and self._nodes.eligible_nodes(new) == new:
                moves.append((self._partitions.topic_of(partition.group), partition, target))
        return self._reassign(moves, index)

    def _add_replicas(self, message: metadata_pb2.AddReplicas, index: int) -> list[Change]:
        """Begin the additions that still apply, and ignore the others.

        A partition with fewer replicas than its topic does not grow: an operator has chosen that.
        """
        grown: list[Reassignment] = []
        for addition in message.partitions:
            partition = self._partitions.partition(RaftGroupId(addition.group))
            if partition is None or partition.pending_replicas:
                continue
            topic = self._partitions.topic_of(partition.group)
            count = len(partition.replicas)
            target = tuple(NodeId(node) for node in addition.wanted)
            added = target[count:]
            only_adds = target[:count] == partition.replicas
            is_due = topic.replicas <= count < len(target) <= topic.target_replicas
            if only_adds and is_due and len(self._nodes.eligible_nodes(added)) == len(added):
                grown.append((topic, partition, target))
        changes = self._reassign(grown, index)
        names = sorted({topic.name for topic, _, _ in grown})
        return changes + self._store([with_grown_count(self.topic(name)) for name in names])

    def _replicas_moved(self, message: metadata_pb2.ReplicasMoved) -> list[Change]:
        """Complete the reassignments that the leaders of the partitions report as carried out."""
        changed: list[PartitionInfo] = []
        for moved in message.moved:
            partition = self._partitions.partition(RaftGroupId(moved.group))
            if partition is not None:
                replicas = [NodeId(node) for node in moved.replicas]
                changed.append(
                    with_reported_config(partition, moved.move, replicas, moved.settled_index)
                )
        return self._partitions.replace(changed)

    def _reassign(self, reassignments: Iterable[Reassignment], index: int) -> list[Change]:
        return self._partitions.replace(
            [reassigned(partition, target, index) for _, partition, target in reassignments]
        )

    # ------------------------------------------------------------------------------------ topics

    def _check_cleanup(self, before: TopicConfig, after: TopicConfig) -> None:
        check_cleanup(before, after)
        if after.cleanup == SCAVENGE and after._is_tiered and not self.has_level(LEVEL_0_4):
            raise InvalidArgument("cleanup scavenge with object storage needs feature level 0.4")

    def _create_topic(self, message: metadata_pb2.CreateTopic, racks: Racks) -> list[Change]:
        if message.name in self._partitions.topics:
            raise TopicExists(message.name)
        config = TopicConfig._of_new_topic(message.config)
        self._check_cleanup(TopicConfig(), config)
        check_table(config, message.partitions)
        topic = Topic(
            message.name, message.replicas, config, (), message.target_replicas, message.owner
        )
        topic = replace(topic, kafka_settings=with_kafka_edits({}, message.config.kafka_settings))
        changes = self._grow(topic, message.partitions, message, racks)
        if not message.staged_until_ms:
            return changes
        # A restore is going to fill this topic. Until then it is hidden among the deleted ones.
        staged = DeletedTopic(self.topic(message.name), message.staged_until_ms)
        self._partitions.drop(staged.topic)
        return self._deleted.keep(staged)

    def _alter_topic(
        self, message: metadata_pb2.AlterTopic, index: int, racks: Racks
    ) -> list[Change]:
        topic = self._topic_of(message)
        if message.HasField("expected"):
            _check_has_settings(topic, message.expected)
        if message.moves_nothing and not all_have_replicas(topic, message.replicas):
            return []
        partitions = message.partitions or len(topic.partitions)
        if partitions < len(topic.partitions):
            raise InvalidArgument(
                f"topic {topic.name!r} has {len(topic.partitions)} partitions and cannot have "
                "fewer: records would be lost"
            )
        replicas = message.replicas or topic.replicas
        config = topic.config._changed_by(message.config)
        if config.table and not topic.config.table and self.has_level(LEVEL_0_3):
            # This repairs a table that has lost its settings, because release 0.1 ran after 0.2.
            config = topic.config._as_table()._changed_by(message.config)
        elif config.table != topic.config.table:
            raise InvalidArgument("the setting table cannot be changed: create another topic")
        self._check_cleanup(topic.config, config)
        check_table(config, partitions)
        kafka_settings = with_kafka_edits(topic.kafka_settings, message.config.kafka_settings)
        altered = replace(topic, config=config, replicas=replicas, kafka_settings=kafka_settings)
        if message.replicas and self.has_level(LEVEL_0_3):
            altered = replace(altered, target_replicas=replicas)
        reassignments: list[Reassignment] = []
        if message.replicas:
            eligible = self._nodes.eligible_nodes(message.candidates)
            reassignments = resized(self.topics(), topic, replicas, eligible, racks)
        if altered == topic and partitions == len(topic.partitions) and not reassignments:
            return []
        grown = self._grow(altered, partitions, message, racks)
        return [*grown, *self._reassign(reassignments, index)]

    def _grow(
        self, topic: Topic, partitions: int, message: _GrowingCommand, racks: Racks
    ) -> list[Change]:
        """Store ``topic``, and add partitions until it has ``partitions``."""
        missing = partitions - len(topic.partitions)
        added: list[PartitionInfo] = []
        if missing:
            self._check_room(topic, missing)
            placed = self._place(missing, topic.replicas, message, racks)
            is_pinned = bool(message.assignments)
            for number, replicas in enumerate(placed, len(topic.partitions)):
                group = RaftGroupId(self.next_group)
                added.append(PartitionInfo(number, group, replicas, is_pinned=is_pinned))
                self.next_group += 1
        return self._partitions.grow(topic, added)

    def _place(
        self, partitions: int, replicas: int, message: _GrowingCommand, racks: Racks
    ) -> list[tuple[NodeId, ...]]:
        """The nodes of each new partition: those that ``message`` assigns, or some of its
        candidates."""
        if message.assignments:
            if len(message.assignments) != partitions:
                raise InvalidArgument(
                    f"{partitions} new partitions need {partitions} assignments, not "
                    f"{len(message.assignments)}"
                )
            assigned = [tuple(map(NodeId, each.nodes)) for each in message.assignments]
            for assignment in assigned:
                self.check_assignment(assignment, replicas)
            return assigned
        nodes = self._nodes.eligible_nodes(message.candidates)
        if message.uses_drained:
            nodes += self.nodes_in_maintenance().intersection(message.candidates)
        check_replica_count(replicas, len(machines_of(nodes)))
        return place(partitions, replicas, nodes, self._partitions.load(), racks)

    def _check_room(self, topic: Topic, partitions: int) -> None:
        """Raise if a quota or the limit of the cluster forbids further ``partitions``."""
        self.quotas.check_growth(topic, partitions, self._partitions.topics.values(), self.policy)
        total = self._partitions.count
        if total + partitions > MAX_PARTITIONS:
            raise InvalidArgument(
                f"there are {total} partitions, and {partitions} more cannot be added: the limit "
                f"is {MAX_PARTITIONS}"
            )

    def _store(self, topics: Iterable[Topic]) -> list[Change]:
        """Store the ``topics`` that have changed. They must have their present partitions."""
        changed = [topic for topic in topics if topic != self.topic(topic.name)]
        return [change for topic in changed for change in self._partitions.grow(topic, ())]

    def _delete_topic(self, message: metadata_pb2.DeleteTopic) -> list[Change]:
        topic = self._topic_of(message)
        check_deletable(topic)
        changes = self._partitions.drop(topic)
        if message.kept_until_ms:
            changes += self._deleted.keep(DeletedTopic(topic, message.kept_until_ms))
        return changes

    def _undelete_topic(
        self, message: metadata_pb2.UndeleteTopic, index: int, racks: Racks
    ) -> list[Change]:
        """Bring a deleted topic back under ``message.name``, and move its replicas off the nodes
        that were removed in the meantime."""
        group = RaftGroupId(message.first_group)
        if self.has_topic(message.name):
            if self.partition(message.name, 0).group == group:
                return []  # an earlier attempt of this command has brought it back
            raise TopicExists(message.name)
        if group not in self._deleted.topics:
            raise NotFound("the deleted topic is not kept any more: restore it from a backup")
        topic = replace(self._deleted.topics[group].topic, name=message.name)
        self._check_room(topic, len(topic.partitions))
        check_survives(topic, self.is_removed)
        # The removal of a node has moved only the replicas of the topics that existed.
        eligible = self._nodes.eligible_nodes(message.candidates)
        leaving = {node.id for node in self.nodes() if node.status is MembershipStatus.LEAVING}
        # The moves are made on a copy, so that a refusal changes nothing.
        trial = PartitionTable([topic])
        for node in sorted(leaving | self._nodes.removed):
            try:
                moves = evacuation(trial.all(), node, eligible, None, racks)
            except UnsafeChange as error:
                raise UnsafeChange(
                    "a node of the topic was removed after the deletion, and no other one can take "
                    "its replicas: start another node, then try again"
                ) from error
            trial.replace([reassigned(partition, target, index) for _, partition, target in moves])
        self._deleted.take(group)
        return self._partitions.grow(replace(topic, partitions=()), trial.all()[0].partitions)

    def _purge_topics(self, message: metadata_pb2.PurgeTopics) -> list[Change]:
        changes: list[Change] = []
        for deletion in message.deletions:
            kept = self._deleted.topics.get(RaftGroupId(deletion.first_group))
            # With another time, the topic was brought back and deleted again since the proposal.
            if kept is not None and kept.kept_until_ms == deletion.kept_until_ms:
                changes += self._deleted.purge(kept.first_group)
        return changes

    def _topic_of(self, message: metadata_pb2.AlterTopic | metadata_pb2.DeleteTopic) -> Topic:
        """The topic that a command names. Raises TopicRecreated if another topic has its name."""
        topic = self.topic(message.name)
        first_group = topic.partitions[0].group
        if message.first_group not in (0, first_group):
            meant = topic_id_of(self.cluster_id, message.first_group)
            current = topic_id_of(self.cluster_id, first_group)
            raise TopicRecreated(topic.name, text_of(meant), text_of(current))
        return topic

    # --------------------------------------------------------------------------------- snapshots

    def snapshot(self) -> bytes:
        """The state as bytes. Equal states give equal bytes."""
        return metadata_snapshot.encode(self.contents())

    def contents(self) -> Contents:
        """What a snapshot of the state has."""
        return Contents(
            applied_index=self.applied_index,
            next_group=self.next_group,
            next_producer_id=self.next_producer_id,
            nodes=tuple(self.nodes()),
            removed=tuple(sorted(self._nodes.removed)),
            voters=self._nodes.voters,
            voters_index=self._nodes.voters_index,
            topics=tuple(self.topics()),
            settings=self.settings,
            free_index=self.free_index,
            policy=self.policy,
            level=self.level,
            restored=self.restored,
            deleted=tuple(self.deleted_topics()),
            quotas=self.quotas,
            last_backup=self.last_backup,
        )

    def restore(self, snapshot: bytes) -> None:
        """Replace the state by that of ``snapshot``, and notify the observers of the differences.

        Raises:
            ProtocolError: this release cannot read ``snapshot``. Nothing was changed.
        """
        contents = metadata_snapshot.decode(snapshot)
        old_nodes, old_topics = self._nodes, self._partitions.topics
        self.applied_index = contents.applied_index
        self.next_group = contents.next_group
        self.next_producer_id = contents.next_producer_id
        self.settings = contents.settings
        self.free_index = contents.free_index
        self.policy = contents.policy
        self.level = contents.level
        self.restored = contents.restored
        self.quotas = contents.quotas
        self.last_backup = contents.last_backup
        self._nodes = NodeTable(
            contents.nodes, contents.removed, contents.voters, contents.voters_index
        )
        self._partitions = PartitionTable(contents.topics)
        changes = node_changes(old_nodes.all(), self._nodes.all())
        if old_nodes.voters_index != self._nodes.voters_index:
            changes.append(VotersChanged())
        changes += topic_changes(old_topics, self._partitions.topics)
        kept = self.deleted_topics()
        self._deleted = DeletedTable(contents.deleted)
        # A topic that was kept before, and is now neither present nor kept, was purged.
        for deleted in kept:
            if self.group(deleted.first_group) is None and not self.is_kept(deleted.first_group):
                changes += removals(deleted.topic)
        self._notify([*changes, Applied(self.applied_index)])

    def _notify(self, changes: Iterable[Change]) -> None:
        for change in changes:
            for observer in tuple(self._observers):
                observer(change)


def _check_has_settings(topic: Topic, expected: metadata_pb2.TopicConfig) -> None:
    """Raise Conflict unless ``topic`` has the settings from which a change was computed."""
    has_fields = topic.config._changed_by(expected) == topic.config
    if not has_fields or with_kafka_edits({}, expected.kafka_settings) != topic.kafka_settings:
        raise Conflict(f"the settings of topic {topic.name!r} have changed: read them again")


def names_of(metadata: MetadataState, nodes: Iterable[NodeId]) -> str:
    """The names of ``nodes`` for a message. A node without a name appears with its id."""
    found = ((metadata.node(node), node) for node in nodes)
    return ", ".join(known.name or node if known is not None else node for known, node in found)
