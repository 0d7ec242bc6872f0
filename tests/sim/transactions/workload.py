"""Runs producers of Kafka's transactions and their readers.

During the faults, producers are paused and killed, and some get a successor while they still run.
After the faults:

1. Each writer commits once more, and the copier and the readers catch up.
2. If the topic loses records, all are quiet until it has, and then do that again.
3. The producers stop, some in a transaction. No transaction may stay open.
4. The readers read the topic once more from its start.
"""

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Final
from unittest.mock import patch

from quorumlog._shared.tables.rows import decode_rows
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.protocol.transaction_keys import ENDING, OPEN
from quorumlog.server.cleaning import aborted
from sim.kafka.topic_ledger import Change
from sim.kafka.workload import KafkaClients
from sim.process import Process
from sim.transactions import seeds
from sim.transactions.ledger import TransactionLedger

_SUCCESSOR_CHANCE: Final = 0.04


class TransactionalClients(KafkaClients):
    """The clients of ``swarm.kafka``, if ``swarm.transactions`` is set."""

    PARTITIONS = range(3)
    KINDS_WITH_GROUPS = (seeds.COPIER,)
    READERS = seeds.READERS

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.ledger = TransactionLedger(self._group_of_partition, self.histories, self.counts)
        self.late: asyncio.Queue[Any] = asyncio.Queue()
        """The requests that the straggler has to deliver now."""
        self.producers: list[Any] = []
        """All that were ever started."""
        self.must_stop = False

    def _group_of_partition(self, partition: int) -> int:
        return self.machines.metadata.partition(self.TOPIC, partition).group

    @contextmanager
    def seeded_modules(self) -> Iterator[None]:
        with super().seeded_modules(), ExitStack() as stack:
            if self.swarm.purges:
                stack.enter_context(patch.multiple(aborted, PURGE_AT=1, SEAL_AT=2))
            yield

    async def linger(self, process: Process, rng: random.Random) -> None:
        """Sometimes another process takes the transactional id, while this one goes on."""
        if not self.is_calm and rng.random() < _SUCCESSOR_CHANCE:
            self.trace.add(f"{process.name} gets a successor")
            self.loop.call_outside(0.0, self._start, process.name)
            await asyncio.sleep(rng.uniform(0, 0.4))
        await super().linger(process, rng)

    def has_successor(self, producer: Any) -> bool:
        return self._clients[producer.process.name] is not producer

    # -- after the faults ----------------------------------------------------------------------

    def _write(self, changes: Sequence[Change]) -> None:
        for writer in self._of_kinds(seeds.WRITER_1, seeds.WRITER_2):
            writer.owes_commit = True

    async def _before_last_reading(self) -> None:
        self.must_stop = True
        await self._settle("in ending all transactions")
        self.check()
        self.counts["purged partitions"] += sum(
            self.ledger.log_of(at).history.purge_to > 0 for at in self.PARTITIONS
        )

    def _waiting(self) -> list[str]:
        if not self.must_stop:
            return super()._waiting()
        running = [it for it in self.producers if it.process.alive and not it.has_stopped]
        waiting = [f"{each.process.name} has not stopped" for each in running]
        needs = (reader.waits_for() for reader in self._of_kinds(*self.READERS))
        waiting += [f"a reader waits for {need}" for need in needs if need]
        return waiting + [f"open transaction: {place}" for place in self._unfinished()]

    def _unfinished(self) -> list[str]:
        """The places that still have a part of a transaction without its end."""
        logs = {at: self.ledger.log_of(at) for at in self.PARTITIONS}
        places = [
            f"{at}/{it.stable_offset}" for at, it in logs.items() if it.stable_offset < it.end
        ]
        for group in self._groups.values():
            places += group.pending_offsets()
        table = self._history_of_table(KAFKA_TRANSACTIONS)
        rows = {
            found.key.decode(errors="replace"): found.row.value
            for batch in (table.committed if table else ())
            for found in decode_rows(batch, 0)
        }
        return places + [key for key in rows if rows[key] and key.startswith((OPEN, ENDING))]
