"""Keeps a refusal that a producer will retry from looking like a gap in its sequence numbers.

An idempotent producer has up to five batches of a partition in flight. If the first one is refused,
the others arrive ahead of their turn. They must not be accepted, and they must not get
OUT_OF_ORDER_SEQUENCE_NUMBER either: librdkafka would begin a new epoch, in which it repeats its
unanswered batches of all partitions, and so stores them twice (docs/design/kafka.md).

All clients repeat their oldest unacknowledged batch first. So a batch that arrives again after its
refusal has nothing before it that could still come, and only then is a gap a real one.
"""

from collections import deque
from typing import Final

from quorumlog.errors import ProtocolError
from quorumlog.server.partition.producers import KAFKA_SEQUENCES

MAX_SENDERS: Final = 20_000
"""The most senders that one connection remembers. A client has one for each partition that this
node has refused."""

_MAX_BATCHES: Final = 32
"""The most refused batches of one sender. That is more than a producer has in flight."""


Sender = tuple[str, int, int]
"""A producer in one partition: the topic, the partition and the producer id."""

BatchNumber = tuple[int, int]
"""The epoch and the sequence number, which identify a batch of a sender, also when it is repeated.
"""


class RefusedBatches:
    """The batches of one connection that got an error after which clients try again."""

    def __init__(self) -> None:
        self._by_sender: dict[Sender, deque[BatchNumber]] = {}

    def add(self, sender: Sender, batch: BatchNumber) -> None:
        """Raises ProtocolError, which ends the connection: it has too many senders."""
        if sender not in self._by_sender and len(self._by_sender) >= MAX_SENDERS:
            raise ProtocolError(
                f"a connection may have refused batches of {MAX_SENDERS} producers and partitions"
            )
        # The sender will repeat its later batches behind this one, so none of them is its oldest.
        kept = [each for each in self._by_sender.get(sender, ()) if not _is_after(each, batch)]
        self._by_sender[sender] = deque([*kept, batch], maxlen=_MAX_BATCHES)

    def add_lost(self, sender: Sender, batch: BatchNumber) -> None:
        """Add a batch that was appended, but whose leader was deposed before the commit.

        The client may be repeating it already, after a timeout. So only the first of the lost
        batches is added: the others would count as the oldest one when they arrive."""
        if sender not in self._by_sender:
            self._by_sender[sender] = deque([batch], maxlen=_MAX_BATCHES)

    def start_again(self, sender: Sender, batch: BatchNumber) -> bool:
        """Return whether ``batch`` was refused before. If so, the sender has gone back to it, and
        its refusals are forgotten."""
        is_repeated = batch in self._by_sender.get(sender, ())
        if is_repeated:
            self.forget(sender)
        return is_repeated

    def awaits_retry(self, sender: Sender, epoch: int) -> bool:
        """Whether the sender has a refused batch of this epoch that it has not repeated yet."""
        return any(refused == epoch for refused, _ in self._by_sender.get(sender, ()))

    def has_earlier(self, sender: Sender, batch: BatchNumber) -> bool:
        """Whether the sender has a refused batch before ``batch`` that it has not repeated yet."""
        return any(_is_after(batch, refused) for refused in self._by_sender.get(sender, ()))

    def forget(self, sender: Sender) -> None:
        self._by_sender.pop(sender, None)


def _is_after(batch: BatchNumber, other: BatchNumber) -> bool:
    """Whether ``batch`` follows ``other`` in the same epoch. Sequence numbers wrap around."""
    (epoch, sequence), (other_epoch, other_sequence) = batch, other
    distance = (sequence - other_sequence) % KAFKA_SEQUENCES
    return epoch == other_epoch and 0 < distance < KAFKA_SEQUENCES // 2
