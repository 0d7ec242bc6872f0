"""The coordinator of Kafka's transactions: the leader of the table of transactional ids.

Each call applies a rule (``rules.py``), appends its decision, and returns when that is committed.
The answer to an end does not wait for its delivery. The next transaction is opened meanwhile, and
only its answer waits until the same partitions have the previous end. So a producer in a loop waits
for three commits in each transaction: the add, its records, and the end.

:meth:`Coordinator.run` runs beside each replica. At the leader, it aborts the transactions that
have timed out, continues the deliveries of earlier leaders, and packs idle ids, also if no client
is connected.
"""

from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.tables.replica import TableReplica
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.transaction_keys import ONGOING, Entry, Producer, Target
from quorumlog.server.groups.control import control
from quorumlog.server.transactions import rules
from quorumlog.server.transactions.deliveries import Send
from quorumlog.server.transactions.led_table import LedTable
from quorumlog.server.transactions.rules import (
    Cause,
    Context,
    Decision,
    NeedsProducerId,
    TransactionRefused,
)
from quorumlog.server.transactions.wake_ups import WakeUps

_log = get_logger(__name__)

DELIVERY_WAIT_S: Final = 2.0
"""How long a request waits for earlier ends. It is less than the time of a call between nodes."""

_CHECK_S: Final = 0.5
"""While a transaction is unfinished: the longest time between two steps. A table without writes
deletes the delivered endings after this time."""
_TIMEOUTS_PER_STEP: Final = 100

_Rule = Callable[[Entry | None, Context], Decision]


class Confirmed(NamedTuple):
    """The coordinator's answer about some targets. The sender may write to all except these:

    Attributes:
        missing: those that are not in the open transaction.
        delayed: the partitions that lack the end of an earlier transaction. They would take the
            next batch for a part of that one.
    """

    after_revision: int
    missing: Collection[Target]
    delayed: Collection[Target]

    def check(self, target: Target) -> None:
        """Raise TransactionRefused unless the sender may write to ``target``."""
        if target in self.missing:
            raise TransactionRefused(
                Cause.NOT_ADDED,
                "the producer has no open transaction with this partition or group: abort the "
                "transaction, and begin another one",
            )
        if target in self.delayed:
            raise _busy()


class Held(NamedTuple):
    """A transaction as one target knows it: it is open in a partition, or has offsets in a
    group."""

    target: Target
    producer_id: int
    after_revision: int


class Coordinator:
    """The coordinator at one replica of the table.

    The calls raise TransactionRefused, NotLeader, Unavailable, OutcomeUnknown and the errors of the
    log. Each can be repeated.
    """

    def __init__(
        self,
        replica: TableReplica,
        send: Send,
        allocate_producer: Callable[[], Awaitable[tuple[int, int]]],
        wall_ms: Callable[[], int],
        wake_ups: WakeUps | None = None,
    ) -> None:
        self.replica = replica
        self._send = send
        self._allocate_producer = allocate_producer
        self._wall_ms = wall_ms
        self._wake_ups = wake_ups or WakeUps()
        self._table: LedTable | None = None

    async def initialize(
        self, transactional_id: str, sender: Producer | None, timeout_ms: int
    ) -> Producer:
        """Fence the producers of an id, and return its next one. Their transactions have ended in
        all targets by then, so the new producer can read their results."""
        self._wake_ups.forget(transactional_id)
        rule = partial(rules.initialize, sender=sender, timeout_ms=timeout_ms)
        table, entry = await self._decide(transactional_id, rule)
        earlier = table.deliveries.of(transactional_id)
        await table.deliveries.wait(earlier, None, DELIVERY_WAIT_S)
        if any(delivery.awaited for delivery in earlier):
            raise _busy()
        return entry.producer

    async def confirm(
        self,
        transactional_id: str,
        sender: Producer,
        partitions: Collection[int],
        groups: Collection[str],
        *,
        adds: bool,
    ) -> Confirmed:
        """Tell whether these targets belong to the sender's open transaction. With ``adds``, they
        are added to it first, in one write."""
        if groups:
            self._wake_ups.note_offsets(transactional_id)
        rule: _Rule = partial(rules.verify, sender=sender)
        if adds:
            rule = partial(rules.add, sender=sender, partitions=partitions, groups=groups)
        table, entry = await self._decide(transactional_id, rule)
        asked: set[Target] = {*partitions, *groups}
        missing = asked - entry.targets
        earlier = table.deliveries.of(transactional_id)
        if earlier and partitions:
            await table.deliveries.wait(earlier, partitions, DELIVERY_WAIT_S)
        delayed = [
            partition
            for partition in partitions
            if any(partition in delivery.remaining for delivery in earlier)
        ]
        return Confirmed(entry.after_revision, missing, delayed)

    async def end(
        self, transactional_id: str, sender: Producer, *, is_commit: bool, raises_epoch: bool
    ) -> Producer:
        """Decide the sender's transaction, and return the producer of the next one."""
        self._wake_ups.forget(transactional_id)
        rule = partial(rules.end, sender=sender, is_commit=is_commit, raises_epoch=raises_epoch)
        _, entry = await self._decide(transactional_id, rule)
        return entry.producer

    async def abort(self, transactional_id: str, after_revision: int) -> bool:
        """Abort a transaction for an operator, and fence its producer as a new one would. Returns
        whether it was open. ``after_revision`` identifies it, so no later one is affected."""

        def rule(entry: Entry | None, context: Context) -> Decision:
            if entry is None or (entry.state, entry.after_revision) != (ONGOING, after_revision):
                raise TransactionRefused(Cause.WRONG_STATE, "the transaction has ended")
            return rules.initialize(entry, context, sender=None, timeout_ms=entry.timeout_ms)

        try:
            table, _ = await self._decide(transactional_id, rule)
        except TransactionRefused as refusal:
            if refusal.cause is Cause.WRONG_STATE:
                return False
            raise
        _log.warning("kafka_transaction_aborted_by_operator", transactional_id=transactional_id)
        await table.deliveries.wait(table.deliveries.of(transactional_id), None, DELIVERY_WAIT_S)
        return True

    async def find(self, transactions: Collection[Held]) -> list[str]:
        """Return the transactional id of each transaction whose end its target is still going to
        get, and an empty text for the others."""
        table = await self.led()
        wanted = {held.producer_id for held in transactions}
        owners: dict[Held, str] = {}
        for transactional_id, entry in table.open.items():
            if entry.producer_id in wanted:
                for target in entry.targets:
                    owners[Held(target, entry.producer_id, entry.after_revision)] = transactional_id
        for delivery in table.deliveries:
            ending = delivery.ending
            if ending.producer_id in wanted:
                for target in delivery.remaining:
                    held = Held(target, ending.producer_id, ending.after_revision)
                    owners[held] = ending.transactional_id
        await table.confirmed(self.replica.state.end)
        return [owners.get(held, "") for held in transactions]

    async def led(self) -> LedTable:
        """Return the table, which this node leads until the next ``await``."""
        await self.replica.lead()
        return self._led_table()

    def _led_table(self) -> LedTable:
        if self._table is None or not self._table.is_current:
            self._follow()
            self._table = LedTable(self.replica, self._send)
            self._wake_ups.take_over(key for key, entry in self._table.open.items() if entry.groups)
        return self._table

    async def _decide(self, transactional_id: str, rule: _Rule) -> tuple[LedTable, Entry]:
        """Apply ``rule``, and return the entry when it is committed."""
        new_producer_id = 0
        while True:
            table = await self.led()
            before = table.entry(transactional_id)
            try:
                decision = rule(before, self._context(table, transactional_id, new_producer_id))
                if decision.entry != before:
                    table.check_room(transactional_id, before, decision.entry)
                break
            except NeedsProducerId:
                new_producer_id, _ = await self._allocate_producer()
            except TransactionRefused:
                await table.confirmed(table.revision_of(transactional_id))
                raise
        if decision.entry == before:
            await table.confirmed(table.revision_of(transactional_id))
        else:
            table.store(transactional_id, decision)
            await table.committed(table.revision_of(transactional_id))
        return table, decision.entry

    def _context(self, table: LedTable, transactional_id: str, new_producer_id: int = 0) -> Context:
        return Context(
            transactional_id=transactional_id,
            revision=self.replica.state.end + 1,
            restored_revision=table.restored_revision,
            now_ms=self.replica.now_ms(),
            wall_ms=self._wall_ms(),
            new_producer_id=new_producer_id,
        )

    # -- without a call ------------------------------------------------------------------------

    async def run(self) -> None:
        try:
            await control(KAFKA_TRANSACTIONS, self.replica, self._step, self._follow)
        finally:
            self._follow()

    def _follow(self) -> None:
        if self._table is not None:
            self._table.deliveries.stop()
            self._wake_ups.hand_over()
            self._table = None

    async def _step(self) -> float | None:
        """Do what is due, and return the seconds until the next step."""
        table = self._led_table()
        due_s = self._finish_transactions(table)
        return 0.0 if table.pack() else due_s

    def _finish_transactions(self, table: LedTable) -> float | None:
        """Forget delivered ends, and abort what has timed out. Returns as :meth:`_step`."""
        now_ms = self.replica.now_ms()
        if table.deliveries.finished and now_ms - table.written_ms >= _CHECK_S * 1000:
            table.forget_delivered()
        for _ in range(_TIMEOUTS_PER_STEP):
            next_deadline = table.next_deadline()
            if next_deadline is None:
                return _CHECK_S if table.deliveries.count or table.deliveries.finished else None
            deadline_ms, transactional_id = next_deadline
            if deadline_ms > now_ms:
                return min((deadline_ms - now_ms) / 1000, _CHECK_S)
            entry = table.open[transactional_id]
            context = self._context(table, transactional_id)
            table.store(transactional_id, rules.time_out(entry, context))
            _log.info(
                "kafka_transaction_timed_out",
                transactional_id=transactional_id,
                timeout_ms=entry.timeout_ms,
            )
        return 0.0


def _busy() -> TransactionRefused:
    return TransactionRefused(
        Cause.BUSY,
        "the previous transaction of this id has not reached all its partitions and groups yet: if "
        "the error persists, check that they have leaders",
    )
