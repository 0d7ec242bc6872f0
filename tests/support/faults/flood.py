"""Flood three nodes with ten times the stub calls that they can carry: ``make flood``.

Meanwhile one Python client keeps working, and a new one begins every few seconds. They have their
default settings. The exit code is 1 if a leader has changed, or a client has failed.
"""

import argparse
import asyncio
import gc
import multiprocessing
import statistics
import sys
import tempfile
import time
from collections import Counter
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from threading import Thread
from typing import Final

import uvloop

from bench.markdown import markdown_table
from bench.overload import load, stub_calls
from bench.overload.cluster import JOBS, READ, STORE, TABLE, WRITTEN, running_nodes
from quorumlog import AsyncClient, Client, QuorumlogError
from quorumlog.eventstore import NewEvent
from quorumlog.protocol._pb import plain_pb2
from support.proxies import PROXIES, running_proxy, unreachable

_STUBS: Final = 20
_MULTIPLE: Final = 10
_NEW_CLIENT_S: Final = 5.0
_PACE_S: Final = 0.5
_TTL_S: Final = 10.0

_BATCH: Final = plain_pb2.AppendRequest(topic=WRITTEN, records=[{"value": b"v"}] * 500)
KINDS: Final = (
    # One process cannot make ten times as many of the smaller calls as a node can serve.
    stub_calls.kind_of("append-batch", "/quorumlog.v1.Records/Append", lambda _: _BATCH),
    *stub_calls.KINDS,
)


@dataclass
class Visits:
    """The durations of the successful ones, and the errors of the others."""

    durations_s: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)

    def make(self, visit, *arguments):
        began_s = time.monotonic()
        try:
            visit(*arguments)
            self.durations_s.append(time.monotonic() - began_s)
        except (QuorumlogError, TimeoutError) as error:
            self.errors[f"{type(error).__name__}: {error}"] += 1

    def __str__(self):
        times_s = self.durations_s or [0.0]
        return (
            f"{len(self.durations_s)} of {len(self.durations_s) + self.errors.total()}, "
            f"median {statistics.median(times_s):.1f} s, longest {max(times_s):.1f} s"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    kinds = {kind.call: kind for kind in KINDS}
    parser.add_argument("--proxy", choices=PROXIES, help="all clients reach only this proxy")
    parser.add_argument(
        "--calls", choices=kinds, nargs="+", default=["append-batch"], help="of stubs"
    )
    parser.add_argument("--seconds", type=float, default=60.0, help="how long the flood lasts")
    parser.add_argument("--directory", type=Path, help="keep the nodes' files and logs there")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="flood-") as directory:
        chosen = [kinds[name] for name in options.calls]
        figures, failures = measure(
            options.directory or Path(directory), chosen, options.proxy, options.seconds
        )
    print(markdown_table(["what", "measured"], list(figures.items())), *failures, sep="\n")
    sys.exit(bool(failures))


def measure(directory, kinds, proxy, seconds):
    """Return the figures by name, and what has gone wrong."""
    with ExitStack() as stack:
        nodes = stack.enter_context(running_nodes(directory))
        servers, hidden = [node.grpc for node in nodes], []
        if proxy:
            checked = [node.http for node in nodes]
            address = stack.enter_context(running_proxy(proxy, servers, http_addresses=checked))
            servers, hidden = [address], servers
        context = multiprocessing.get_context("spawn")
        pipe, theirs = context.Pipe()
        process = context.Process(target=_run_clients, args=(servers, hidden, theirs))
        process.start()
        stack.callback(process.join)
        stack.callback(process.kill)
        theirs.close()
        pipe.recv()
        won = _logged(directory, "leadership_won")
        entry = replace(nodes[0], grpc=servers[0])
        best, outcomes = uvloop.run(_flood(kinds, entry, seconds, pipe))
        visits = pipe.recv()
        changes = _logged(directory, "leadership_won") - won
        blamed = _logged(directory, "node_unreachable")
    others = outcomes.errors + Counter(refused=outcomes.refused)
    figures = {
        "best rate of the stubs": f"{best:,.0f}/s",
        "offered": f"{outcomes.begun / outcomes.offered_s / best:.1f} x for {seconds:g} s",
        "completed": f"{outcomes.rate / best:.2f} x",
        "other outcomes": ", ".join(f"{number:,} {name}" for name, number in others.items()),
        "elections and leader moves": str(changes),
        "reports of an unreachable node": str(blamed),
    } | {name: str(each) for name, each in visits.items()}
    failures = [f"{name}: {error}" for name, each in visits.items() for error in each.errors]
    if changes or blamed:
        failures.append("the nodes took a busy one for failed")
    return figures, failures


def _logged(directory, event):
    return sum(path.read_text().count(f'"{event}"') for path in directory.glob("*/output.log"))


async def _flood(kinds, entry, seconds, pipe):
    gc.disable()  # with a task for each call, the collector would slow the flood down
    async with AsyncExitStack() as stack:
        stack.callback(gc.enable)
        stubs = [await kind.connect(stack, [entry], _STUBS) for kind in (kinds * _STUBS)[:_STUBS]]
        for stub in stubs:
            await load.warm_up(stub)
        best = await load.best_rate(stubs, min(seconds, 2.0))
        pipe.send(seconds)
        return best, await load.offer(stubs, _MULTIPLE * best, seconds)


def _run_clients(servers, hidden, pipe):
    """In a process of their own, so that they do not wait for the event loop of the flood."""
    running, synchronous, asynchronous, holding = Visits(), Visits(), Visits(), Visits()
    with unreachable(hidden), Client(*servers) as client:
        _visit(client)
        _visit_new(servers)  # creates the queue, whose first election would count
        pipe.send("ready")
        end_s = pipe.recv() + time.monotonic()

        def keep_visiting():
            while time.monotonic() < end_s:
                running.make(_visit, client)
                time.sleep(_PACE_S)  # a steady client, not a second flood

        threads = [
            Thread(target=keep_visiting),
            Thread(target=holding.make, args=(_hold, client, end_s)),
        ]
        for thread in threads:
            thread.start()
        for number in count():
            # The new clients are spread over the flood, and none starts after it.
            time.sleep(min(_NEW_CLIENT_S, max(end_s - time.monotonic(), 0) / 2))
            if number > 1 and time.monotonic() + _NEW_CLIENT_S >= end_s:
                break
            visits, visit = (
                (asynchronous, _visit_async) if number % 2 else (synchronous, _visit_new)
            )
            threads.append(Thread(target=visits.make, args=(visit, servers)))
            threads[-1].start()
        for thread in threads:
            thread.join()
    pipe.send(
        {
            "rounds of the running client": running,
            "its lock held throughout": holding,
            "new synchronous clients": synchronous,
            "new asyncio clients": asynchronous,
        }
    )


def _hold(client, end_s):
    with client.table(TABLE).lock("held", ttl_s=_TTL_S) as held:
        time.sleep(max(end_s - time.monotonic(), 0))  # the lock has to last the whole flood
        if not held.is_valid:
            raise TimeoutError("the lock was lost")


def _visit(client):
    client.describe_topic(WRITTEN)
    with client.producer(WRITTEN) as producer:
        producer.send(b"v")
    with client.consumer(READ) as consumer:
        next(consumer)
    client.table(TABLE).put("visited", b"v")
    client.event_store(STORE).append("visits", NewEvent(1, "Visited"))


def _visit_new(servers):
    with Client(*servers) as client:
        _visit(client)
        with client.queue(JOBS, group="visitors") as queue:
            next(queue).accept()


def _visit_async(servers):
    async def visit():
        async with AsyncClient(*servers) as client:
            await client.describe_topic(WRITTEN)
            async with client.producer(WRITTEN) as producer:
                await producer.send(b"v")
            await client.table(TABLE).put("visited", b"v")
            await client.event_store(STORE).append("visits", NewEvent(1, "Visited"))
            async with client.queue(JOBS, group="visitors") as queue:
                await (await anext(queue)).accept()

    asyncio.run(visit())


if __name__ == "__main__":
    main()
