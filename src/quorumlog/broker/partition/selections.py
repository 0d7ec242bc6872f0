"""Tells the readers of a replica of the committed batches that they select, and of no others."""

from typing import Protocol

from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import Batch, BatchHeader
from quorumlog.log.key_index.selectors import SelectorIndex


class SelectingReader(Protocol):
    """Its methods are called while a batch is applied, so they only take a note."""

    def note(self, header: BatchHeader) -> None:
        """This is the next batch that the reader selects."""
        ...

    def interrupt(self) -> None:
        """The reader may have missed a batch, or its node has lost the leadership."""
        ...


class Selections:
    """Belongs to the state machine of a partition. A batch costs the same with any number of
    readers that do not select it.

    Attributes:
        offset: the readers know of all batches before it that they have selected at the time.
    """

    def __init__(self) -> None:
        self.offset = 0
        self.readers: dict[SelectingReader, None] = {}
        self.selectors: SelectorIndex[SelectingReader] = SelectorIndex()

    def join(self, reader: SelectingReader, high_watermark: int) -> None:
        self.offset = high_watermark
        self.readers[reader] = None

    def applied(self, batch: Batch) -> None:
        try:
            readers = self.selectors.owners_in(batch)
        except QuorumlogError:
            # For example, this node lacks the codec. That must not fence the replica.
            self.interrupt()
            return
        for reader in readers:
            reader.note(batch.header)
        self.offset = batch.header.next_offset

    def interrupt(self) -> None:
        for reader in self.readers:
            reader.interrupt()
