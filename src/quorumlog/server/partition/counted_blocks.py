"""What the leader of a partition remembers of its counts of records (``record_counts.py``)."""

from quorumlog.log.cleaning.counting import Block, BlockCache


class CountedBlocks:
    """The blocks of one replica: the ``local`` ones in its log, and the uploaded ones."""

    def __init__(self) -> None:
        self.local = BlockCache()
        self._by_start: dict[int, Block] = {}
        self._by_end: dict[int, Block] = {}
        self._start = 0

    def uploaded_from(self, start: int) -> Block | None:
        return self._by_start.get(start)

    def uploaded_until(self, end: int) -> Block | None:
        return self._by_end.get(end)

    def keep_uploaded(self, block: Block) -> None:
        self._by_start[block.offsets.start] = self._by_end[block.offsets.stop] = block.to_keep()

    def forget_before(self, start: int) -> None:
        if self._start < start:
            self._start = start
            self._by_end = {end: block for end, block in self._by_end.items() if end > start}
            self._by_start = {block.offsets.start: block for block in self._by_end.values()}
