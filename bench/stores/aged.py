"""An old event store on one node: what it has written, and what searches and a lost index cost."""

import argparse
import asyncio
import hashlib
import shutil
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Final
from uuid import uuid4

import uvloop

import quorumlog
from bench.figures import FULL, Scale, in_turns, median_ratio, microseconds, three_digits
from bench.markdown import markdown_table
from bench.peers.processes import cpu_s, peak_memory_bytes, wait_until_idle, written_bytes
from bench.report import Report, heading, say
from bench.servers import killed_at_the_end
from bench.stores.commands import (
    LAST_MERGE_S,
    PER_STREAM,
    TYPE,
    check_loaded,
    load_and_append,
    run_commands,
)
from examples.local_cluster import LocalCluster, NodeProcess
from quorumlog.eventstore import NewEvent

_SIZES: Final = (200_000, 2_000_000)
_PER_BATCH: Final = 100
_RARE_TYPE_EVERY: Final = 10_000
_RARE_PREFIX_EVERY: Final = 1_000
_CALLERS: Final = 32
_COMMANDS: Final = 10_000
"""Of all rounds together."""
_TIMEOUT_S: Final = 3600.0
_DATA: Final = {"amount": 1, "note": "parcel left the depot at the usual time" * 3}
_GOALS: Final = (
    "Goals: a rare type or prefix at most 0.01 x a replay. With 10,000,000 events, a command at "
    "most 1.5 x that with 200,000, and at most 512 MiB\n"
)


def measure_aged_store(directory: Path, scale: Scale) -> Report:
    return _report(directory, [scale.count(size, _PER_BATCH) for size in _SIZES], scale)


def _report(
    directory: Path, sizes: Sequence[int], scale: Scale, only_commands: bool = False
) -> Report:
    with ExitStack() as stack:
        stores = []
        for number, events in enumerate(sizes):
            cluster = LocalCluster(directory / str(number), 1)
            store = _Store(stack.enter_context(killed_at_the_end(cluster)).nodes[0], events)
            store.fill(scale)
            if not only_commands:
                store.search()
            stores.append(store)
        runs = (partial(store.command_s, scale.repeats) for store in stores)
        times_s = in_turns(scale.repeats, *runs)
        for store, each in zip(stores, times_s, strict=True):
            cost = f"{microseconds(median(each))}; {median_ratio(each, times_s[0]):.2f} x"
            store.cells[f"A command with {_CALLERS} callers, in the node"] = cost
            store.cells["Peak memory of the node"] = store.peak_memory()
            if not only_commands:
                store.rebuild()
    table = markdown_table(
        ["", *(f"{events:,} events" for events in sizes)],
        [[what, *(store.cells[what] for store in stores)] for what in stores[0].cells],
    )
    return Report(f"{heading(replace(scale, repeats=1))}\n\n{table}", goals=_GOALS)


class _Store:
    """Its steps add their figures to ``cells``."""

    def __init__(self, node: NodeProcess, events: int) -> None:
        self.cells: dict[str, str] = {}
        self._node = node
        self._events = events
        self._streams = events // PER_STREAM
        self._commands = min(_COMMANDS, self._streams - 1)
        self._unused = map(_name, Random(1).sample(range(self._streams), self._commands + 1))

    def fill(self, scale: Scale) -> None:
        say(f"importing {self._events:,} events")
        uvloop.run(self._import())
        wait_until_idle([self._node.pid], LAST_MERGE_S * scale.factor)
        written = written_bytes(self._node.pid)
        log = sum(path.stat().st_size for path in self._node.data.glob("groups/*/*.log"))
        cell = f"{three_digits(written / 1e6)} MB; {written / log:.1f} x the log"
        self.cells["Written by the import"] = cell

    async def _import(self) -> None:
        starts = iter(range(0, self._events, _PER_BATCH))
        async with quorumlog.AsyncClient(self._node.listen, request_timeout_s=_TIMEOUT_S) as client:
            store = client.event_store("orders")

            async def append() -> None:
                for start in starts:
                    await store.append_batch([self._event(start + n) for n in range(_PER_BATCH)])

            # With two, the client encodes a batch while the node stores the other.
            await asyncio.gather(append(), append())
            await store.load("absent")  # waits for the index

    def search(self) -> None:
        refunds = len(range(0, self._events, _RARE_TYPE_EVERY))
        invoices = len(range(0, self._streams, _RARE_PREFIX_EVERY)) * PER_STREAM
        self._cache_files()
        replay_s = self._read_s(self._events)
        self.cells["Replay"] = f"{replay_s:.2f} s"
        for what, read_s in {
            "A rare type": self._read_s(refunds, types=["refunded"]),
            "A rare prefix": self._read_s(invoices, prefix="invoice-"),
            "A common type": self._read_s(self._events - refunds, types=[TYPE]),
            "A common prefix": self._read_s(self._events - invoices, prefix="order-"),
        }.items():
            self.cells[what] = f"{read_s:.2f} s; {read_s / replay_s:.3f} x the replay"

    def command_s(self, rounds: int) -> float:
        async def run() -> float:
            streams = list(islice(self._unused, self._commands // rounds))
            async with quorumlog.AsyncClient(self._node.listen) as client:
                command = partial(load_and_append, client.event_store("orders"))
                return (await run_commands(command, streams, _CALLERS, [self._node.pid])).servers_s

        wait_until_idle([self._node.pid])
        self._cache_files()
        return uvloop.run(run())

    def _cache_files(self) -> None:
        """A virtual machine may drop idle pages of the page cache although it has free memory."""
        for path in filter(Path.is_file, self._node.data.rglob("*")):
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                while file.read(1 << 20):
                    pass

    def rebuild(self) -> None:
        self._node.terminate()
        shutil.rmtree(self._node.data / "key-indexes")
        began_s = time.perf_counter()
        self._node.start()
        self._node.wait_serving()
        with quorumlog.Client(self._node.listen, request_timeout_s=_TIMEOUT_S) as client:
            loaded = client.event_store("orders").load(next(self._unused))
            check_loaded(event.data for event in loaded.events)
        self.cells["A start without the index"] = (
            f"{cpu_s([self._node.pid]):.1f} s; serves after {time.perf_counter() - began_s:.1f} s; "
            f"{self.peak_memory()}"
        )

    def peak_memory(self) -> str:
        return f"{peak_memory_bytes(self._node.pid) / 2**20:.0f} MiB"

    def _event(self, number: int) -> tuple[str, NewEvent]:
        kind = TYPE if number % _RARE_TYPE_EVERY else "refunded"
        return _name(number % self._streams), NewEvent(_DATA, kind, id=uuid4())

    def _read_s(self, expected: int, **selection: Any) -> float:
        """The CPU time of the node and the client."""
        with quorumlog.Client(self._node.listen, request_timeout_s=_TIMEOUT_S) as client:
            store = client.event_store("orders")
            store.load("absent")  # connects
            before_s = cpu_s([self._node.pid]) + time.process_time()
            found = sum(1 for event in store.read_all(0, **selection) if event.data)
            if found != expected:
                raise RuntimeError(f"{selection} selects {found} events instead of {expected}")
            return time.process_time() + cpu_s([self._node.pid]) - before_s


def _name(stream: int) -> str:
    prefix = "order-" if stream % _RARE_PREFIX_EVERY else "invoice-"
    return prefix + hashlib.blake2s(b"%d" % stream, digest_size=16).hexdigest()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.stores.aged", description=__doc__)
    parser.add_argument("events", type=int, nargs="+", help="the size of each store")
    parser.add_argument("--only-commands", action="store_true", help="skip searches and rebuilds")
    options = parser.parse_args()
    sizes = [FULL.count(events, _PER_BATCH) for events in options.events]
    Path(".run").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=".run") as directory:
        report = _report(Path(directory), sizes, FULL, options.only_commands)
    print(report.text, report.goals, sep="\n")


if __name__ == "__main__":
    main()
