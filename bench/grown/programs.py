"""The clients whose stalls are measured. Each has a thread and a connection of its own."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from multiprocessing.connection import Connection
from typing import Final

import quorumlog
from bench.grown.data import JOBS, QUEUE, STORE, TABLE, Sizes
from bench.report import say
from quorumlog import Client, QuorumlogError
from quorumlog.eventstore import NewEvent

_PACE_S: Final = 0.1
_LOSSES: Final = ("lost locks", "lost memberships", "errors")


def run(servers: list[str], sizes: Sizes, parent: Connection) -> None:
    """The main function of a process. It answers each message with the figures since the last."""
    programs = _Programs(servers, sizes)
    while True:
        parent.recv()
        parent.send(programs.take_figures())


class _Programs:
    def __init__(self, servers: list[str], sizes: Sizes) -> None:
        self._servers = servers
        self._sizes = sizes
        self._losses: Counter[str] = Counter()
        programs: dict[str, Callable[[Client], Iterable[object]]] = {
            "producer": self._produce,
            "group": self._commit,
            "queue": self._accept,
            "load and append": self._append,
            "put under a lock": self._put,
            "watch": lambda client: client.table(TABLE).watch(),
        }
        self._progress = {name: [time.monotonic()] for name in programs}
        for name, program in programs.items():
            threading.Thread(target=self._note, args=(name, program), daemon=True).start()

    def take_figures(self) -> dict[str, str]:
        """Waits for the next progress of every program, so that no stall is cut short."""
        now_s, figures = time.monotonic(), {}
        for name, times in self._progress.items():
            while times[-1] <= now_s:
                time.sleep(_PACE_S)
            taken = times[:]
            del times[: len(taken) - 1]
            figures[name] = f"{max(after - before for before, after in pairwise(taken)):.1f} s"
        return figures | {name: str(self._losses.pop(name, 0)) for name in _LOSSES}

    def _note(self, name: str, program: Callable[[Client], Iterable[object]]) -> None:
        client = quorumlog.connect(",".join(self._servers))
        while True:
            try:
                for _ in program(client):
                    self._progress[name].append(time.monotonic())
            except QuorumlogError as error:
                say(f"{name}: {error}")
                self._losses["errors"] += 1
                time.sleep(_PACE_S)

    def _produce(self, client: Client) -> Iterator[None]:
        with client.producer(JOBS) as producer:
            while True:
                producer.send(b"new")
                yield
                time.sleep(_PACE_S)

    def _commit(self, client: Client) -> Iterator[None]:
        def count_loss(partitions: object) -> None:
            self._losses["lost memberships"] += 1

        with client.consumer(
            JOBS, group="readers", start="latest", on_lost=count_loss, auto_commit_s=5
        ) as member:
            for _ in member:
                member.commit()
                yield

    def _accept(self, client: Client) -> Iterator[None]:
        with client.queue(JOBS, QUEUE, ordered=True) as queue:
            for job in queue:
                job.accept()
                yield

    def _append(self, client: Client) -> Iterator[object]:
        store = client.event_store(STORE)
        while True:
            stream = self._sizes.any_stream()
            yield store.append(stream, NewEvent({}, "sent"), expected=store.load(stream).version)
            time.sleep(_PACE_S)

    def _put(self, client: Client) -> Iterator[object]:
        table = client.table(TABLE)
        with table.lock("writer") as held:
            try:
                while held.is_valid:
                    yield table.put(self._sizes.any_key(), b"seen", fencing_token=held.token)
                    time.sleep(_PACE_S)
            finally:
                self._losses["lost locks"] += not held.is_valid
