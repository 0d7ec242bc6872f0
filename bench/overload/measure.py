"""Runs each kind of call against a cluster. Each port gets a new one."""

import asyncio
import gc
import resource
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Final

import uvloop

from bench.figures import Scale
from bench.overload import http_calls, kafka_calls, load, python_calls, stub_calls
from bench.overload.bystander import bystander
from bench.overload.cluster import Node, lead_at_first_node, leader_changes, running_nodes
from bench.overload.load import Call, Kind
from bench.overload.table import Results, Run, cells_of, report_of
from bench.report import Report, error_text, say

KINDS: Final = (*python_calls.KINDS, *stub_calls.KINDS, *http_calls.KINDS, *kafka_calls.KINDS)
CLIENTS: Final = (1, 200)
OFFER_S: Final = 0.8
_CURVE: Final = (1, 2, 5, 10)
_CONNECTING: Final = 20
"""Clients that connect or close at a time, so that this is no overload itself."""


@dataclass(frozen=True)
class Plan:
    kinds: Sequence[Kind]
    clients: Sequence[int]
    multiples: Sequence[int]
    """If empty, the curve for the kinds that have one, and its last point for the others."""
    offer_s: float


def measure_overload(directory: Path, scale: Scale) -> Report:
    return report_of(measure(directory, Plan(KINDS, CLIENTS, (), OFFER_S * scale.factor)), scale)


def measure(directory: Path, plan: Plan) -> Results:
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    results = Results()
    for port, kinds in groupby(plan.kinds, lambda kind: kind.port):
        with running_nodes(directory / port) as nodes, bystander(nodes) as losses:
            uvloop.run(_Port(plan, nodes, losses, results).measure(list(kinds)))
    return results


@dataclass(frozen=True)
class _Port:
    plan: Plan
    nodes: list[Node]
    losses: Callable[[], set[str]]
    results: Results

    async def measure(self, kinds: list[Kind]) -> None:
        for kind in kinds:
            for count in self.plan.clients:
                stacks = [AsyncExitStack() for _ in range(min(count, _CONNECTING))]
                # With a task for each call, the collector would slow the generator as load grows.
                gc.disable()
                try:
                    await lead_at_first_node(self.nodes)
                    await self._run(kind, await self._connect(kind, count, stacks))
                except Exception as error:
                    self.results.failures.append(f"{kind.name} from {count}: {error_text(error)}")
                    say(self.results.failures[-1])
                finally:
                    await asyncio.gather(*(it.aclose() for it in stacks), return_exceptions=True)
                    gc.enable()
                    gc.collect()

    async def _connect(self, kind: Kind, count: int, stacks: list[AsyncExitStack]) -> list[Call]:
        async def connect(stack: AsyncExitStack) -> Call:
            client = await kind.connect(stack, self.nodes, count)
            await load.warm_up(client)
            return client

        clients = [await connect(stacks[0])]
        while len(clients) < count:
            clients += await asyncio.gather(*map(connect, stacks[: count - len(clients)]))
        return clients

    async def _run(self, kind: Kind, clients: list[Call]) -> None:
        normal_s = await load.normal_latency_s(clients[0])
        # The search for the best rate can overload too, so it counts for the first run.
        before = await asyncio.to_thread(leader_changes, self.nodes)
        best = await load.best_rate(clients, min(self.plan.offer_s, OFFER_S))
        if not best:
            raise RuntimeError("no call succeeded in the search for the best rate")
        for multiple in self.plan.multiples or (_CURVE if kind.has_curve else _CURVE[-1:]):
            outcomes = await load.offer(clients, multiple * best, self.plan.offer_s)
            recovery_s = await load.recovery_s(clients[0], normal_s, outcomes)
            after = await asyncio.to_thread(leader_changes, self.nodes)
            elections = max(new - old for new, old in zip(after, before, strict=True))
            before = after
            lost = self.losses()
            run = Run(kind, len(clients), multiple, best, outcomes, elections, lost, recovery_s)
            self.results.runs.append(run)
            say(", ".join(f"{title}: {cell}" for title, cell in cells_of(run).items()))
