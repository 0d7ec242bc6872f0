"""Transactional producers that behave as Kafka's clients must, and their late requests.

In version 1 of transactions, a late request counts for the next transaction, also in Kafka. So a
producer of that version gets a new epoch after a transaction in which a request may still arrive.
In version 2, any request may be repeated at any time.
"""

import asyncio
import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from quorumlog.log.format.transaction_end import Outcome
from quorumlog.protocol.transaction_keys import Producer
from quorumlog.server.kafka.wire.codes import Code
from sim.history import Violation
from sim.kafka.clients import MOVED, Retry
from sim.kafka.readers import Cursor
from sim.kafka.topic_ledger import Change, Record
from sim.process import Process
from sim.transactions import requests
from sim.transactions.ledger import Batch, Copy, Transaction
from sim.transactions.readers import CommittedFetcher
from sim.transactions.requests import GROUP_KEY, TRANSACTION_KEY, CoordinatorOf, Router, Target

if TYPE_CHECKING:
    from sim.transactions.workload import TransactionalClients

_RETRIABLE: Final = (
    *MOVED,
    Code.CONCURRENT_TRANSACTIONS,
    Code.UNSTABLE_OFFSET_COMMIT,
    Code.UNKNOWN_TOPIC_OR_PARTITION,
    Code.NOT_LEADER_OR_FOLLOWER,
    Code.NOT_ENOUGH_REPLICAS,
    Code.REQUEST_TIMED_OUT,
    Code.KAFKA_STORAGE_ERROR,
)
_FATAL: Final = (
    Code.PRODUCER_FENCED,
    Code.INVALID_PRODUCER_EPOCH,
    Code.INVALID_TXN_STATE,
    Code.TRANSACTION_ABORTABLE,
)
"""A successor or a timeout has ended the transaction."""

_ABORT_SHARE: Final = 0.25
_HELD_BACK_SHARE: Final = 0.12
_REPEATED_SHARE: Final = 0.15
_LONGEST_DELAY_S: Final = 0.3
_CALM_TIMEOUT_S: Final = 4.0


class Fenced(Exception):
    """The producer cannot go on in its epoch."""


class Late(NamedTuple):
    """A request on its way. ``held_back`` is its batch, if no node has got that before."""

    target: Target
    request: Any
    held_back: Batch | None = None


class Straggler(Router):
    """Delivers the late requests of all producers, also of dead ones, and ignores the answers."""

    def waits_for(self) -> str | None:
        return None

    async def step(self) -> None:
        target, request, held_back = await self.world.late.get()
        if self.world.is_calm:
            return
        if self.rng.random() < 0.3:
            self.forget(target)
        address = await self.address_of(target)
        self.world.counts["late requests"] += 1
        if held_back is not None:
            held_back.is_late = held_back.transaction.told is not None
            self.world.counts["batches after the end"] += held_back.is_late
        async with self.connected(address) as wire:
            await wire.call(request)


class TransactionalProducer(Router, ABC):
    """One process of a transactional id. After it is fenced, it begins again, unless it has a
    successor."""

    FENCING: tuple[Code, ...] = _FATAL

    version: int

    def __init__(self, world: "TransactionalClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.has_stopped = False
        self.needs_epoch = True
        self._coordinator = CoordinatorOf(process.name, TRANSACTION_KEY)
        self._producer: Producer | None = None
        self._sequences: Counter[int] = Counter()
        """By partition."""
        self._repeated_in_next_epoch: list[Late] = []
        world.producers.append(self)

    @property
    def is_done(self) -> bool:
        return self.has_stopped

    async def step(self) -> None:
        if self.world.must_stop:
            await self.before_stop()
            self.has_stopped = True
            return
        try:
            if self.needs_epoch:
                await self._initialize()
            await self.work()
        except Fenced:
            self.world.counts["fenced producers"] += 1
            self.needs_epoch = True
            self.has_stopped = self.world.has_successor(self)
            if self.rng.random() < 0.5:
                self._producer = None  # as a program that creates another producer

    @abstractmethod
    async def work(self) -> None:
        """Run one transaction, if there is something to write. Raises Fenced."""

    async def before_stop(self) -> None:
        pass

    async def _initialize(self) -> None:
        timeout_s = _CALM_TIMEOUT_S if self.world.is_calm else self.rng.choice((0.5, 2.0, 4.0))
        sender, self._producer = self._producer, None
        request = requests.init_producer_id(self.process.name, timeout_s, sender)
        response = await self.ask(self._coordinator, request, may_be_repeated=False)
        self._take_epoch(response)
        self.needs_epoch = False
        self.world.ledger.initialized(self._producer)

    def _take_epoch(self, response: Any) -> None:
        self._producer = Producer(response.producer_id, response.producer_epoch)
        self._sequences.clear()
        while self._repeated_in_next_epoch:
            self._send_late(self._repeated_in_next_epoch.pop())

    # -- one transaction -----------------------------------------------------------------------

    def begin(self) -> Transaction:
        return self.world.ledger.begin(self.process.name, self._producer)

    async def write(
        self, transaction: Transaction, changes: Mapping[int, Sequence[Change]]
    ) -> None:
        """Return when each of the partitions has acknowledged its batch."""
        unacknowledged = await self._batches_for(transaction, changes)
        while unacknowledged:
            try:
                await self._produce(unacknowledged)
            except Retry:
                await asyncio.sleep(self.backoff_s())
        await self.world.linger(self.process, self.rng)

    async def _batches_for(
        self, transaction: Transaction, changes: Mapping[int, Sequence[Change]]
    ) -> dict[int, Batch]:
        added = {batch.partition for batch in transaction.batches}
        new = [partition for partition in changes if partition not in added]
        if self.version == 1 and new:
            request = requests.add_partitions(transaction, self.world.TOPIC, new)
            await self.ask(self._coordinator, request)
        batches = {}
        for at, of_partition in changes.items():
            sequence = self._sequences[at]
            batches[at] = self.world.ledger.new_batch(transaction, at, sequence, of_partition)
            self._sequences[at] += len(of_partition)
        return batches

    async def _produce(self, unacknowledged: dict[int, Batch]) -> None:
        """Send the batches of one leader, and remove those that it acknowledges."""
        first = next(iter(unacknowledged))
        address = await self.address_of(first)
        led = [at for at, leader in self.leaders.items() if leader.address == address]
        batches = [batch for at, batch in unacknowledged.items() if at in led]
        request = requests.produce(self.version, self.world.TOPIC, batches)
        if self.rng.random() < _REPEATED_SHARE:
            self._send_late(Late(first, request))
        async with self.connected(address) as wire:
            response = await wire.call(request)
        results = response.responses[0].partition_responses
        for result in results:
            if result.error_code == Code.NONE:
                self.world.ledger.acknowledged(unacknowledged.pop(result.index), result.base_offset)
        self._check_codes(first, request, [result.error_code for result in results])

    async def finish(self, transaction: Transaction) -> bool:
        """End a transaction that is not empty, and return whether it is committed."""
        chance = 1.0 if self.world.is_calm else self.rng.random()
        if chance < _HELD_BACK_SHARE:
            await self._give_a_batch_up(transaction)
        is_commit = chance >= _HELD_BACK_SHARE + _ABORT_SHARE
        if is_commit:
            self.world.ledger.asks_to_commit(transaction)
        request = requests.end(self.version, transaction, is_commit=is_commit)
        response = await self.ask(self._coordinator, request)
        self.world.ledger.ended(transaction, Outcome.COMMIT if is_commit else Outcome.ABORT)
        if self.version == 2:
            self._take_epoch(response)
        elif self.needs_epoch:
            await asyncio.sleep(self.rng.uniform(0, _LONGEST_DELAY_S))
        return is_commit

    async def _give_a_batch_up(self, transaction: Transaction) -> None:
        """The batch arrives at about the time of the abort, or later (KIP-890)."""
        at = self.rng.choice(self.world.PARTITIONS[1:])
        batches = await self._batches_for(transaction, {at: [Change(b"late", is_tombstone=False)]})
        request = requests.produce(self.version, self.world.TOPIC, [batches[at]])
        self._send_late(Late(at, request, batches[at]))
        self.needs_epoch |= self.version == 1

    # -- requests ------------------------------------------------------------------------------

    async def ask(self, target: Target, request: Any, *, may_be_repeated: bool = True) -> Any:
        """Repeat a request to a coordinator until it succeeds. Raises Fenced."""
        while True:
            try:
                response = await self._exchange(target, request)
                self._check_codes(target, request, requests.error_codes_in(response))
                break
            except Retry:
                await asyncio.sleep(self.backoff_s())
        if may_be_repeated and self.rng.random() < _REPEATED_SHARE:
            if self.version == 1:
                self._repeated_in_next_epoch.append(Late(target, request))
            else:
                self._send_late(Late(target, request))
        return response

    async def _exchange(self, target: Target, request: Any) -> Any:
        address = await self.address_of(target)
        try:
            async with self.connected(address) as wire:
                return await wire.call(request)
        except Retry:
            self.forget(target)
            self.needs_epoch |= self.version == 1
            raise

    def _check_codes(self, target: Target, request: Any, numbers: Sequence[int]) -> None:
        """Raise Fenced or Retry after an error."""
        codes = [Code(number) for number in numbers if number]
        what = f"{self.process.name} as {self._producer}: {type(request).__name__}"
        self.world.trace.add(f"{what}: {[code.name for code in codes]}")
        if any(code in self.FENCING for code in codes):
            raise Fenced
        # If one partition cannot be added, the others are not attempted.
        if set(codes) - {*_RETRIABLE, Code.OPERATION_NOT_ATTEMPTED}:
            raise Violation(f"{what} fails with {codes}")
        if codes:
            self.forget(target)
            raise Retry

    def _send_late(self, late: Late) -> None:
        delay_s = self.rng.uniform(0, self.rng.choice((0.1, 1.0)) * _LONGEST_DELAY_S)
        self.world.loop.call_outside(delay_s, self.world.late.put_nowait, late)


class Writer(TransactionalProducer):
    """Writes to random partitions. After the faults, it commits once to all of them."""

    def __init__(self, world: "TransactionalClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.owes_commit = True

    def waits_for(self) -> str | None:
        return "a commit" if self.owes_commit else None

    async def work(self) -> None:
        world, rng = self.world, self.rng
        await asyncio.sleep(rng.choice((0, rng.uniform(0, 0.3))) if self.owes_commit else 0.2)
        if not self.owes_commit:
            return
        is_last, transaction = world.is_calm, self.begin()
        for _ in range(rng.choice((1, 1, 2))):
            count = len(world.PARTITIONS) if is_last else rng.randint(1, len(world.PARTITIONS))
            partitions = rng.sample(world.PARTITIONS, count)
            await self.write(transaction, {at: self._changes(transaction) for at in partitions})
        await self.finish(transaction)
        self.owes_commit = not is_last

    def _changes(self, transaction: Transaction) -> list[Change]:
        """Keys fall out of use, so no later record hides that compaction has removed too much."""
        rng, oldest_key = self.rng, transaction.number // 4
        return [
            Change(b"key %d" % (oldest_key + rng.randrange(2)), is_tombstone=rng.random() < 0.15)
            for _ in range(rng.randint(1, 2))
        ]

    async def before_stop(self) -> None:
        """Sometimes leave a transaction that only its timeout can end."""
        if self.needs_epoch or self.rng.random() < 0.8:
            return
        transaction = self.begin()
        try:
            await self.write(transaction, {1: self._changes(transaction)})
        except Fenced:
            return
        self.world.counts["abandoned transactions"] += 1


class WriterOfVersion1(Writer):
    version = 1


class WriterOfVersion2(Writer):
    version = 2


class Copier(TransactionalProducer, CommittedFetcher):
    """Copies the committed records of partition 0 to the others, and commits its position in the
    same transaction. After an abort, it goes back to the position of its group."""

    INPUT: Final = 0

    def __init__(self, world: "TransactionalClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.version = rng.choice((1, 2))
        self._group = world.group_of(process.name)
        self._group_coordinator = CoordinatorOf(self._group.name, GROUP_KEY)
        self._position: int | None = None
        """After its last commit. None: it has to ask for it."""
        self._inputs: list[Record] = []

    def waits_for(self) -> str | None:
        offset, _, _ = self._group.positions(self.INPUT)[-1]
        is_behind = offset < 0 or self.world.ledger.log_of(self.INPUT).has_records_from(offset)
        return f"the inputs from {offset} on" if is_behind else None

    async def _initialize(self) -> None:
        self._position = None
        await super()._initialize()

    def got_records(self, partition: int, records: Sequence[Record]) -> None:
        super().got_records(partition, records)
        self._inputs += [each for each in records if each.offset < self.read[partition].offset]

    async def work(self) -> None:
        if self._position is None:
            await self._rewind()
        await self.fetch()
        inputs = range(self._position, self.read[self.INPUT].offset)
        if not inputs:
            return
        self._position = None
        transaction, outputs = self.begin(), {}
        for record in self._inputs:
            change = Change(b"copy of %d" % record.offset, is_tombstone=False)
            outputs.setdefault(self.rng.choice(self.world.PARTITIONS[1:]), []).append(change)
        self._inputs = []
        await self.write(transaction, outputs)
        await self._send_offset(transaction, inputs)
        if await self.finish(transaction):
            self.world.counts["committed copies"] += 1
            # A consumer also asks for its position whenever it gets the partition again.
            self._position = self.rng.choice((inputs.stop, None))

    async def _rewind(self) -> None:
        least = self.world.ledger.copied_to
        request = requests.fetch_offset(self._group.name, self.world.TOPIC, self.INPUT)
        response = await self.ask(self._group_coordinator, request, may_be_repeated=False)
        position = max(response.topics[0].partitions[0].committed_offset, 0)
        if position < least:
            raise Violation(f"stale offset: {position}, but a transaction has committed {least}")
        self._position, self._inputs = position, []
        self.seek({self.INPUT: Cursor(position)})

    async def _send_offset(self, transaction: Transaction, inputs: range) -> None:
        group, topic = self._group.name, self.world.TOPIC
        commit = self._group.new_commit("", -1, {self.INPUT: Cursor(inputs.stop)})
        transaction.copy = Copy(inputs, commit)
        if self.version == 1:
            await self.ask(self._coordinator, requests.add_offsets(transaction, group))
        request = requests.commit_offsets(self.version, transaction, group, topic, commit)
        await self.ask(self._group_coordinator, request)
        await self.world.linger(self.process, self.rng)
