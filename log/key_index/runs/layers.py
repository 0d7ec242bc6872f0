"""The *layers* of one key index: its runs, oldest first, and then the newest rows in memory.

A *flush* writes the memory as a new run. The log is the journal: after a crash, the index reads the
batches after its last run again. A *merge* replaces consecutive runs by one.

A run's file is named after the flushes that it has, such as ``keys-0-16.run``. It is durable before
its inputs are removed. So no list of the files is needed: the longest runs that follow each other
from 0 on are the index.

Readers take no lock. They use a :class:`View`, and begin again if a merge has closed its files.
"""

import errno
import sys
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import chain
from threading import Lock
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from quorumlog._base.ports import Disk
from quorumlog.errors import DiskFull, StorageError
from quorumlog.log.key_index.runs import rows
from quorumlog.log.key_index.runs.blocks import (
    BlockReader,
    BlockWriter,
    key_for_new_files,
)
from quorumlog.log.key_index.runs.merging import Join, chunks_of_memory, chunks_of_runs, merge
from quorumlog.log.key_index.runs.rows import RemovedOffsets, State
from quorumlog.log.key_index.runs.run import Run, RunWriter, Value
from quorumlog.log.key_index.store import DamagedIndex, RowBudget
from quorumlog.log.segments.disk_errors import (
    IgnoredOSErrors,
    is_full,
    is_interruption,
    shortage_of,
)
from quorumlog.log.segments.paths import flushes_of, is_run_name, run_name

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

T = TypeVar("T")

FLUSH_BYTES: Final = 4 * 1024 * 1024
"""Of the rows in memory: about 12,000 events."""
MAX_MEMORY_BYTES: Final = 64 * 1024 * 1024
"""While flushes fail, as on a full disk, the memory takes rows up to this size."""
SMALL_RUN_BYTES: Final = 64 * 1024
"""A flush takes a smaller last run with it, so a small index is one file."""

_ROW_BYTES: Final = 120
"""What Python needs for a row, in addition to its bytes."""
_GROWTH: Final = 2.5
"""A run is merged with the newer ones when these have this multiple of its size."""
_MAX_RUNS: Final = 32
"""With more, the writer does the merges. A build so merges many runs at once."""
_OPEN_RUNS: Final = 3
"""More stay open only while the process has spare file descriptors."""
_SORT_NAMES: Final = 2048
"""Sorting more at once would hold the interpreter for milliseconds."""

_STATE: Final = b""
"""The name of the state in memory. It is a row there, so that it changes together with the rest."""


class Memory:
    """The rows that are in no run yet. One thread adds to them, and any may read."""

    def __init__(self, state: bytes) -> None:
        self.values = {_STATE: state}
        self.size_bytes = 0
        self._sorted: list[bytes] = []

    @property
    def state(self) -> bytes:
        return self.values[_STATE]

    def add(self, new: dict[bytes, bytes], state: bytes) -> None:
        new[_STATE] = state
        self.size_bytes += len(new) * _ROW_BYTES + sum(map(len, chain(new, new.values())))
        for name in new.keys() & self.values.keys():
            if name != _STATE:
                new[name] = rows.whole(rows.join(name, (self.values[name], new[name])))
        self.values.update(new)  # one step, also for other threads and signal handlers

    def sorted_names(self) -> list[bytes]:
        names = self._sorted
        if len(names) + 1 < len(self.values):
            added = list(self.values)[len(names) + 1 :]
            for at in range(0, len(added), _SORT_NAMES):
                names = sorted(names + added[at : at + _SORT_NAMES])
            self._sorted = names
        return names

    def rows(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, Value]]:
        names = self.sorted_names()
        for at in range(bisect_left(names, start), bisect_left(names, stop)):
            yield names[at], self.values[names[at]]

    def least_bytes(self, start: bytes, stop: bytes) -> int:
        return 0


class View(NamedTuple):
    """The layers between two flushes or merges."""

    runs: tuple[Run, ...]
    memory: Memory

    @property
    def layers(self) -> Sequence[Run | Memory]:
        return (*self.runs, self.memory)

    @property
    def state(self) -> State:
        return State.decode(self.memory.state)

    def values(self, name: bytes) -> Iterable[Value]:
        """Those of ``name``, newest first. Each is read when it is needed."""
        runs, memory = self
        stored = Run.values_in(runs, name) if runs else ()
        value = memory.values.get(name)
        return stored if value is None else chain((value,), stored)


class _Merge(NamedTuple):
    inputs: Sequence[Run]
    steps: Generator[Run | None]
    """The last step yields the new run."""


class Layers:
    """The owner of the runs in the directory ``path``, which it creates as long as ``root`` exists.
    Any thread may call it. Methods block, and raise DamagedIndex and StorageError."""

    def __init__(self, disk: Disk, root: str, path: str, budget: RowBudget | None = None) -> None:
        self._budget = budget or RowBudget(sys.maxsize)
        self.view = View((), Memory(b""))
        self._disk = disk
        self._root = root
        self._path = path
        self._keys: KeyRing | None = None
        self._is_loaded = self._is_closed = False
        self._merges: list[_Merge] = []
        """Newer runs are merged first, so that they do not pile up behind a long merge."""
        self._deleted: list[range] = []
        """The open runs whose files someone had deleted at the last flush."""
        self._merging = Lock()
        """Held during a step of a merge, and taken before ``_changing``."""
        self._changing = Lock()
        self._flush_bytes = FLUSH_BYTES

    def open(self, keys: "KeyRing | None") -> None:
        self._keys = keys
        runs: list[Run] = []
        state = b""
        with self._errors():
            stored = filter(None, map(flushes_of, self._file_names()))
            for flushes in sorted(stored, key=lambda each: (each.start, -each.stop)):
                if flushes.stop > _next_flush(runs):
                    run = self._open_run(flushes)
                    if (flushes.start, run.state_before) != (_next_flush(runs), state):
                        raise DamagedIndex(f"the run before {run.blocks.path} is missing")
                    runs.append(run)
                    state = run.state
        self._show(View(tuple(runs), Memory(state)))
        self._is_loaded = True
        with IgnoredOSErrors():
            self._remove_files_except(runs)

    def read(self, query: Callable[[View], T]) -> T:
        """Return the result of ``query`` for the present layers."""
        while not self._is_closed:
            view = self.view
            try:
                return query(view)
            except (OSError, DamagedIndex) as error:
                if isinstance(error, OSError) and is_interruption(error):
                    raise
                if view is self.view and not self._is_closed:
                    with self._errors():
                        raise
        raise self._closed()

    def add(self, new: dict[bytes, bytes], state: State) -> None:
        """Add rows, atomically with ``state``. The caller must not use ``new`` again."""
        # First, so that an error leaves the index as it was.
        if self.view.memory.size_bytes >= self._flush_bytes or self._budget.is_exceeded_by(self):
            self._make_room()
        with self._changing:
            if self._is_closed:
                raise self._closed()
            self.view.memory.add(new, state.encode())
            self._budget.count(self, self.view.memory.size_bytes)
        # Now, because the next rows may take long. They would also raise the error.
        if self._budget.is_exceeded_by(self):
            with suppress(StorageError):
                self.flush()

    def _make_room(self) -> None:
        try:
            self.flush()
        except StorageError:
            if self._flush_bytes >= MAX_MEMORY_BYTES or self._budget.is_exceeded_by(self):
                raise
            self._flush_bytes += FLUSH_BYTES

    def flush(self) -> None:
        """Make all rows durable."""
        with self._changing, self._errors():
            runs, memory = self.view
            # Even an empty index gets a file, by which an import tells that the log has one.
            if self._is_closed or not (memory.size_bytes or (self._is_loaded and not runs)):
                return
            small = [run for run in self._unmerged()[-1:] if _size([run]) < SMALL_RUN_BYTES]
            kept = runs[: len(runs) - len(small)]
            flushes = range(_next_flush(kept), _next_flush(runs) + 1)
            steps = self._write(flushes, kept[-1].state if kept else b"", small, memory)
            with closing(steps):
                self._show(View((*kept, *filter(None, steps)), Memory(memory.state)))
            self._flush_bytes = FLUSH_BYTES
            self._remove(small)
            self._deleted = [run.flushes for run in kept if not self._disk.exists(run.blocks.path)]
        with suppress(StorageError):
            while len(self.view.runs) > _MAX_RUNS and self.needs_merge():
                self.merge_some()

    # -- merges --------------------------------------------------------------------------------

    def needs_merge(self) -> bool:
        return not self._is_closed and bool(self._merges or self._due())

    def is_crowded(self) -> bool:
        """Whether one of the next flushes would do a whole merge."""
        return len(self.view.runs) >= _MAX_RUNS - 2 and self.needs_merge()

    def _unmerged(self) -> Sequence[Run]:
        """The runs after those that are being merged."""
        start = max((_next_flush(each.inputs) for each in self._merges[-1:]), default=0)
        return [run for run in self.view.runs if run.flushes.start >= start]

    def _due(self) -> Sequence[Run]:
        """The runs that should become one now, if any. That also renews their files and keys."""
        runs = self._unmerged()
        key_name = key_for_new_files(self._keys)
        if any(run.blocks.key_name != key_name or run.flushes in self._deleted for run in runs):
            return runs
        newer_bytes = _size(runs)
        for number, run in enumerate(runs):
            newer_bytes -= run.blocks.size_bytes
            if newer_bytes >= _GROWTH * run.blocks.size_bytes:
                return runs[number:]
        return ()

    def merge_some(self, *, of_all: bool = False) -> None:
        """Do one step. With ``of_all``, begin a purge unless a merge is running."""
        with self._merging, self._errors():
            with self._changing:
                inputs = self.view.runs if of_all and not self._merges else self._due()
                if inputs and not self._is_closed:
                    self._merges.append(_Merge(inputs, self._merge(inputs)))
            try:
                merged = next(self._merges[-1].steps) if self._merges else None
                if merged is not None:
                    self._end_merge(merged)
            except BaseException:
                self._abandon_merges()
                raise

    def _merge(self, inputs: Sequence[Run]) -> Generator[Run | None]:
        space = self._disk.space(self._root)
        if space is not None and space.free_bytes < 2 * _size(inputs):
            raise OSError(errno.ENOSPC, "the log needs the rest of the disk")
        flushes = range(inputs[0].flushes.start, _next_flush(inputs))
        return self._write(flushes, inputs[0].state_before, inputs, Memory(inputs[-1].state))

    def _end_merge(self, merged: Run) -> None:
        with self._changing:
            inputs = self._merges.pop().inputs
            runs, memory = self.view
            first = runs.index(inputs[0])
            self._show(View((*runs[:first], merged, *runs[first + len(inputs) :]), memory))
        self._remove([run for run in inputs if run.flushes != merged.flushes])

    def _abandon_merges(self) -> None:
        while self._merges:
            self._merges.pop().steps.close()

    def _write(
        self, flushes: range, state_before: bytes, inputs: Sequence[Run], memory: Memory
    ) -> Generator[Run | None]:
        """Write a run with the rows of ``inputs`` and ``memory`` in steps, and yield it last."""
        view = View(tuple(inputs), memory)
        purged = State.decode(inputs[0].state if inputs else b"")
        purges = not flushes.start and view.state.garbage != purged.garbage
        join: Join = rows.join
        if purges:
            removed = chain(*(each.rows(*rows.names_with(rows.REMOVED)) for each in view.layers))
            join = partial(rows.purge, view.state, RemovedOffsets(removed))
        sources = [*chunks_of_runs(inputs), chunks_of_memory(memory.sorted_names(), memory.values)]
        row_count = sum(run.row_count for run in inputs) + len(memory.values)
        self._make_directory()
        with closing(BlockWriter(self._disk, self._path_of(flushes), self._keys)) as blocks:
            writer = RunWriter(blocks, row_count, _size(inputs))
            yield from merge(sources, writer, join, joins_all=purges)
            writer.finish(state_before, memory.state)
        yield self._open_run(flushes)

    # -- files ---------------------------------------------------------------------------------

    def clear(self) -> None:
        with self._merging, self._changing, self._errors():
            if self._is_closed:
                raise self._closed()
            self._abandon_merges()
            self._show(View((), Memory(b"")))
            self._remove_files_except(())

    def close(self) -> None:
        """Drops the rows in memory."""
        self._is_closed = True
        with self._merging, self._changing:
            self._abandon_merges()
            self._budget.forget(self)
            for run in self.view.runs:
                run.blocks.close()

    def _show(self, view: View) -> None:
        before, self.view = self.view, view
        self._budget.count(self, view.memory.size_bytes)
        for run in before.runs:
            if run not in view.runs:
                run.blocks.close()
        keeps_all = len(view.runs) <= _OPEN_RUNS or self._disk.has_spare_handles()
        with IgnoredOSErrors():
            for run in view.runs if keeps_all else view.runs[:_OPEN_RUNS]:
                run.blocks.keep_open()

    def _path_of(self, flushes: range) -> str:
        return f"{self._path}/{run_name(flushes)}"

    def _open_run(self, flushes: range) -> Run:
        return Run(BlockReader(self._disk, self._path_of(flushes), self._keys), flushes)

    def _make_directory(self) -> None:
        if self._disk.exists(self._root):
            self._disk.make_directory(self._path)

    def _file_names(self) -> list[str]:
        names = self._disk.list_directory(self._path) if self._disk.exists(self._path) else []
        return list(filter(is_run_name, names))

    def _remove(self, runs: Iterable[Run]) -> None:
        for run in runs:
            with IgnoredOSErrors():  # then the next opening does it
                self._disk.remove(run.blocks.path)

    def _remove_files_except(self, runs: Sequence[Run]) -> None:
        kept = {run.blocks.path for run in runs}
        for name in self._file_names():
            if f"{self._path}/{name}" not in kept:
                self._disk.remove(f"{self._path}/{name}")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if is_interruption(error):
                raise
            problem = f"the key index in {self._path} cannot be used"
            if is_full(error):
                raise DiskFull(f"{problem}: {shortage_of(error)}") from error
            raise StorageError(f"{problem}: {error}") from error

    def _closed(self) -> StorageError:
        return StorageError(f"the key index in {self._path} is closed")


def _next_flush(runs: Sequence[Run]) -> int:
    return runs[-1].flushes.stop if runs else 0


def _size(runs: Iterable[Run]) -> int:
    return sum(run.blocks.size_bytes for run in runs)
