"""One table with the rule of each gRPC method: who may call it, and what a request costs.

``api/serving/methods.py`` looks up the rule when a node starts, and ``CheckedCall`` applies it to
each call. ``needs.py`` decides whether the caller has the request's needs.

Only nodes may call a method that is missing here, so a forgotten row opens nothing to clients.
``make pages`` generates ``docs/reference/permissions.md`` from the table.

``costs.py`` defines the costs. The ``PROGLOG`` costs are those of the service ``log.v1.Log``.

The Kafka port uses this module too. Its CreateTopics takes its needs from the row of
``CreateTopic``, and ``kafka/pacing.py`` calls :func:`charged`.
``api/writing/produce_stream.py`` calls :func:`produce_cost` for each message while rates are set.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, Final, NamedTuple

from quorumlog._shared.permissions.rules import (
    ALTER,
    ALTER_CONFIGS,
    CLUSTER,
    CREATE,
    DELETE,
    DESCRIBE,
    GRANT,
    GROUP,
    MANAGE,
    READ,
    TABLE,
    TOPIC,
    TRANSACTIONAL_ID,
    WRITE,
)
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol._pb.quorumlog_pb2 import CreateTopicRequest
from quorumlog.protocol.group_keys import DEAD
from quorumlog.protocol.names import (
    QUEUE_TABLE,
    dead_letter_topic,
    group_of_checkpoint,
    is_internal_table,
)
from quorumlog.server.access import costs, denials
from quorumlog.server.access.denials import EVENTS, Allows
from quorumlog.server.access.denials import Need as Need
from quorumlog.types import DEFAULT_TOPIC, MAX_PACKED_REQUESTS

STORED: Final = "stored"
"""The topic or the table that has the name now. The request does not say which of the two it is."""
MISSING_TOPIC: Final = "missing topic"
"""The topic with this name, but only while it does not exist."""
SOME_TOPIC: Final = "some topic"
"""At least one topic, whichever it is."""
NODES_KEY: Final = "key of nodes"
"""A key of a table that only nodes write. No rule allows it."""


_READS: Final = (READ, DESCRIBE)


class Callers(Enum):
    """The callers that a method admits, before the needs of their requests are checked."""

    ALL = "all"
    """Every caller. Not even a token is checked."""
    IDENTIFIED = "identified"
    """Callers with valid credentials, and callers without any, who are ``anonymous``."""
    KNOWN = "known"
    """As ``IDENTIFIED``, but ``anonymous`` is admitted only if some rule allows it something."""
    NODES = "nodes"


class CallRule(NamedTuple):
    """The permissions that one method requires, and how the node treats its calls.

    Attributes:
        needs: returns the needs of a request. They are checked one by one, so a caller without the
            first permission cannot make the node read long lists.
        unless_denied: returns the further needs of a caller with denials (``denials.py``).
        always: the needs of every call, which are checked before a request is decoded.
        waits: the call can wait for data, so the node ends it when the caller loses a permission.
        is_audited: the call is administrative, and its outcome goes to the audit log.
        is_about_permissions: the call is audited even while permissions are off.
        lists_topics: the topics that the caller may not describe are removed from the response.
        checks_itself: the service checks each request, so that a refusal does not end the stream.
        only_reads: a user who can only read a shared directory may call the method.
        cost: what a request counts against quotas. None if no rate applies.
    """

    needs: Callable[[Any], Iterable[Need]] = lambda request: ()
    unless_denied: Callable[[Any, Allows], Iterable[Need]] = lambda request, allows: ()
    always: tuple[Need, ...] = ()
    callers: Callers = Callers.KNOWN
    waits: bool = False
    is_audited: bool = False
    is_about_permissions: bool = False
    lists_topics: bool = False
    checks_itself: bool = False
    only_reads: bool = False
    cost: costs.CostRule | None = None


def rule_of(method: str) -> CallRule:
    """``method`` is a path: ``/package.Service/Name``."""
    return RULES.get(method, _NODES)


def charged(allows: Allows, operation: str, topic: str) -> str:
    """Return the name under which a request is charged before its permission was checked.

    The name is empty if the caller lacks the permission. Otherwise that caller could use up the
    rates of another tenant's prefix.
    """
    return topic if allows((operation, STORED, topic)) else ""


def produce_cost(message: Any, allows: Allows) -> costs.Cost:
    """The cost of a message of ``ProduceStream``, which may hold several requests."""
    requests = message, *message.more[:MAX_PACKED_REQUESTS]
    return costs.Cost(
        [(charged(allows, WRITE, request.topic), len(request.batch.body)) for request in requests]
    )


# -- rules that several methods share ----------------------------------------------------------


def _topic(operation: str, **options: Any) -> CallRule:
    """The rule for requests that name a topic or table in their field ``topic``."""
    return CallRule(
        lambda request: ((operation, STORED, request.topic),),
        only_reads=operation in _READS,
        **options,
    )


def _store(operation: str, **options: Any) -> CallRule:
    """The rule for requests whose ``topic`` the node opens as an event store."""
    return CallRule(lambda request: _as_client(operation, STORED, request.topic), **options)


def _as_client(operation: str, kind: str, name: str) -> Sequence[Need]:
    """A client describes what it uses, which only a denial can refuse."""
    return (operation, kind, name), (DESCRIBE, kind, name)


def _named(operation: str, **options: Any) -> CallRule:
    """The rule for requests that name a topic or table in their field ``name``."""
    return CallRule(
        lambda request: ((operation, STORED, request.name),),
        only_reads=operation in _READS,
        **options,
    )


def _read_table(**options: Any) -> CallRule:
    return CallRule(lambda request: ((READ, TABLE, request.table),), only_reads=True, **options)


def _shared_group(operation: str, **options: Any) -> CallRule:
    """``table`` names a group's part of the shared table, for which the group's rules apply."""
    return CallRule(
        lambda request: ((operation, TABLE, request.table),), is_audited=True, **options
    )


def _cluster(operation: str, **options: Any) -> CallRule:
    return CallRule(always=((operation, CLUSTER, ""),), only_reads=operation in _READS, **options)


def _default_topic(operation: str, **options: Any) -> CallRule:
    """``log.v1`` creates its topic on first use."""
    needs = (operation, STORED, DEFAULT_TOPIC), (CREATE, MISSING_TOPIC, DEFAULT_TOPIC)
    return CallRule(always=needs, **options)


# -- the needs of requests ---------------------------------------------------------------------


def _create_topic(request: Any) -> Sequence[Need]:
    if request.config.table:
        return ((CREATE, TABLE, request.name),)
    if is_internal_table(request.name):
        return ((MANAGE, TABLE, request.name),)  # a plain topic would block that table
    return ((CREATE, TOPIC, request.name),)


def _alter_topic(request: Any) -> Iterator[Need]:
    changes_layout = request.partitions or request.replicas or request.assignments
    if changes_layout:
        yield ALTER, STORED, request.name
    if request.config.ListFields() or not changes_layout:
        yield ALTER_CONFIGS, STORED, request.name
    if request.config.table:
        # A topic that has become a table is gone for good, and other rules apply to it.
        yield MANAGE, STORED, request.name


def _deleted_topic(request: Any) -> Sequence[Need]:
    """Only topics are kept after a deletion, so a table with this name does not matter."""
    return ((MANAGE, TOPIC, request.name),)


def _undelete_topic(request: Any) -> Iterator[Need]:
    yield from _deleted_topic(request)
    if request.new_name not in ("", request.name):
        # The caller may be allowed to read the new name, and would then see the old records.
        yield READ, TOPIC, request.name
    yield from _create_topic(CreateTopicRequest(name=request.new_name or request.name))


def _metadata(request: Any) -> Iterator[Need]:
    # A client that only wants to know the cluster asks for the empty name.
    return ((DESCRIBE, STORED, name) for name in request.topics if name)


def _subscription(request: Any) -> Sequence[Need]:
    return ((READ, STORED, request.consume.topic),) if request.HasField("consume") else ()


def _checkpoint(request: Any) -> Sequence[Need]:
    group = group_of_checkpoint(request.name) or request.name
    needs = [(READ, STORED, request.topic), (WRITE, GROUP, group)]
    # Only some of the requests with this rule have the field.
    if getattr(request, "fencing_token", 0):
        # The token raises the fence of the partition, which stops its producers.
        needs.append((WRITE, STORED, request.topic))
    return needs


def _append(request: Any) -> Iterator[Need]:
    yield WRITE, STORED, request.topic
    if request.HasField("checkpoint"):
        yield from _checkpoint_move(request.topic, request.checkpoint)
    if request.HasField("unless"):  # a conflict tells which events exist
        yield READ, STORED, request.topic


def _appends(request: Any) -> Iterator[Need]:
    yield WRITE, STORED, request.topic
    for append in request.appends[:]:
        if append.HasField("checkpoint"):
            yield from _checkpoint_move(request.topic, append.checkpoint)
        if append.HasField("unless"):
            yield READ, STORED, request.topic


def _append_events(request: Any) -> Iterator[Need]:
    yield from _as_client(WRITE, STORED, request.topic)
    if request.HasField("unless"):
        yield READ, STORED, request.topic


def _checkpoint_move(topic: str, move: Any) -> Sequence[Need]:
    """If the move fails, the response shows the checkpoint."""
    return (WRITE, GROUP, move.name), (DESCRIBE, STORED, topic)


def _truncation(request: Any) -> Sequence[Need]:
    """The denial comes first, because clients use this call to ask for it before an erasure."""
    return (DELETE, EVENTS, request.topic), (WRITE, STORED, request.topic)


def _table_write(request: Any) -> Iterator[Need]:
    table = request.table
    yield WRITE, TABLE, table
    is_queue = table.startswith(QUEUE_TABLE)
    for command in request.commands[:]:
        transaction = command.transaction
        if is_queue or transaction.comparisons or transaction.parts:
            yield from _transaction(table, transaction)


def _transaction(table: str, transaction: Any) -> Iterator[Need]:
    """The needs of a transaction beyond writing to ``table``. Its *parts* write to other tables or
    topics. A comparison with a value reveals that value, so it needs the permission to read."""
    yield from _queue_changes(table, transaction.changes)
    if any(comparison.HasField("value") for comparison in transaction.comparisons[:]):
        yield READ, TABLE, table
    for part in transaction.parts[:]:
        yield WRITE, TABLE if part.changes else STORED, part.topic
        yield from _queue_changes(part.topic, part.changes)


def _queue_changes(table: str, changes: Sequence[Any]) -> Iterator[Need]:
    """A dead letter's key makes the node copy a record of any topic to a dead-letter topic. So
    clients must not write such keys."""
    if table.startswith(QUEUE_TABLE) and any(change.key.startswith(DEAD) for change in changes):
        yield WRITE, NODES_KEY, f"{DEAD} in {table}"


def _queue(request: Any) -> Sequence[Need]:
    """A queue delivers the records of its topic, and its dead letters after a redrive."""
    dead_letters = dead_letter_topic(request.topic, request.table.removeprefix(QUEUE_TABLE))
    return (
        (WRITE, TABLE, request.table),
        (READ, STORED, request.topic),
        (READ, STORED, dead_letters),
    )


def _alter_queue(request: Any) -> Sequence[Need]:
    """Only a skip copies a record. The other actions change keys that clients may write."""
    is_skip = request.action == request.ACTION_SKIP
    return _queue(request) if is_skip else ((WRITE, TABLE, request.table),)


def _membership(request: Any) -> Iterator[Need]:
    if request.HasField("join"):
        join = request.join
        yield from _as_client(READ, STORED, join.topic)
        yield from _as_client(READ, GROUP, join.group)
        yield WRITE, GROUP, join.group
        if join.HasField("queue"):
            yield from _as_client(READ, STORED, dead_letter_topic(join.topic, join.group))


def _list_transactions(request: Any) -> Sequence[Need]:
    """A list of all ids leaves out those that the caller may not describe."""
    name = request.transactional_id
    return ((DESCRIBE, TRANSACTIONAL_ID, name),) if name else ()


def _abort_transaction(request: Any) -> Sequence[Need]:
    """With this permission, a Kafka producer could do the same."""
    return ((WRITE, TRANSACTIONAL_ID, request.transactional_id),)


def _decide(request: Any) -> Sequence[Need]:
    """Every caller may ask about itself. A question about another principal reveals rules."""
    return ((GRANT, CLUSTER, ""),) if request.principal else ()


def _list_clients(request: Any) -> Sequence[Need]:
    """The number of clients is no secret, but their addresses and principals are."""
    return ((MANAGE, CLUSTER, ""),) if request.limit or request.principal else ()


# -- the table ---------------------------------------------------------------------------------

_OPEN: Final = CallRule(callers=Callers.ALL)
_NODES: Final = CallRule(callers=Callers.NODES)
_PRODUCER_ID: Final = CallRule(always=((WRITE, SOME_TOPIC, ""),), cost=costs.VITAL)
_PRODUCE: Final = _topic(WRITE, unless_denied=denials.of_batch, cost=costs.WRITES)
_APPEND: Final = CallRule(_append, denials.of_batch, cost=costs.WRITES)
_APPENDS: Final = CallRule(_appends, denials.of_appends, cost=costs.WRITES)
_GET: Final = _read_table(unless_denied=denials.of_get, cost=costs.TABLE_READS)
_TABLE_WRITE: Final = CallRule(_table_write, denials.of_table_write, cost=costs.TABLE_WRITES)
_MANAGE_CLUSTER: Final = _cluster(MANAGE, is_audited=True)
_GRANT: Final = _cluster(GRANT, is_audited=True, is_about_permissions=True)
_COPY_CLUSTER: Final = (MANAGE, CLUSTER, ""), (GRANT, CLUSTER, "")
"""A backup has all data and the rules. A caller with `grant` could give itself the rest."""
_BACKUP: Final = CallRule(always=_COPY_CLUSTER, is_audited=True)

_BY_SERVICE: Final[Mapping[str, Mapping[str, CallRule]]] = {
    "quorumlog.v1.Log": {
        "Produce": _PRODUCE,
        "ProduceAt": _PRODUCE,
        "ProduceStream": _topic(
            WRITE, unless_denied=denials.of_batch, checks_itself=True, cost=costs.PACED_BY_SERVICE
        ),
        "Fetch": _topic(READ, waits=True, cost=costs.READS),
        # The service paces the responses of Consume and Tail, and sends heartbeats meanwhile.
        "Consume": _topic(READ, waits=True, cost=costs.REQUEST),
        "Tail": CallRule(_subscription, waits=True, only_reads=True, cost=costs.SUBSCRIPTION),
        "ConsumeSelected": _topic(READ, waits=True, cost=costs.READS),
        "ListOffsets": _topic(DESCRIBE, cost=costs.REQUEST),
        "InitProducer": _PRODUCER_ID,
        "Fence": _topic(WRITE, cost=costs.VITAL_FOR_TOPIC),
        "SetCheckpoint": CallRule(_checkpoint, cost=costs.VITAL_FOR_TOPIC),
        "SetFencedCheckpoint": CallRule(_checkpoint, cost=costs.VITAL_FOR_TOPIC),
        "ForgetCheckpoint": CallRule(
            _checkpoint, denials.of_forgotten_checkpoint, cost=costs.VITAL_FOR_TOPIC
        ),
        "GetNotes": _topic(DESCRIBE, cost=costs.REQUEST),
        "AppendKeyed": _APPEND,
        "AppendKeyedGroup": _APPENDS,
        "ReadKey": _topic(READ, cost=costs.KEY_READS),
        "AppendKeyedStream": _APPEND,
        "AppendKeyedGroupStream": _APPENDS,
        "ReadKeyStream": _topic(READ, cost=costs.KEY_READS),
        "GetRecord": _topic(READ, cost=costs.READS),
        "ListKeys": _topic(READ, cost=costs.READS),
        "TruncateKey": CallRule(_truncation, cost=costs.REQUEST),
    },
    "quorumlog.v1.Records": {
        "Append": _topic(WRITE, unless_denied=denials.of_records, cost=costs.PLAIN_WRITES),
        "Read": _topic(READ, waits=True, cost=costs.PLAIN_READS),
        "ReadFiltered": _topic(READ, waits=True, cost=costs.PLAIN_READS),
        "NewProducer": _PRODUCER_ID,
        "GetCheckpoint": _topic(DESCRIBE, cost=costs.REQUEST),
        "CommitCheckpoint": CallRule(_checkpoint, cost=costs.VITAL_FOR_TOPIC),
    },
    # These two make further calls with the caller's credentials, to which their own rules apply.
    "quorumlog.v1.GroupService": {
        "JoinGroup": CallRule(_membership, waits=True, cost=costs.MEMBERSHIP),
    },
    "quorumlog.v1.EventService": {
        "AppendEvents": CallRule(_append_events, cost=costs.CHARGED_AT_LEADER),
        "ReadStream": _store(READ, cost=costs.PLAIN_READS),
        "ReadQuery": _store(READ, cost=costs.PLAIN_READS),
        "ReadEvents": _store(READ, waits=True, cost=costs.PLAIN_READS),
    },
    "quorumlog.v1.Admin": {
        "CreateTopic": CallRule(_create_topic, is_audited=True, cost=costs.CREATION),
        "AlterTopic": CallRule(
            _alter_topic, denials.of_alteration, is_audited=True, cost=costs.VITAL
        ),
        "DeleteTopic": _named(DELETE, is_audited=True, cost=costs.VITAL),
        "UndeleteTopic": CallRule(_undelete_topic, is_audited=True, cost=costs.VITAL),
        "PurgeTopic": CallRule(_deleted_topic, is_audited=True, cost=costs.VITAL),
        "DescribeTopic": _named(DESCRIBE, cost=costs.VITAL),
        "ListTopics": CallRule(lists_topics=True, only_reads=True, cost=costs.VITAL),
        "GetMetadata": CallRule(_metadata, lists_topics=True, only_reads=True, cost=costs.VITAL),
        "DeleteBefore": _topic(DELETE, is_audited=True, cost=costs.VITAL),
        "Scavenge": _topic(DELETE, is_audited=True, cost=costs.VITAL),
        "GetScavengeProgress": _topic(DELETE, cost=costs.VITAL),
        "Status": _cluster(DESCRIBE),
        "CanStop": _cluster(DESCRIBE),
        "PlanBalance": _cluster(DESCRIBE),
        "CheckObjects": CallRule(always=((MANAGE, CLUSTER, ""),)),
        "Scrub": CallRule(always=((MANAGE, CLUSTER, ""),)),
        "TransferLeadership": _MANAGE_CLUSTER,
        "AssignReplicas": _MANAGE_CLUSTER,
        "AddVoter": _MANAGE_CLUSTER,
        "RemoveNode": _MANAGE_CLUSTER,
        "RecoverPartitions": _MANAGE_CLUSTER,
        "AcceptLoss": _MANAGE_CLUSTER,
        "DrainNode": _MANAGE_CLUSTER,
        "AlterCluster": _MANAGE_CLUSTER,
        "RaiseFeatureLevel": _MANAGE_CLUSTER,
    },
    "quorumlog.tables.v1.Tables": {
        "Get": _GET,
        "GetStream": _GET,
        "List": _read_table(cost=costs.TABLE_READS),
        "History": _read_table(unless_denied=denials.of_history, cost=costs.TABLE_READS),
        "Watch": _read_table(waits=True, cost=costs.TABLE_READS),
        "ReadLock": _read_table(waits=True, cost=costs.VITAL_FOR_TABLE),
        "ListLocks": _read_table(cost=costs.TABLE_READS),
        "Write": _TABLE_WRITE,
        "WriteStream": _TABLE_WRITE,
        "Receive": CallRule(_queue, waits=True, cost=costs.READS),
        "Settle": CallRule(_queue, cost=costs.VITAL_FOR_TABLE),
        "AlterQueue": CallRule(_alter_queue, is_audited=True, cost=costs.VITAL_FOR_TABLE),
        "ListSharedGroups": CallRule(only_reads=True, cost=costs.VITAL),
        "CreateSharedGroup": _shared_group(CREATE, cost=costs.GROUP_CREATION),
        "DeleteSharedGroup": _shared_group(MANAGE, cost=costs.VITAL),
        "ListTransactions": CallRule(_list_transactions, only_reads=True, cost=costs.VITAL),
        "AbortTransaction": CallRule(_abort_transaction, is_audited=True, cost=costs.VITAL),
        "MoveSharedGroup": _NODES,
        "Deliver": _NODES,
        "Seal": _NODES,
        "ConfirmTransaction": _NODES,
        "EndTransactions": _NODES,
        "FindTransactions": _NODES,
    },
    "quorumlog.permissions.v1.Permissions": {
        "WhoAmI": CallRule(callers=Callers.IDENTIFIED, only_reads=True),
        "Decide": CallRule(_decide, callers=Callers.IDENTIFIED),
        "Describe": _cluster(GRANT),
        "CreateToken": _GRANT,
        "RevokeToken": _GRANT,
        "AddRules": _GRANT,
        "RemoveRules": _GRANT,
        "SetSubjectRules": _GRANT,
        "SetEnabled": _GRANT,
        "AwaitChange": _NODES,
    },
    "quorumlog.backup.v1.Backups": {
        "DescribeCluster": CallRule(always=_COPY_CLUSTER, is_audited=True, only_reads=True),
        "ReadLog": CallRule(always=_COPY_CLUSTER, only_reads=True),
        "NoteBackup": _BACKUP,
        "StageTopic": _BACKUP,
        "WriteLog": CallRule(always=_COPY_CLUSTER),
        "ActivateTopic": _BACKUP,
        "ListObjects": CallRule(always=_COPY_CLUSTER),
        "ReadObject": CallRule(always=_COPY_CLUSTER),
        "WriteObject": CallRule(always=_COPY_CLUSTER),
    },
    "quorumlog.quotas.v1.Quotas": {
        "SetQuota": _MANAGE_CLUSTER,
        "DeleteQuota": _MANAGE_CLUSTER,
        "ListQuotas": _cluster(DESCRIBE),
        "ListClients": _cluster(DESCRIBE, needs=_list_clients),
        "NodeUse": _NODES,
        "NodeClients": _NODES,
    },
    "log.v1.Log": {
        "Produce": _default_topic(WRITE, cost=costs.PROGLOG_WRITES),
        "ProduceStream": _default_topic(WRITE, cost=costs.PROGLOG_WRITES),
        "Consume": _default_topic(READ, cost=costs.PROGLOG_READS),
        "ConsumeStream": _default_topic(READ, waits=True, cost=costs.PROGLOG_READS),
        "GetServers": CallRule(always=((DESCRIBE, STORED, DEFAULT_TOPIC),), cost=costs.VITAL),
    },
    "grpc.health.v1.Health": {"Check": _OPEN, "List": _OPEN, "Watch": _OPEN},
    "grpc.reflection.v1alpha.ServerReflection": {"ServerReflectionInfo": _OPEN},
    "quorumlog.peer.v1.Replication": {"Stream": _NODES},
    "quorumlog.peer.v1.Peer": dict.fromkeys(
        peer_pb2.DESCRIPTOR.services_by_name["Peer"].methods_by_name, _NODES
    ),
}

RULES: Final[Mapping[str, CallRule]] = {
    f"/{service}/{name}": rule
    for service, rules in _BY_SERVICE.items()
    for name, rule in rules.items()
}
