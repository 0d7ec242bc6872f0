"""A transactional id as Kafka's tools see it."""

from typing import Final, NamedTuple

from quorumlog.protocol.transaction_keys import ABORTED, COMMITTED, EMPTY, ONGOING, Entry
from quorumlog.server.transactions.led_table import LedTable

PREPARE_COMMIT: Final = "PrepareCommit"
PREPARE_ABORT: Final = "PrepareAbort"
STATES: Final = frozenset(
    {EMPTY, ONGOING, PREPARE_COMMIT, PREPARE_ABORT, COMMITTED, ABORTED, "Dead", "PrepareEpochFence"}
)
"""All that Kafka has. No id has one of the last two here."""


class Shown(NamedTuple):
    """The state of an id, and the Raft groups of the partitions that its transaction holds."""

    state: str
    partitions: list[int]


def shown(table: LedTable, transactional_id: str, entry: Entry) -> Shown:
    """A decided transaction is *being prepared* until all its targets have its end."""
    undelivered = [each for each in table.deliveries.of(transactional_id) if each.awaited]
    if entry.state == ONGOING or not undelivered:
        return Shown(entry.state, entry.partitions)
    delivery = undelivered[-1]
    ending = delivery.ending
    partitions = [partition for partition in ending.partitions if partition in delivery.awaited]
    return Shown(PREPARE_COMMIT if ending.is_commit else PREPARE_ABORT, partitions)
