"""Asks the coordinator before a batch of a Produce opens a transaction in its partition (KIP-890).

An old client has added the partition by a request of its own, which the coordinator only verifies.
From version 12 of Produce on, the question itself adds the partition. The first batch that needs an
answer asks for all partitions of the request, so they share one call and one write.
"""

from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

from quorumlog._shared.permissions.rules import WRITE
from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import Draft
from quorumlog.protocol.transaction_keys import Producer
from quorumlog.server.access.call_rules import STORED
from quorumlog.server.kafka.call import Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.transactions.calls import Codes, check_id
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.produce import ProduceRequest
from quorumlog.server.partition.leader import LedPartition
from quorumlog.server.partition.transactions import Confirmation, Guard
from quorumlog.server.transactions.coordinator import Confirmed

_ABORTABLE_FROM: Final = 11
_ADDS_FROM: Final = 12


class _Answer(NamedTuple):
    """What the coordinator has said about one partition, and the guard from before the question."""

    guard: Guard
    outcome: Confirmed | Refusal


class Confirmations:
    """The confirmations of one Produce. Call :meth:`close` when its batches are appended."""

    def __init__(self, call: Call, request: ProduceRequest, transactional_id: str) -> None:
        self._call = call
        self._transactional_id = transactional_id
        self._unasked = request.topic_data
        self._adds = call.version >= _ADDS_FROM
        self._guards = ExitStack()
        self._answers: dict[tuple[Producer, int], _Answer] = {}
        """By the sender and the Raft group of the partition."""
        knows_abortable = call.version >= _ABORTABLE_FROM
        self._codes = Codes(
            fenced=Code.INVALID_PRODUCER_EPOCH,
            not_added=Code.TRANSACTION_ABORTABLE if knows_abortable else Code.INVALID_TXN_STATE,
            busy=Code.CONCURRENT_TRANSACTIONS if self._adds else Code.NOT_ENOUGH_REPLICAS,
            unavailable=Code.NOT_ENOUGH_REPLICAS,
        )

    def close(self) -> None:
        self._guards.close()

    async def of(self, topic: str, partition: int, draft: Draft) -> Confirmation | None:
        """Return what ``WriteBroker.produce_in_transaction`` needs for a transactional ``draft``.

        Each answer is returned once. So a further call, as after a change of the leader, asks
        again.
        """
        broker = self._call.node.writes
        check_id(self._call, WRITE, self._transactional_id)
        broker.check_takes_transactions(topic)
        led = broker.led(topic, partition)
        if not led.machine.transactions.needs_confirmation(draft):
            return None
        sender = Producer(draft.producer_id, draft.producer_epoch)
        if (sender, led.group) not in self._answers:
            await self._ask(sender, {**self._others(draft), led.group: led})
        guard, outcome = self._answers.pop((sender, led.group))
        if isinstance(outcome, Refusal):
            raise outcome
        with self._codes.applied():
            outcome.check(led.group)
        return Confirmation(guard, outcome.after_revision, has_own_epoch=self._adds)

    def _others(self, draft: Draft) -> dict[int, LedPartition]:
        """The partitions of the request in which the producer of ``draft`` would open its
        transaction. Only the first call returns any."""
        call, broker = self._call, self._call.node.writes
        topics, self._unasked = self._unasked, []
        found: dict[int, LedPartition] = {}
        for topic in topics:
            if not call.checked.allows((WRITE, STORED, topic.name)):
                continue
            for data in topic.partition_data:
                with suppress(QuorumlogError):  # the batch of that partition gets the error
                    broker.check_takes_transactions(topic.name)
                    led = broker.led(topic.name, data.index)
                    if led.machine.transactions.needs_confirmation(draft):
                        found[led.group] = led
        return found

    async def _ask(self, sender: Producer, partitions: dict[int, LedPartition]) -> None:
        guards = {
            raft_group: self._guards.enter_context(led.machine.transactions.guard(sender.id))
            for raft_group, led in partitions.items()
        }
        outcome: Confirmed | Refusal
        try:
            with self._codes.applied():
                outcome = await self._call.node.transactions.confirm(
                    self._transactional_id, sender, list(partitions), (), adds=self._adds
                )
        except Refusal as refusal:
            outcome = refusal
        for raft_group, guard in guards.items():
            self._answers[sender, raft_group] = _Answer(guard, outcome)
