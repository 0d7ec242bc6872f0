"""Clients of an event store whose decisions compete (:mod:`support.history.decisions`)."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final
from unittest.mock import patch

from quorumlog.client.client import AsyncClient
from quorumlog.errors import QueryConflict, QuorumlogError
from quorumlog.eventstore import AppendedEvents, commands
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.key_index import query_read, recent
from quorumlog.log.key_index.reading import decode_versioned
from quorumlog.log.key_index.truncation import truncation_of
from sim.history import GroupHistory, Violation
from sim.loop import SimLoop
from sim.process import Process
from sim.rpc import RpcFabric
from sim.swarm import Swarm, rng_for
from support.history.deciders import Decider
from support.history.decisions import Anomaly, FinalLog, History, Span

DECISION_SEEDS: Final = range(38_000_000, 39_000_000)
"""Only these seeds have decisions."""
DECISION_TOPIC: Final = "decisions"

_BURSTS: Final = 25
"""The maximum number for a client."""
_TIMEOUT_S: Final = 2.0


def with_decisions(drawn: Swarm) -> Swarm:
    """Add the deciders, and reduce the other clients, which would only cost time."""
    rng = rng_for(drawn.seed, "decisions")
    return replace(
        drawn,
        deciders=rng.choice((2, 3, 4)),
        decision_cleanup=rng.choice(("", "", "scavenge", "retention")),
        tiers=rng.random() < 0.2,
        producers=1,
        records_per_producer=10,
        consumers=1,
        partitions=1,
        surveyors=0,
        holders=0,
        keyed=0,
        recreates_topic=False,
    )


class Decisions:
    """``swarm.deciders`` clients. Each is a process."""

    def __init__(
        self,
        swarm: Swarm,
        loop: SimLoop,
        fabric: RpcFabric,
        addresses: Sequence[str],
        log: Callable[[], GroupHistory],
    ) -> None:
        """``log`` returns the history of the topic's only partition."""
        self.names = [f"decider-{number}" for number in range(swarm.deciders)]
        self._swarm = swarm
        self._loop = loop
        self._client = partial(fabric.new_client, addresses)
        self._log = log
        self._history = History()
        self._final = FinalLog()
        self._is_over = False
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def topics(self) -> dict[str, dict[str, Any]]:
        """The topics that every node must know before the clients start, with their settings."""
        config: dict[str, Any] = {"key_index": True}
        if self._swarm.decision_cleanup == "scavenge":
            config |= {"cleanup": "scavenge", "min_compaction_lag_ms": 0}
            config |= {"max_compaction_lag_ms": 200}
        elif self._swarm.decision_cleanup == "retention":
            config["retention_records"] = 30
        return {DECISION_TOPIC: config} if self.names else {}

    @contextmanager
    def seeded_modules(self) -> Iterator[None]:
        """Seed the pauses after conflicts. Most seeds also lower limits that a short run would not
        reach, so that loads have several pages, and leaders forget deletions."""
        rng = rng_for(self._swarm.seed, "decision limits")
        with ExitStack() as stack:
            if self.names:
                for module, name, value in (
                    (commands, "SystemRandom", lambda: rng),
                    (query_read, "MAX_PAGE_RECORDS", rng.choice((5, 16, 1000))),
                    (recent, "_MAX_DELETIONS", rng.choice((2, 1000))),
                ):
                    stack.enter_context(patch.object(module, name, value))
            yield

    def start(self) -> None:
        if self.names:
            self._follow(self._log())
        for name in self.names:
            process = Process(name)
            self._tasks.append(self._loop.spawn(process, self._work(process), "decisions"))

    async def finish(self) -> None:
        """Wait until each client has made one more decision."""
        self._is_over = True
        if self._tasks:
            await asyncio.wait(self._tasks)

    def check(self) -> None:
        """Check the history after everything was committed. Raises Violation."""
        try:
            self._history.check(self._final)
        except Anomaly as anomaly:
            raise Violation(str(anomaly)) from anomaly

    def counts(self) -> dict[str, int]:
        return dict(Counter(_kind_of(call.outcome) for call in self._history.calls))

    def _follow(self, log: GroupHistory) -> None:
        """Add each committed batch to the final log. Its index is its tick."""
        final, earlier = self._final, log.on_commit

        def on_commit(batch: Batch) -> None:
            earlier(batch)
            header = batch.header
            if header.kind is Kind.RECORDS:
                for record in decode_versioned(header, batch.body):
                    final.add(header.index, record, record.version)
            elif header.kind is Kind.COMMAND and (truncation := truncation_of(batch.body)):
                final.truncate(header.index, truncation.key.decode(), truncation.before_offset)
            elif header.kind is Kind.COMMAND:
                final.expire(header.index, log.first_offset)

        log.on_commit = on_commit

    def _now(self) -> Span:
        return Span(len(self._log().committed), len(self._log().committed))

    async def _work(self, process: Process) -> None:
        swarm = self._swarm
        rng = rng_for(swarm.seed, f"{process.name}/latency")
        deletions = rng_for(swarm.seed, "deleted streams").choice((0.0, 0.1, 0.3))
        async with self._client(process, rng, _TIMEOUT_S) as client:
            store = client.event_store(DECISION_TOPIC)
            decider = Decider(process.name, store, self._history, rng, self._now, deletions, True)
            for _ in range(_BURSTS):
                if self._is_over:
                    break
                await decider.burst()
                if swarm.decision_cleanup == "retention" and rng.random() < 0.3:
                    await self._trim(client, rng.randrange(6))
                await asyncio.sleep(rng.uniform(0, swarm.fault_duration_s / _BURSTS))
            while not self._is_over:
                await asyncio.sleep(0.1)
            await decider.succeed()

    async def _trim(self, client: AsyncClient, kept: int) -> None:
        """Remove records so near to the end that conditions expire."""
        with suppress(QuorumlogError):
            await client.delete_before(DECISION_TOPIC, 0, max(self._log().end_offset - kept, 0))


def _kind_of(outcome: AppendedEvents | QuorumlogError) -> str:
    if isinstance(outcome, AppendedEvents):
        return "repeated decisions" if outcome.is_duplicate else "accepted decisions"
    if isinstance(outcome, QueryConflict):
        return f"conflicts ({outcome.cause})"
    return f"decisions with {type(outcome).__name__}"
