"""What a process keeps of objects that it has closed, or dropped without closing them.

    python -m bench.leaks [--count 10000] [--all] [PATTERN ...]

A case such as ``watch/asyncio/dropped`` creates and uses its object many times, beside a client
that stays open. The node has its own process. The command fails if any case grows. Needs Linux.
"""

import argparse
import asyncio
import gc
import inspect
import itertools
import multiprocessing
import os
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, Final, cast

import quorumlog
from quorumlog.eventstore import NewEvent
from quorumlog.testing import Cluster

_TOPIC: Final = "records"
_SETTLE_S: Final = 10.0
"""Timeout for dropped objects, which close in the background."""
_NUMBERS: Final = itertools.count()


async def _result(value: Any) -> Any:
    """Lets a case serve both the synchronous and the asyncio API."""
    return await value if inspect.isawaitable(value) else value


async def _first(items: Any) -> Any:
    return await anext(aiter(items)) if hasattr(items, "__aiter__") else next(iter(items))


@dataclass(frozen=True)
class Scene:
    """What the objects of a case are made from."""

    address: str
    folder: Path
    is_async: bool
    client: Any = None

    def call(self, function: str, argument: object) -> Any:
        """Call a function of ``quorumlog``, or its asyncio twin."""
        return getattr(quorumlog, f"{function}_async" if self.is_async else function)(argument)

    def new_name(self) -> str:
        return f"name-{next(_NUMBERS)}"

    def new_path(self) -> Path:
        return self.folder / self.new_name()


@dataclass(frozen=True)
class Kind:
    """How to create and use one kind of object."""

    create: Callable[[Scene], Any]
    use: Callable[[Any], Any] = lambda _: None


def _list_topics(client: Any) -> Any:
    return client.list_topics()


def _poll(member: Any) -> Any:
    return member.getmany(timeout_s=0.01)


KINDS: Final = {
    "client": Kind(lambda s: s.call("connect", s.address), _list_topics),
    "memory-client": Kind(lambda s: s.call("connect", "memory:"), _list_topics),
    "file-client": Kind(lambda s: s.call("connect", s.folder / "shared"), _list_topics),
    "producer": Kind(lambda s: s.client.producer("output"), lambda it: it.send(b"value")),
    "consumer": Kind(lambda s: s.client.consumer(_TOPIC), _first),
    "multi-topic": Kind(lambda s: s.client.consumer([_TOPIC]), _first),
    "group": Kind(lambda s: s.client.consumer(_TOPIC, group="readers", auto_commit_s=5), _poll),
    "queue": Kind(lambda s: s.client.queue(_TOPIC, group="workers"), lambda it: it.open()),
    "table": Kind(lambda s: s.client.table("rows"), lambda it: it.get("key")),
    "watch": Kind(lambda s: s.client.table("rows").watch(start_revision=1), _first),
    "lease": Kind(lambda s: s.client.table("leases").lease(ttl_s=10)),
    "lock": Kind(lambda s: s.client.lock(s.new_name()).acquire()),
    "event-store": Kind(lambda s: s.client.event_store("events"), lambda it: it.load("stream")),
    "subscription": Kind(lambda s: s.client.event_store("events").subscribe(0), _first),
    "log": Kind(lambda s: s.call("open", s.new_path()), lambda it: it.append(b"value")),
    "embedded-store": Kind(
        lambda s: s.call("open_event_store", s.new_path()), lambda it: it.load("stream")
    ),
    "embedded-tables": Kind(
        lambda s: s.call("open_tables", s.new_path()), lambda it: it.table("rows").put("key", b"")
    ),
}
_STAY_OPEN: Final = (
    "producer/asyncio/dropped",
    "consumer/asyncio/dropped",
    "multi-topic/asyncio/dropped",
    "queue/asyncio/dropped",
    "lease/*/dropped",
    "lock/*/dropped",
    "log/*/dropped",
    "embedded-store/*/dropped",
    "embedded-tables/asyncio/dropped",
)
"""A program has to close these (see the README of ``client``), so they run only with ``--all``."""


def _matches(case: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch(case, pattern) for pattern in patterns)


_ALL_CASES: Final = [
    f"{kind}/{api}/{ending}"
    for kind in KINDS
    for api in ("sync", "asyncio")
    for ending in ("closed", "dropped")
]
CASES: Final = [case for case in _ALL_CASES if not _matches(case, _STAY_OPEN)]


def prepare(address: str) -> None:
    """Create what the cases read."""
    with quorumlog.connect(address) as client:
        for topic in (_TOPIC, "output"):
            client.create_topic(topic)
        with client.producer(_TOPIC) as producer:
            producer.send(b"value")
        client.table("rows").put("key", b"value")
        client.event_store("events").append("stream", NewEvent({}, "created"))


def census() -> Counter[str]:
    """Count the threads, the descriptors, and the live objects of each type, such as tasks."""
    gc.collect()
    counts = Counter(type(each).__name__ for each in gc.get_objects() if _is_counted(each))
    counts["threads"] = threading.active_count()
    counts["descriptors"] = len(os.listdir("/dev/fd"))
    return counts


def _is_counted(value: object) -> bool:
    """Skip what Python and its libraries keep in bounded caches. A leak of only such objects shows
    in the resident memory."""
    kind = type(value)
    if issubclass(kind, asyncio.TimerHandle):
        return not cast(asyncio.TimerHandle, value).cancelled()
    return str(kind.__module__).startswith(("quorumlog", "grpc", "asyncio", "_asyncio", "uvloop"))


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@dataclass(frozen=True)
class Growth:
    """The result of a case."""

    leaked: dict[str, int]
    """The entries of :func:`census` that have grown by at least one for every two objects."""
    resident_bytes: int
    first_half_cpu_s: float
    second_half_cpu_s: float


def measure(case: str, address: str, folder: Path, count: int, settle_s: float) -> Growth:
    """Run ``case`` ``count`` times, after a warm-up. The census counts all objects of a process, so
    the case gets its own."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(_run, (case, address, folder, count, settle_s))


def _run(case: str, address: str, folder: Path, count: int, settle_s: float) -> Growth:
    return asyncio.run(_measure(case, address, folder, count, settle_s))


async def _measure(case: str, address: str, folder: Path, count: int, settle_s: float) -> Growth:
    kind, api, ending = case.split("/")
    scene = Scene(address, folder, api == "asyncio")
    async with AsyncExitStack() as stack:
        client = await _enter(stack, scene.call("connect", address))
        await _result(client.list_topics())
        scene = replace(scene, client=client)
        lasting = _client_threads()

        async def cpu_s_of(times: int) -> float:
            began_s = time.process_time()
            for _ in range(times):
                await _use_once(KINDS[kind], scene, closes=ending == "closed")
                # Clients whose closes overlap would each leave an idle event loop.
                for thread in _client_threads() - lasting if kind == "client" else ():
                    thread.join(settle_s)
            return time.process_time() - began_s

        await cpu_s_of(max(count // 10, 10))
        before, before_bytes = census(), _resident_bytes()
        first_s, second_s = await cpu_s_of(count // 2), await cpu_s_of(count // 2)
        leaked = await _lasting_growth(before, count // 2, settle_s)
        return Growth(leaked, _resident_bytes() - before_bytes, first_s, second_s)


def _client_threads() -> set[threading.Thread]:
    return {each for each in threading.enumerate() if each.name == "quorumlog-client"}


async def _enter(stack: AsyncExitStack, made: Any) -> Any:
    if hasattr(made, "__aenter__"):
        return await stack.enter_async_context(made)
    return stack.enter_context(made) if hasattr(made, "__enter__") else made


async def _use_once(kind: Kind, scene: Scene, *, closes: bool) -> None:
    made = await _result(kind.create(scene))
    async with AsyncExitStack() as stack:
        await _result(kind.use(await _enter(stack, made) if closes else made))


async def _lasting_growth(before: Counter[str], least: int, settle_s: float) -> dict[str, int]:
    deadline_s = time.monotonic() + settle_s
    while True:
        grown = {name: more for name, more in (census() - before).most_common() if more >= least}
        if not grown or time.monotonic() > deadline_s:
            return grown
        await asyncio.sleep(0.2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="PATTERN")
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--all", action="store_true", help="also drop objects that stay open")
    arguments = parser.parse_args()
    known = _ALL_CASES if arguments.all else CASES
    cases = [case for case in known if _matches(case, arguments.patterns)]
    if not cases:
        parser.error(f"no case matches: choose from {', '.join(known)}")
    has_leaks = False
    with tempfile.TemporaryDirectory() as folder, Cluster(nodes=1) as cluster:
        address = cluster.servers[0]
        prepare(address)
        print(f"{'case':32} {'growth':>12}  CPU time of each half")
        for case in cases:
            growth = measure(case, address, Path(folder), arguments.count, _SETTLE_S)
            has_leaks |= bool(growth.leaked)
            print(
                f"{case:32} {growth.resident_bytes // 1024:8} KiB "
                f"{growth.first_half_cpu_s:7.2f} s {growth.second_half_cpu_s:7.2f} s ",
                growth.leaked or "flat",
                flush=True,
            )
    sys.exit(has_leaks)


if __name__ == "__main__":
    main()
