"""What the leader of a partition remembers of its counts of records (``record_counts.py``)."""

from quorumlog.log.cleaning.counting import Block, BlockCache


class CountedBlocks:
    """The blocks of one replica. Those in the bucket are ``by_start`` and ``by_end``."""

    def __init__(self) -> None:
        self.local = BlockCache()
        self.by_start: dict[int, Block] = {}
        self.by_end: dict[int, Block] = {}
        self._start = 0

    def forget_before(self, start: int) -> None:
        if self._start < start:
            self._start = start
            self.by_end = {end: block for end, block in self.by_end.items() if end > start}
            self.by_start = {block.offsets.start: block for block in self.by_end.values()}
