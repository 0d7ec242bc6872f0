"""Writes one run with the rows of several, in short steps and in bounded memory.

Each step takes a *window* of names from all inputs. Most names are in only one of them, and their
rows are copied as they are.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import compress
from typing import Final

from quorumlog.log.format.loops import key_index
from quorumlog.log.key_index.runs.run import Pieces, Run, RunWriter, Value

Join = Callable[[bytes, Sequence[Value]], bytes | Pieces]
"""Makes one value of those that a name has, oldest first. An empty result drops the row."""

Chunks = Iterator[tuple[list[bytes], Sequence[Value]]]
"""Sorted rows, some at a time: their names, and their values."""

_WINDOW_BLOCKS: Final = 24
"""Of all inputs together. Sorting them holds the interpreter for about half a millisecond."""
_MEMORY_ROWS: Final = 2048


def chunks_of_runs(runs: Sequence[Run]) -> list[Chunks]:
    return [_chunks_of_run(run, max(_WINDOW_BLOCKS // len(runs), 2)) for run in runs]


def _chunks_of_run(run: Run, block_count: int) -> Chunks:
    for first in range(0, run.block_count, block_count):
        names: list[bytes] = []
        values: list[Value] = []
        for number in range(first, min(first + block_count, run.block_count)):
            more_names, more_values = run.rows_of(number)
            names += more_names
            values += more_values
        yield names, values


def chunks_of_memory(sorted_names: list[bytes], rows: Mapping[bytes, bytes]) -> Chunks:
    for at in range(0, len(sorted_names), _MEMORY_ROWS):
        names = sorted_names[at : at + _MEMORY_ROWS]
        yield names, list(map(rows.__getitem__, names))


class _Input:
    """The next rows of one input. It has ended when ``names`` is empty."""

    def __init__(self, chunks: Chunks) -> None:
        self._chunks = chunks
        self.names: list[bytes] = []
        self._values: list[Value] = []
        self._refill()

    def _refill(self) -> None:
        names, values = next(self._chunks, ([], []))
        self.names += names
        self._values += values
        # Before all are taken, or the last few would make a window of their own.
        self._refill_at = len(names) // 2

    def take_through(self, last: bytes) -> tuple[list[bytes], list[Value]]:
        count = bisect_right(self.names, last)
        rows = self.names[:count], self._values[:count]
        del self.names[:count], self._values[:count]
        if len(self.names) <= self._refill_at:
            self._refill()
        return rows


def merge(
    sources: Sequence[Chunks], writer: RunWriter, join: Join, *, joins_all: bool
) -> Iterator[None]:
    """Add the rows of ``sources``, oldest first, to ``writer``, and yield after each window. With
    ``joins_all``, ``join`` also gets the names that only one source has."""
    inputs = [_Input(chunks) for chunks in sources]
    limit = -1 if joins_all else writer.block_bytes
    while inputs := [each for each in inputs if each.names]:
        last = min(each.names[-1] for each in inputs)
        window = [each.take_through(last) for each in inputs]
        names, values, to_join = key_index.merged(window, limit)
        for number in to_join:
            value = join(names[number], values[number])
            if not isinstance(value, bytes):
                value = writer.store(value)
            elif len(value) > writer.block_bytes:
                value = writer.store([value])
            values[number] = value
        writer.add(list(compress(names, values)), list(filter(None, values)))
        yield
