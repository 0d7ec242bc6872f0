"""Transactions in one partition, without a coordinator: the test decides their outcomes."""

from itertools import count

from quorumlog.log.format.kafka.work import at_once
from quorumlog.log.format.transaction_end import TransactionEnd
from quorumlog.server.broker.limits import Limits
from quorumlog.server.kafka.batches import incoming
from quorumlog.server.partition.transactions import Confirmation
from support.kafka_transactions import transactional_batch

_REVISIONS = count(1)


def transactional_draft(values, producer, form=incoming.AS_SENT):
    """``producer`` has the id, the epoch and the first sequence number. Keys equal values,
    unless a value is a ``Sent``."""
    flagged = transactional_batch(values, producer)
    return at_once(incoming.draft_of(flagged, Limits(), form))


class Writer:
    """A producer that keeps its epoch, as old clients do. It writes to partition 0."""

    def __init__(self, broker, producer_id, topic="t"):
        self.broker, self.producer_id, self.topic = broker, producer_id, topic
        self.epoch = self.sequence = self.after_revision = 0

    @property
    def transactions(self):
        return self.broker.led(self.topic, 0).machine.transactions

    def draft(self, *values, form=incoming.AS_SENT):
        return transactional_draft(values, (self.producer_id, self.epoch, self.sequence), form)

    async def send(self, *values, form=incoming.AS_SENT):
        """Returns the offset of the first record."""
        draft = self.draft(*values, form=form)
        with self.transactions.guard(self.producer_id) as guard:
            confirmation = None
            if self.transactions.needs_confirmation(draft):
                confirmation = Confirmation(guard, self.after_revision)
            outcome = self.broker.produce_in_transaction(self.topic, 0, draft, confirmation)
        self.sequence += len(values)
        return (await outcome).base_offset

    def decide(self, outcome):
        self.after_revision = next(_REVISIONS)
        return TransactionEnd(self.producer_id, self.epoch, outcome, self.after_revision)

    async def end(self, outcome):
        """Returns the end, for a test to repeat it."""
        end = self.decide(outcome)
        await self.broker.end_transaction(self.topic, 0, end)
        return end
