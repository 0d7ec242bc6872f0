"""Known bugs of Kafka's transactions, which the simulator must find.

The first four groups are the anomalies that Jepsen's analyses of Redpanda and Bufstream describe.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from quorumlog.log.cleaning.compaction_plan import Order, PurgeOrder
from quorumlog.log.reading.aborted import AbortedRanges
from quorumlog.protocol.transaction_keys import ENDING
from quorumlog.server.broker.fetcher import Fetcher
from quorumlog.server.kafka.groups.positions import Positions
from quorumlog.server.partition.transactions import Transactions
from quorumlog.server.transactions import led_table, pending_offsets, rules
from quorumlog.server.transactions.coordinator import Confirmed
from quorumlog.server.transactions.ends import Ends
from sim.kafka.seeds import COMPACTED, KEPT
from sim.mutant import Edit, Mutant
from sim.mutants_of_kafka import returns, returns_at_once, with_only
from sim.swarm import Swarm
from sim.transactions.seeds import COMMITTED, COPIER, NATIVE, STRAGGLER, WRITER_1, WRITER_2

_FEW: Final = 5
_MANY: Final = 30

_WRITERS: Final = (WRITER_1, WRITER_2)


def _with(
    kinds: tuple[str, ...], *faults: str, topic: str = KEPT, **more: Any
) -> Callable[[Swarm], Swarm]:
    shape = with_only(kinds, *faults, topic=topic, transactions=True, **more)
    # Without faults, the time of the faults would end at once.
    return lambda drawn: replace(shape(drawn), faults=faults or ("clock_jump",))


def _without_endings(rows_of: Any) -> Any:
    return lambda state, prefix: () if prefix == ENDING else rows_of(state, prefix)


def _always_commits(end: Any) -> Any:
    return lambda *arguments, is_commit: end(*arguments, is_commit=True)


def _one_offset_longer(note_hole: Any) -> Any:
    return lambda self, start, end: note_hole(self, start, end + 1)


def _ends_any_transaction(resolved: Any) -> Any:
    def wrong(self: Transactions, end: Any) -> Any:
        known = self.latest.open.get(end.producer_id)
        return end._replace(first_offset=None if known is None else known.first_offset)

    return wrong


def _takes_the_previous_epoch(end: Any) -> Any:
    def wrong(entry: Any, context: Any, *, sender: Any, **options: Any) -> Any:
        is_late = entry is not None and entry.partitions and sender.epoch == entry.epoch - 1
        return end(entry, context, sender=entry.producer if is_late else sender, **options)

    return wrong


def _any_epoch(owned_by: Any) -> Any:
    return lambda sender, entry, context: owned_by(entry.producer, entry, context)


def _with_the_previous_ends(send: Any) -> Any:
    """As a new coordinator does that finds them in the table. By itself, it does no harm."""
    previous: dict[Any, Any] = {}

    def wrong(self: Ends, target: Any, endings: Any) -> Any:
        repeated, previous[self, target] = previous.get((self, target), ()), endings
        return send(self, target, [*repeated, *endings])

    return wrong


def _replaces_the_partitions(add: Any) -> Any:
    return lambda entry, context, **more: add(entry._replace(partitions=[]), context, **more)


_ENDS_ARRIVE_AGAIN: Final = Mutant(
    "",
    Ends,
    "send",
    _with_the_previous_ends,
    0,
    also=Mutant("", Transactions, "has_applied", returns(False), 0),
)

TRANSACTION_MUTANTS: Final = (
    # Aborted reads.
    Mutant(
        "aborted records reach Kafka's readers",
        AbortedRanges,
        "contains",
        returns(False),
        _FEW,
        _with((WRITER_1, COMMITTED)),
    ),
    Mutant(
        "native readers pass the stable offset",
        Fetcher,
        "_range_around",
        Edit("stable_offset_of(replica) if isolation is _STABLE else committed", "committed"),
        _FEW,
        _with((*_WRITERS, NATIVE)),
    ),
    Mutant(
        "aborts are forgotten without a purge",
        PurgeOrder,
        "concerned",
        returns([]),
        _FEW,
        _with((WRITER_2, COMMITTED), purges=True),
    ),
    # Lost writes.
    Mutant(
        "transaction acknowledged before its decision is committed",
        led_table.LedTable,
        "committed",
        returns_at_once(None),
        _MANY,
        _with((WRITER_2,) * 4, "isolate", "power", fsync="always"),
    ),
    Mutant(
        "aborted records supersede committed ones",
        Order,
        "removes_as_aborted",
        returns(False),
        _FEW,
        _with((*_WRITERS, COMMITTED), topic=COMPACTED),
    ),
    # Torn transactions.
    Mutant(
        "further partition replaces those of a transaction",
        rules,
        "add",
        _replaces_the_partitions,
        _FEW,
        _with((WRITER_2,)),
    ),
    Mutant(
        "offsets of an aborted transaction are committed",
        pending_offsets,
        "end",
        _always_commits,
        _FEW,
        _with((WRITER_2, COPIER)),
    ),
    # Consumers that skip or repeat.
    Mutant(
        "reader skips the record after aborted ones",
        AbortedRanges,
        "note_hole",
        _one_offset_longer,
        _FEW,
        _with((WRITER_2, COMMITTED, NATIVE)),
    ),
    Mutant(
        "position given out while a transaction moves it",
        Positions,
        "unstable",
        returns_at_once(set()),
        _FEW,
        _with((WRITER_2, COPIER)),
    ),
    # Late requests, and fencing.
    Mutant(
        "repeated end ends the next transaction of a partition",
        Transactions,
        "resolved",
        _ends_any_transaction,
        _FEW,
        _with((WRITER_1,)),
        also=_ENDS_ARRIVE_AGAIN,
    ),
    Mutant(
        "late EndTxn ends the next transaction",
        rules,
        "end",
        _takes_the_previous_epoch,
        _MANY,
        _with((WRITER_2, WRITER_2, STRAGGLER)),
    ),
    Mutant(
        "late batch opens a transaction without verification",
        Confirmed,
        "check",
        returns(None),
        _MANY,
        _with((WRITER_1, WRITER_1, STRAGGLER)),
    ),
    Mutant(
        "successor does not fence a transactional producer",
        rules,
        "owned_by",
        _any_epoch,
        _MANY,
        _with(_WRITERS),
    ),
    # Transactions that stay unfinished.
    Mutant(
        "new coordinator does not deliver the decided ends",
        led_table,
        "rows_of",
        _without_endings,
        _MANY,
        _with((WRITER_2,), "transfer", fault_interval_s=0.2, fault_duration_s=3.0),
    ),
)
