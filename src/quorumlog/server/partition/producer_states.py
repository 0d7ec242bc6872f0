"""Lists the producers that a partition knows, for Kafka's DescribeProducers."""

from typing import NamedTuple

from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.producer_snapshot import batches_of, next_sequence_and_epoch
from quorumlog.server.partition.transaction_state import TransactionState


class ProducerState(NamedTuple):
    """What the committed log says about one producer.

    Attributes:
        last_sequence: of its last record. None: it has none in this epoch.
        last_timestamp_ms: when its last batch or the end of its last transaction was appended.
        first_open_offset: where its open transaction begins, if it has one.
    """

    producer_id: int
    epoch: int
    last_sequence: int | None
    last_timestamp_ms: int
    first_open_offset: int | None


def producer_states(machine: PartitionMachine) -> list[ProducerState]:
    """The producers with remembered batches or ends of transactions, by their ids."""
    transactions = machine.transactions.applied or TransactionState()
    entries = dict(machine.producers.entries)
    entries.update((each.producer_id, each.entry) for each in transactions.open.values())
    states = {}
    for producer_id, entry in entries.items():
        next_sequence, epoch = next_sequence_and_epoch(entry)
        opened = transactions.open.get(producer_id)
        states[producer_id] = ProducerState(
            producer_id,
            epoch,
            last_sequence=next_sequence - 1,
            last_timestamp_ms=batches_of(entry)[-1].timestamp_ms,
            first_open_offset=None if opened is None else opened.first_offset,
        )
    for producer_id, end in transactions.last_ends.items():
        state = states.get(producer_id, ProducerState(producer_id, end.epoch, None, 0, None))
        if end.epoch > state.epoch:
            state = state._replace(epoch=end.epoch, last_sequence=None)
        last_timestamp_ms = max(state.last_timestamp_ms, end.timestamp_ms)
        states[producer_id] = state._replace(last_timestamp_ms=last_timestamp_ms)
    return sorted(states.values())
