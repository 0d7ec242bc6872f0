"""The permissions that each gRPC method needs. Only nodes may call a method that is not here.

``docs/reference/permissions.md`` is generated from this table.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, Final

from quorumlog._dataclasses import dataclass
from quorumlog.permissions.rules import (
    CLUSTER,
    CREATE,
    DESCRIBE,
    GRANT,
    GROUP,
    MANAGE,
    READ,
    TABLE,
    TOPIC,
    WRITE,
)
from quorumlog.protocol._pb.quorumlog_pb2 import CreateTopicRequest
from quorumlog.protocol.group_keys import DEAD
from quorumlog.protocol.names import QUEUE_TABLE, dead_letter_topic, is_internal_table
from quorumlog.types import DEFAULT_TOPIC

Need = tuple[str, str, str]
"""An operation, a kind of resource, and a name. Besides the kinds of rules, there are these:"""

STORED: Final = "stored"
"""The topic or the table that has the name now."""
MISSING_TOPIC: Final = "missing topic"
"""The topic with this name, but only while it does not exist."""
SOME_TOPIC: Final = "some topic"
"""Any one topic."""
NODES_KEY: Final = "key of nodes"
"""A key of a table that only nodes write. No rule allows it."""


_READS: Final = (READ, DESCRIBE)


class Callers(Enum):
    """The callers whose requests are looked at."""

    ALL = "all"
    """Not even a token is checked."""
    IDENTIFIED = "identified"
    """Those with a principal, which may be ``anonymous``."""
    KNOWN = "known"
    """The same, but ``anonymous`` only if a rule allows it anything."""
    NODES = "nodes"


@dataclass(frozen=True, slots=True)
class CallRule:
    """
    Attributes:
        needs: returns the needs of a request. They are checked one by one, so a caller without the
            first one cannot make the node read long lists.
        always: the needs of the call itself.
        waits: the call can wait for data, so it ends when it loses a permission.
        is_audited: it is administrative.
        is_about_permissions: it is audited even while permissions are off.
        lists_topics: the topics that the caller may not describe are removed from the response.
        checks_itself: the service checks each request, so that a refusal does not end the stream.
        only_reads: a user that can only read a shared directory may call it.
    """

    needs: Callable[[Any], Iterable[Need]] = lambda request: ()
    always: tuple[Need, ...] = ()
    callers: Callers = Callers.KNOWN
    waits: bool = False
    is_audited: bool = False
    is_about_permissions: bool = False
    lists_topics: bool = False
    checks_itself: bool = False
    only_reads: bool = False


def rule_of(method: str) -> CallRule:
    return RULES.get(method, _NODES)


def _topic(operation: str, **options: Any) -> CallRule:
    return CallRule(
        lambda request: ((operation, STORED, request.topic),),
        only_reads=operation in _READS,
        **options,
    )


def _named(operation: str, **options: Any) -> CallRule:
    return CallRule(
        lambda request: ((operation, STORED, request.name),),
        only_reads=operation in _READS,
        **options,
    )


def _read_table(**options: Any) -> CallRule:
    return CallRule(lambda request: ((READ, TABLE, request.table),), only_reads=True, **options)


def _cluster(operation: str, **options: Any) -> CallRule:
    return CallRule(always=((operation, CLUSTER, ""),), only_reads=operation in _READS, **options)


def _default_topic(operation: str, **options: Any) -> CallRule:
    """``log.v1`` creates its topic on first use."""
    needs = (operation, STORED, DEFAULT_TOPIC), (CREATE, MISSING_TOPIC, DEFAULT_TOPIC)
    return CallRule(always=needs, **options)


def _create_topic(request: Any) -> Sequence[Need]:
    if request.config.table:
        return ((CREATE, TABLE, request.name),)
    if is_internal_table(request.name):
        return ((MANAGE, TABLE, request.name),)  # a plain topic would block that table
    return ((CREATE, TOPIC, request.name),)


def _deleted_topic(request: Any) -> Sequence[Need]:
    """Tables are not kept, so it does not matter what has the name now."""
    return ((MANAGE, TOPIC, request.name),)


def _undelete_topic(request: Any) -> Iterator[Need]:
    yield from _deleted_topic(request)
    if request.new_name not in ("", request.name):
        yield READ, TOPIC, request.name  # the caller may read the other name
    yield from _create_topic(CreateTopicRequest(name=request.new_name or request.name))


def _metadata(request: Any) -> Iterator[Need]:
    return ((DESCRIBE, STORED, name) for name in request.topics)


def _subscription(request: Any) -> Sequence[Need]:
    return ((READ, STORED, request.consume.topic),) if request.HasField("consume") else ()


def _checkpoint(request: Any) -> Sequence[Need]:
    needs = [(READ, STORED, request.topic), (WRITE, GROUP, request.name)]
    if getattr(request, "fencing_token", 0):
        # The token raises the fence of the partition, which stops its producers.
        needs.append((WRITE, STORED, request.topic))
    return needs


def _append(request: Any) -> Iterator[Need]:
    yield WRITE, STORED, request.topic
    if request.HasField("checkpoint"):
        yield WRITE, GROUP, request.checkpoint.name


def _appends(request: Any) -> Iterator[Need]:
    yield WRITE, STORED, request.topic
    for append in request.appends[:]:
        if append.HasField("checkpoint"):
            yield WRITE, GROUP, append.checkpoint.name


def _table_write(request: Any) -> Iterator[Need]:
    table = request.table
    yield WRITE, TABLE, table
    is_queue = table.startswith(QUEUE_TABLE)
    for command in request.commands[:]:
        transaction = command.transaction
        if is_queue or transaction.comparisons or transaction.parts:
            yield from _transaction(table, transaction)


def _transaction(table: str, transaction: Any) -> Iterator[Need]:
    yield from _queue_changes(table, transaction.changes)
    if any(comparison.HasField("value") for comparison in transaction.comparisons[:]):
        yield READ, TABLE, table
    for part in transaction.parts[:]:
        yield WRITE, TABLE if part.changes else STORED, part.topic
        yield from _queue_changes(part.topic, part.changes)


def _queue_changes(table: str, changes: Sequence[Any]) -> Iterator[Need]:
    """Such a key makes the node copy a record of any topic to a dead-letter topic."""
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


def _decide(request: Any) -> Sequence[Need]:
    return ((GRANT, CLUSTER, ""),) if request.principal else ()


def _list_clients(request: Any) -> Sequence[Need]:
    """Their number is no secret, but their addresses and principals are."""
    return ((MANAGE, CLUSTER, ""),) if request.limit or request.principal else ()


_OPEN: Final = CallRule(callers=Callers.ALL)
_NODES: Final = CallRule(callers=Callers.NODES)
_PRODUCER_ID: Final = CallRule(always=((WRITE, SOME_TOPIC, ""),))
_MANAGE_CLUSTER: Final = _cluster(MANAGE, is_audited=True)
_GRANT: Final = _cluster(GRANT, is_audited=True, is_about_permissions=True)
_COPY_CLUSTER: Final = (MANAGE, CLUSTER, ""), (GRANT, CLUSTER, "")
"""A backup has all data and the rules. A caller with `grant` could give itself the rest."""
_BACKUP: Final = CallRule(always=_COPY_CLUSTER, is_audited=True)

_BY_SERVICE: Final[Mapping[str, Mapping[str, CallRule]]] = {
    "quorumlog.v1.Log": {
        "Produce": _topic(WRITE),
        "ProduceAt": _topic(WRITE),
        "ProduceStream": _topic(WRITE, checks_itself=True),
        "Fetch": _topic(READ, waits=True),
        "Consume": _topic(READ, waits=True),
        "Tail": CallRule(_subscription, waits=True, only_reads=True),
        "ConsumeSelected": _topic(READ, waits=True),
        "ListOffsets": _topic(DESCRIBE),
        "InitProducer": _PRODUCER_ID,
        "Fence": _topic(WRITE),
        "SetCheckpoint": CallRule(_checkpoint),
        "SetFencedCheckpoint": CallRule(_checkpoint),
        "ForgetCheckpoint": CallRule(_checkpoint),
        "GetNotes": _topic(DESCRIBE),
        "AppendKeyed": CallRule(_append),
        "AppendKeyedGroup": CallRule(_appends),
        "ReadKey": _topic(READ),
        "AppendKeyedStream": CallRule(_append),
        "AppendKeyedGroupStream": CallRule(_appends),
        "ReadKeyStream": _topic(READ),
        "ListKeys": _topic(READ),
        "TruncateKey": _topic(WRITE),
    },
    "quorumlog.v1.Records": {
        "Append": _topic(WRITE),
        "Read": _topic(READ, waits=True),
        "ReadFiltered": _topic(READ, waits=True),
        "NewProducer": _PRODUCER_ID,
    },
    "quorumlog.v1.Admin": {
        "CreateTopic": CallRule(_create_topic, is_audited=True),
        "AlterTopic": _named(MANAGE, is_audited=True),
        "DeleteTopic": _named(MANAGE, is_audited=True),
        "UndeleteTopic": CallRule(_undelete_topic, is_audited=True),
        "PurgeTopic": CallRule(_deleted_topic, is_audited=True),
        "DescribeTopic": _named(DESCRIBE),
        "ListTopics": CallRule(lists_topics=True, only_reads=True),
        "GetMetadata": CallRule(_metadata, lists_topics=True, only_reads=True),
        "DeleteBefore": _topic(MANAGE, is_audited=True),
        "Status": _cluster(DESCRIBE),
        "CanStop": _cluster(DESCRIBE),
        "PlanBalance": _cluster(DESCRIBE),
        "CheckObjects": CallRule(always=((MANAGE, CLUSTER, ""),)),
        "TransferLeadership": _MANAGE_CLUSTER,
        "AssignReplicas": _MANAGE_CLUSTER,
        "AddVoter": _MANAGE_CLUSTER,
        "RemoveNode": _MANAGE_CLUSTER,
        "DrainNode": _MANAGE_CLUSTER,
        "AlterCluster": _MANAGE_CLUSTER,
        "RaiseFeatureLevel": _MANAGE_CLUSTER,
    },
    "quorumlog.tables.v1.Tables": {
        "Get": _read_table(),
        "GetStream": _read_table(),
        "List": _read_table(),
        "History": _read_table(),
        "Watch": _read_table(waits=True),
        "ReadLock": _read_table(waits=True),
        "ListLocks": _read_table(),
        "Write": CallRule(_table_write),
        "WriteStream": CallRule(_table_write),
        "Receive": CallRule(_queue, waits=True),
        "Settle": CallRule(_queue),
        "Deliver": _NODES,
        "Seal": _NODES,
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
        "Produce": _default_topic(WRITE),
        "ProduceStream": _default_topic(WRITE),
        "Consume": _default_topic(READ),
        "ConsumeStream": _default_topic(READ, waits=True),
        "GetServers": CallRule(always=((DESCRIBE, STORED, DEFAULT_TOPIC),)),
    },
    "grpc.health.v1.Health": {"Check": _OPEN, "List": _OPEN, "Watch": _OPEN},
    "grpc.reflection.v1alpha.ServerReflection": {"ServerReflectionInfo": _OPEN},
    "quorumlog.peer.v1.Replication": {"Stream": _NODES},
    "quorumlog.peer.v1.Peer": dict.fromkeys(
        (
            *("Announce", "Identify", "Join", "Propose", "RequireLevel"),
            *("BootstrapPrepare", "BootstrapDecide", "BootstrapAbort", "BootstrapStatus"),
            *("Replacements", "LedGroups", "ReplicaStates", "Backlogs", "Problems", "Usage"),
            "Metrics",
        ),
        _NODES,
    ),
}

RULES: Final[Mapping[str, CallRule]] = {
    f"/{service}/{name}": rule
    for service, rules in _BY_SERVICE.items()
    for name, rule in rules.items()
}
