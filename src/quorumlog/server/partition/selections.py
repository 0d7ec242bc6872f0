"""Tells the readers of a replica of the committed batches that they select, and of no others.

A reader that waits for some keys *selects* the batches that contain them. Thousands of such readers
can wait at the end of one partition. If each batch woke them all, every append would pay for every
reader. So the state machine looks up the keys of each batch in one index of all *selectors*, and
tells only their readers.

The batches behind an open transaction are not looked up, because no reader may see them yet. When
the transaction ends, all readers are told to read them.
"""

from typing import Protocol

from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import Batch
from quorumlog.log.key_index.selectors import SelectorIndex


class SelectingReader(Protocol):
    """A reader that waits for the batches with certain keys.

    Its methods are called while a batch is applied, so they only take a note.
    """

    def note(self, start: int, end: int) -> None:
        """The next batches that the reader may select have the offsets ``[start, end)``."""
        ...

    def interrupt(self) -> None:
        """The reader may have missed a batch, or its node has lost the leadership."""
        ...


class Selections:
    """The selecting readers of one replica. A batch costs the same with any number of
    readers that do not select it.

    Attributes:
        offset: the readers know of all batches before it that they have selected at the time.
    """

    def __init__(self) -> None:
        self.offset = 0
        self.readers: dict[SelectingReader, None] = {}
        self.selectors: SelectorIndex[SelectingReader] = SelectorIndex()

    def join(self, reader: SelectingReader, stable_offset: int) -> None:
        """Add a reader, which reads the batches before ``stable_offset`` without being told."""
        self.offset = stable_offset
        self.readers[reader] = None

    def applied(self, batch: Batch) -> None:
        """Tell the readers that select ``batch``. It must be stable."""
        try:
            readers = self.selectors.owners_in(batch)
        except QuorumlogError:
            # For example, this node lacks the codec. That must not fence the replica.
            self.interrupt()
            return
        for reader in readers:
            reader.note(batch.header.base_offset, batch.header.next_offset)
        self.offset = batch.header.next_offset

    def release(self, stable_offset: int) -> None:
        """Tell all readers of the batches that a transaction has held back."""
        if stable_offset > self.offset:
            for reader in self.readers:
                reader.note(self.offset, stable_offset)
            self.offset = stable_offset

    def interrupt(self) -> None:
        for reader in self.readers:
            reader.interrupt()
