"""What a request counts against the rates of quotas.

The table in ``call_rules.py`` gives each method of clients a ``CostRule``. While quotas are set,
the node applies that rule to each request, and books the resulting ``Cost``
(``access/quotas/rates.py``). A method without a rule has no rate: operators use those methods, and
must be able to correct a quota that is too low.

A request's *turn* comes when the earlier requests that count against the same quotas fit into their
rates.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from quorumlog.protocol.table_limits import keeps_leases
from quorumlog.server.metadata.quotas import GROUP_TABLES
from quorumlog.types import DEFAULT_TOPIC, MAX_GROUPED_READS

HOLD_S: Final = 1.5
"""A call waits at most this time for its turn, and is refused otherwise. Clients before release
0.7 give up an attempt after 2.5 s, but repeat an attempt that was refused."""
PLAIN_HOLD_S: Final = 30.0
"""The longest wait in the services whose clients do not repeat requests."""


class Cost(NamedTuple):
    """The load that one message puts on a node.

    Attributes:
        parts: a pair ``(name, written_bytes)`` for each request in the message. The name is that
            of a topic, table or consumer group, and selects the quotas of prefixes. With an empty
            name, only the quota of the principal applies.
        is_vital: leases, consumer groups or operators depend on the request, so it does not wait
            behind other requests.
        reads: the response counts as bytes that were read.
    """

    parts: Sequence[tuple[str, int]]
    is_vital: bool = False
    reads: bool = False


class CostRule(NamedTuple):
    """The way in which the requests of one method are charged.

    Attributes:
        cost: takes a request and its encoded size in bytes. None if the service paces its stream
            itself, because it must tell the client about the delay.
        hold_s: the longest time for which a request waits for its turn.
    """

    cost: Callable[[Any, int], Cost] | None
    hold_s: float = HOLD_S


def _write(request: Any, size_bytes: int) -> Cost:
    return Cost([(request.topic, size_bytes)])


def _read(request: Any, size_bytes: int) -> Cost:
    return Cost([(request.topic, 0)], reads=True)


def _key_reads(request: Any, size_bytes: int) -> Cost:
    """The handler refuses a request with too many reads."""
    count = min(1 + len(request.more), MAX_GROUPED_READS)
    return Cost([(request.topic, 0)] * count, reads=True)


def _request_only(request: Any, size_bytes: int) -> Cost:
    return Cost([(request.topic, 0)])


def _vital(name_field: str = "") -> CostRule:
    def cost(request: Any, size_bytes: int) -> Cost:
        name = getattr(request, name_field) if name_field else ""
        return Cost([(name, size_bytes)], is_vital=True)

    return CostRule(cost)


def _membership(request: Any, size_bytes: int) -> Cost:
    if request.HasField("join"):
        return _read(request.join, size_bytes)
    return Cost([("", 0)], is_vital=True)


def _table_read(request: Any, size_bytes: int) -> Cost:
    """The members of a consumer group learn their partitions by reading the group's table."""
    is_group = request.table.startswith(GROUP_TABLES)
    return Cost([(request.table, 0)], is_vital=is_group, reads=not is_group)


def _table_write(request: Any, size_bytes: int) -> Cost:
    """What a transaction writes to other topics and tables is charged to those.

    A write is vital if it only renews or revokes leases, or if it changes only the table of a
    consumer group or a queue (``GROUP_TABLES``)."""
    commands = request.commands[:]
    others = [
        (part.topic, part.ByteSize())
        for command in commands
        for part in command.transaction.parts[:]
    ]
    is_vital = keeps_leases(commands) or (request.table.startswith(GROUP_TABLES) and not others)
    own_bytes = size_bytes - sum(part_bytes for _, part_bytes in others)
    return Cost([(request.table, own_bytes), *others], is_vital)


WRITES: Final = CostRule(_write)
READS: Final = CostRule(_read)
KEY_READS: Final = CostRule(_key_reads)
REQUEST: Final = CostRule(_request_only)
"""Counts only against ``requests_s``."""
SUBSCRIPTION: Final = CostRule(lambda request, size: _request_only(request.consume, size))
CREATION: Final = CostRule(lambda request, size: Cost([(request.name, 0)]))
GROUP_CREATION: Final = CostRule(lambda request, size: Cost([(request.table, 0)]))
PACED_BY_SERVICE: Final = CostRule(None)
"""For ``ProduceStream`` of ``quorumlog.v1.Log``, whose handler books each request itself."""

VITAL: Final = _vital()
"""Without a name, so that the tenant of a prefix cannot hold up the operator of its topics."""
VITAL_FOR_TOPIC: Final = _vital("topic")
VITAL_FOR_TABLE: Final = _vital("table")

TABLE_READS: Final = CostRule(_table_read)
TABLE_WRITES: Final = CostRule(_table_write)

# PLAIN is the service `quorumlog.v1.Records`, and PROGLOG is `log.v1.Log`, which has one topic.
PLAIN_WRITES: Final = CostRule(_write, PLAIN_HOLD_S)
PLAIN_READS: Final = CostRule(_read, PLAIN_HOLD_S)
MEMBERSHIP: Final = CostRule(_membership, PLAIN_HOLD_S)
CHARGED_AT_LEADER: Final = CostRule(None)
"""For a request that the node passes on with the credentials of its caller."""
PROGLOG_WRITES: Final = CostRule(lambda request, size: Cost([(DEFAULT_TOPIC, size)]), PLAIN_HOLD_S)
PROGLOG_READS: Final = CostRule(
    lambda request, size: Cost([(DEFAULT_TOPIC, 0)], reads=True), PLAIN_HOLD_S
)
