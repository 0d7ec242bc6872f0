"""Threads read streams while one thread changes them. Each answer must be a state that its stream
had between the beginning and the end of the call."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random
from threading import Event
from typing import NamedTuple

from quorumlog import OffsetOutOfRange
from support.scanned_stores import History, rows_of

STREAMS = {"busy": 10, "a": 1, "order-1": 1}


class StatesOfStreams(History):
    """``states`` has the events of each stream after each change."""

    def __init__(self, journal):
        super().__init__(journal)
        self.states = [self._state()]

    def note(self, *fact):
        super().note(*fact)
        self.states.append(self._state())

    def _state(self):
        return {stream: self.events_of(stream) for stream in STREAMS}


@dataclass
class Folded:
    """An aggregate that shows which events it has."""

    positions: list[int] = field(default_factory=list)

    def apply(self, event):
        self.positions.append(event.position)


class Answer(NamedTuple):
    """``is_cut``: the iterator has raised OffsetOutOfRange after ``positions``."""

    call: str
    stream: str
    positions: list[int]
    is_cut: bool = False

    def fits(self, state, later_states):
        whole = [row.position for row in state]
        if self.call == "read back":
            whole.reverse()
        count = len(self.positions)
        if self.positions != whole[:count]:
            return False
        if count == len(whole) and not self.is_cut:
            return True
        if not (self.is_cut or self.call == "read back"):
            return False
        # Only a deletion that has reached the reader may end it early.
        reached = set(whole[max(count - self.is_cut, 0) : count + 1])
        return any(not reached <= {row.position for row in later} for later in later_states)


class Reader:
    def __init__(self, store, history, rng):
        self._store = store
        self._history = history
        self._rng = rng
        self._aggregates = self._new_aggregates()
        self._answers = {}
        """Each different one, with the numbers of the states that it may show."""
        self._rows = set()

    def run(self, stop):
        rng, states = self._rng, self._history.states
        while not stop.is_set():
            [stream] = rng.choices(list(STREAMS), list(STREAMS.values()))
            read = rng.choice([self._load, self._read, self._read_back, self._fold])
            first = len(states) - 1
            answer = read(stream)
            # The next state may be that of a change which is not acknowledged yet.
            numbers = range(first, len(states) + 1)
            self._answers[repr(answer), numbers] = answer

    def check(self):
        for (_, numbers), answer in self._answers.items():
            states = self._history.states[numbers.start : numbers.stop]
            states = [state[answer.stream] for state in states]
            assert any(answer.fits(state, states[at + 1 :]) for at, state in enumerate(states)), (
                f"{answer} is none of {[[row.position for row in state] for state in states]}"
            )
        written = {row for state in self._history.states for it in state.values() for row in it}
        assert self._rows <= written

    def _positions_of(self, events):
        rows = rows_of(events)
        self._rows.update(rows)
        return [row.position for row in rows]

    def _load(self, stream):
        loaded = self._store.load(stream)
        assert not loaded.events or loaded.version == loaded.events[-1].version
        return Answer("load", stream, self._positions_of(loaded.events))

    def _read(self, stream):
        events = []
        try:
            for event in self._store.read(stream):
                events.append(event)
        except OffsetOutOfRange:
            return Answer("read", stream, self._positions_of(events), is_cut=True)
        return Answer("read", stream, self._positions_of(events))

    def _read_back(self, stream):
        events = self._store.read(stream, reverse=True)
        return Answer("read back", stream, self._positions_of(events))

    def _fold(self, stream):
        if self._rng.random() < 0.3:
            self._aggregates = self._new_aggregates()  # which has no states in memory
        return Answer("fold", stream, list(self._aggregates.load(stream).state.positions))

    def _new_aggregates(self):
        return self._store.aggregates(
            Folded, Folded.apply, version=1, snapshot_every=16, allow_truncated=True
        )


@contextmanager
def concurrent_reads(scanned, journal, seeds):
    """One reader for each seed runs during the block, in which ``scanned`` changes the streams."""
    history = scanned.history = StatesOfStreams(journal)
    readers = [Reader(scanned.store, history, Random(seed)) for seed in seeds]
    stop = Event()
    with ThreadPoolExecutor(len(readers)) as threads:
        running = [threads.submit(reader.run, stop) for reader in readers]
        try:
            yield
        finally:
            stop.set()
    scanned.history = History(journal)
    for reader, future in zip(readers, running, strict=True):
        future.result()
        reader.check()
