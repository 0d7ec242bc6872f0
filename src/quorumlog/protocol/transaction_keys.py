"""The keys in the table of Kafka's transactional ids, and their values.

=======================  ========================================================================
key                      value
=======================  ========================================================================
``open/`` id             :class:`Entry` of an id with an open transaction
``idle/`` id             :class:`Entry` of any other id. The key has a time to live
``packed/`` stem         the entries of up to 100 idle ids (``transactions/packs.py``)
``ending/`` revision     :class:`Ending`: a decision that may not have reached all its targets
=======================  ========================================================================

Entries and endings are JSON. An id has at most one of the first two keys. So a new leader reads
only the open transactions, however many ids there are. The *targets* of a transaction are its
partitions and its consumer groups. A partition is named by its Raft group, which a later topic with
the same name does not have.
"""

from typing import Final, NamedTuple

OPEN: Final = "open/"
IDLE: Final = "idle/"
PACKED: Final = "packed/"
ENDING: Final = "ending/"

# The states of an entry, with Kafka's names.
EMPTY: Final = "Empty"
ONGOING: Final = "Ongoing"
COMMITTED: Final = "CompleteCommit"
ABORTED: Final = "CompleteAbort"

Target = int | str
"""The Raft group of a partition, or the id of a consumer group."""


class Producer(NamedTuple):
    """What a producer calls itself in its requests."""

    id: int
    epoch: int


class Entry(NamedTuple):
    """One transactional id, with its present producer and that producer's last transaction.

    Attributes:
        after_revision: the revision of the id's last end or InitProducerId. With the producer id,
            it identifies the transaction that follows.
        previous_id, previous_epoch: the producer before its epoch was raised, which may repeat the
            request that it has got no response to. The id is 0 if there is none.
        began_ms: when the transaction was opened, by the clock of the table.
        began_wall_ms: the same in ms since 1970, for tools. 0: there was no transaction.
        partitions, groups: the targets of the open transaction, sorted.
    """

    producer_id: int
    epoch: int
    timeout_ms: int
    state: str
    after_revision: int
    previous_id: int
    previous_epoch: int
    began_ms: int
    began_wall_ms: int
    partitions: list[int]
    groups: list[str]

    @property
    def producer(self) -> Producer:
        return Producer(self.producer_id, self.epoch)

    @property
    def targets(self) -> set[Target]:
        return {*self.partitions, *self.groups}

    @property
    def previous(self) -> Producer | None:
        return Producer(self.previous_id, self.previous_epoch) if self.previous_id else None


class Ending(NamedTuple):
    """The outcome of one transaction, and the targets that have to learn it.

    Attributes:
        epoch: the partitions refuse lower epochs of the producer from then on.
        after_revision: that of the transaction's entry.
        revision: at which the outcome was decided.
    """

    transactional_id: str
    producer_id: int
    epoch: int
    is_commit: bool
    after_revision: int
    revision: int
    partitions: list[int]
    groups: list[str]
