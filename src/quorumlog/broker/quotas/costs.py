"""What a request of each gRPC method costs. A method that is not here has no rate."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from quorumlog._dataclasses import dataclass
from quorumlog.broker.access.call_rules import STORED, Need
from quorumlog.broker.metadata.quotas import GROUP_TABLES
from quorumlog.permissions.rules import WRITE
from quorumlog.types import DEFAULT_TOPIC, MAX_PACKED_REQUESTS

HOLD_S: Final = 1.5
"""A call waits at most this time for its turn. Clients and forwarding nodes give up an attempt
after 2.5 s, but repeat one that was refused."""
PLAIN_HOLD_S: Final = 30.0
"""The same for the services whose clients repeat nothing."""


class Cost(NamedTuple):
    """
    Attributes:
        parts: each request in the message: the topic, table or group that it names, and the bytes
            that it writes. The name is empty if it has none.
        is_vital: leases, groups and operators depend on it, so it does not wait behind other
            requests.
        reads: its response counts as read bytes.
    """

    parts: Sequence[tuple[str, int]]
    is_vital: bool = False
    reads: bool = False


@dataclass(frozen=True, slots=True)
class CostRule:
    """
    Attributes:
        cost: takes a request and its encoded size. None: the service paces its stream itself,
            because it must tell the client that it waits.
    """

    cost: Callable[[Any, int], Cost] | None
    hold_s: float = HOLD_S


def produce_cost(message: Any, allows: Callable[[Need], bool]) -> Cost:
    requests = message, *message.more[:MAX_PACKED_REQUESTS]
    return Cost([(charged(allows, WRITE, it.topic), len(it.batch.body)) for it in requests])


def charged(allows: Callable[[Need], bool], operation: str, topic: str) -> str:
    """The name for a request that is checked later. A caller without the permission must not use
    up the rates of another tenant's prefix."""
    return topic if allows((operation, STORED, topic)) else ""


def _write(request: Any, size_bytes: int) -> Cost:
    return Cost([(request.topic, size_bytes)])


def _read(request: Any, size_bytes: int) -> Cost:
    return Cost([(request.topic, 0)], reads=True)


def _call(request: Any, size_bytes: int) -> Cost:
    return Cost([(request.topic, 0)])


def _vital(field: str = "") -> CostRule:
    return CostRule(
        lambda request, size_bytes: Cost(
            [(getattr(request, field) if field else "", size_bytes)], is_vital=True
        )
    )


def _table_read(request: Any, size_bytes: int) -> Cost:
    is_group = request.table.startswith(GROUP_TABLES)
    return Cost([(request.table, 0)], is_vital=is_group, reads=not is_group)


def _table_write(request: Any, size_bytes: int) -> Cost:
    commands = request.commands[:]
    others = [(it.topic, it.ByteSize()) for each in commands for it in each.transaction.parts[:]]
    keeps_leases = all(each.renew or each.revoke for each in commands)
    is_vital = keeps_leases or (request.table.startswith(GROUP_TABLES) and not others)
    own_bytes = size_bytes - sum(size for _, size in others)
    return Cost([(request.table, own_bytes), *others], is_vital)


def _proglog(*, reads: bool) -> CostRule:
    return CostRule(
        lambda request, size_bytes: Cost(
            [(DEFAULT_TOPIC, 0 if reads else size_bytes)], reads=reads
        ),
        PLAIN_HOLD_S,
    )


def _each(names: str, rule: CostRule) -> dict[str, CostRule]:
    return dict.fromkeys(names.split(), rule)


_BY_SERVICE: Final[Mapping[str, Mapping[str, CostRule]]] = {
    "quorumlog.v1.Log": {
        **_each("Produce ProduceAt AppendKeyed AppendKeyedGroup", CostRule(_write)),
        **_each("AppendKeyedStream AppendKeyedGroupStream", CostRule(_write)),
        **_each("Fetch ConsumeSelected ReadKey ReadKeyStream ListKeys", CostRule(_read)),
        # The service paces the responses of Consume and Tail, and sends heartbeats meanwhile.
        **_each("ListOffsets GetNotes TruncateKey Consume", CostRule(_call)),
        "Tail": CostRule(lambda request, size_bytes: _call(request.consume, size_bytes)),
        **_each("Fence SetCheckpoint SetFencedCheckpoint ForgetCheckpoint", _vital("topic")),
        "ProduceStream": CostRule(None),
        "InitProducer": _vital(),
    },
    "quorumlog.v1.Records": {
        "Append": CostRule(_write, PLAIN_HOLD_S),
        **_each("Read ReadFiltered", CostRule(_read, PLAIN_HOLD_S)),
        "NewProducer": _vital(),
    },
    "quorumlog.v1.Admin": {
        "CreateTopic": CostRule(lambda request, size_bytes: Cost([(request.name, 0)])),
        # Without their names, so that the tenant of a prefix cannot hold up its operator.
        **_each("AlterTopic DeleteTopic UndeleteTopic PurgeTopic DeleteBefore", _vital()),
        **_each("DescribeTopic ListTopics GetMetadata", _vital()),
    },
    "quorumlog.tables.v1.Tables": {
        **_each("Get GetStream List History Watch ListLocks", CostRule(_table_read)),
        **_each("Write WriteStream", CostRule(_table_write)),
        **_each("ReadLock Settle", _vital("table")),
        "Receive": CostRule(_read),
    },
    "log.v1.Log": {
        **_each("Produce ProduceStream", _proglog(reads=False)),
        **_each("Consume ConsumeStream", _proglog(reads=True)),
        "GetServers": _vital(),
    },
}

COSTS: Final[Mapping[str, CostRule]] = {
    f"/{service}/{name}": rule
    for service, rules in _BY_SERVICE.items()
    for name, rule in rules.items()
}
