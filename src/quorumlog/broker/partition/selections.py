"""Tells the readers of a replica of the committed batches that they select, and of no others.

A reader that waits for some keys *selects* the batches that contain them. Thousands of such readers
can wait at the end of one partition. If each batch woke them all, every append would pay for every
reader. So the state machine looks up the keys of each batch in one index of all *selectors*, and
tells only their readers.
"""

from typing import Protocol

from quorumlog.errors import QuorumlogError
from quorumlog.log.format.batch import Batch, BatchHeader
from quorumlog.log.key_index.selectors import SelectorIndex


class SelectingReader(Protocol):
    """A reader that waits for the batches with certain keys.

    Its methods are called while a batch is applied, so they only take a note.
    """

    def note(self, header: BatchHeader) -> None:
        """This is the next batch that the reader selects."""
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

    def join(self, reader: SelectingReader, high_watermark: int) -> None:
        """Add a reader. All batches before ``high_watermark`` are applied."""
        self.offset = high_watermark
        self.readers[reader] = None

    def applied(self, batch: Batch) -> None:
        """Tell the readers that select ``batch``. The state machine calls this for each batch."""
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
