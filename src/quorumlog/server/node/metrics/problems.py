"""Finds the problems of this node in its metrics, and asks the other nodes for theirs.

A *problem* is what ``quorumlog cluster status`` shows in place of an alert of Prometheus: what is
wrong, and what to do. ``conditions.py`` has the rules. This module gives them metrics that are
recent enough, without letting frequent callers keep the node busy with *collections*, the passes
over all its metrics. Some rules compare values over time, so each reading is added to a *history*.

The handler of ``Status`` calls :meth:`ProblemWatch.of_nodes`, which sends the other nodes a
``Problems`` request. Each answers with :meth:`ProblemWatch.here`.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple, NoReturn

from google.protobuf.message import DecodeError

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.metrics import Samples
from quorumlog._base.runtime.tasks import Tasks, gather
from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import Unavailable
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.node.metrics.conditions import OVER_TIME, LatePurge, NodeFacts, problems_of
from quorumlog.server.node.metrics.history import INTERVAL_S, History
from quorumlog.server.node.metrics.scraper import Scraper
from quorumlog.server.status.survey import RECENT_S
from quorumlog.types import NodeId

WAIT_S: Final = 1.0
"""How long a caller waits for a new collection, before the last one is used instead. Other nodes
wait 1.5 s for the response."""

ASKED_REST_FACTOR: Final = 20
IDLE_REST_FACTOR: Final = 100
"""A collection is used for this many times as long as it took. So callers that poll the status take
at most 5 % of the event loop, and without them the node takes 1 %."""

MAX_AGE_S: Final = 120.0
"""An older collection is replaced, however long it took."""

_log = get_logger(__name__)

Reports = dict[NodeId, Sequence[pb.Problem]]
"""The problems of each node that has answered."""


class _Survey(NamedTuple):
    """One question to several nodes, whose result later callers may share."""

    began_s: float
    nodes: Sequence[NodeId]
    task: "asyncio.Task[Reports]"


class ProblemWatch:
    """The source of a node's problems. It shares the collections of ``scraper`` with the
    scrapes."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        name: str,
        clock: Clock,
        scraper: Scraper,
        read_node: Callable[[Samples], None],
        refusal: Callable[[], str],
        calls: PeerCalls,
        waiting_moves: Callable[[], Mapping[str, str]] = dict,
        bucket_fault: Callable[[], str] = str,
        late_purges: Callable[[], Mapping[str, LatePurge]] = dict,
        damaged: Callable[[], Mapping[str, str]] = dict,
        quarantined: Callable[[], Sequence[tuple[str, str]]] = tuple,
        repairs: Callable[[], Sequence[str]] = tuple,
        unreadable: Callable[[], Mapping[str, str]] = dict,
        other_clusters: Callable[[], Sequence[tuple[str, str]]] = tuple,
    ) -> None:
        """
        Args:
            scraper: makes the collections, also for Prometheus. Its ``latest`` is None until the
                first one has ended.
            read_node: adds the metrics that cost little and cannot hang. They are always new.
            refusal: returns why the node does not use its files for TLS.
            waiting_moves: returns why moves of replicas wait, by the name of the partition.
            bucket_fault: returns why the node cannot read the cluster's objects.
            late_purges: returns the partitions with too many aborted transactions.
            damaged: returns the way out for each damaged only copy, by the name of the partition.
            quarantined: returns a description and an action for each folder of files that stay.
            repairs, unreadable: return these fields of ``NodeFacts``.
            other_clusters: returns a message and an action for each node of another cluster.
        """
        self._damaged = damaged
        self._repairs = repairs
        self._unreadable = unreadable
        self._quarantined = quarantined
        self._late_purges = late_purges
        self._other_clusters = other_clusters
        self._bucket_fault = bucket_fault
        self._node_id = node_id
        self._name = name
        self._clock = clock
        self._scraper = scraper
        self._read_node = read_node
        self._refusal = refusal
        self._calls = calls
        self._waiting_moves = waiting_moves
        self._loop = asyncio.get_running_loop()
        self._history = History(OVER_TIME, self._loop.time())
        self._tasks = Tasks()
        self._is_closed = False
        self._recent: _Survey | None = None

    async def run(self) -> NoReturn:
        """Keep the history, also if no operator asks and no Prometheus scrapes. ``node/node.py``
        runs this as a task."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            try:
                await self._read(IDLE_REST_FACTOR, INTERVAL_S)
            except Exception as error:  # the node does not depend on it
                _log.error("watch_failed", error=repr(error), exc_info=error)

    async def close(self) -> None:
        self._is_closed = True
        await self._tasks.close()

    async def here(self) -> list[pb.Problem]:
        """The problems that this node finds, within ``WAIT_S``. Raises Unavailable if it stops."""
        self._check_open()
        try:
            await self._read(ASKED_REST_FACTOR, RECENT_S)
            wall_s = self._clock.wall_ms() / 1000
            facts = NodeFacts(
                self._node_id,
                self._name,
                self._history,
                wall_s,
                refusal=self._refusal(),
                bucket_fault=self._bucket_fault(),
                waiting_moves=self._waiting_moves(),
                late_purges=self._late_purges(),
                damaged=self._damaged(),
                repairs=self._repairs(),
                unreadable=self._unreadable(),
                quarantined=self._quarantined(),
                other_clusters=self._other_clusters(),
            )
            problems = problems_of(facts)
        except Exception as error:  # the rest of the status is needed most when something fails
            _log.error("watch_failed", error=repr(error), exc_info=error)
            return [self._unknown("cannot find its problems", "See watch_failed in its log.")]
        if self._scraper.latest is None:
            what = "has not measured its files, groups, checkpoints and tokens yet"
            problems.append(self._unknown(what, "Ask again in some seconds."))
        return problems

    async def of_nodes(self, nodes: Sequence[NodeId]) -> Reports:
        """The problems of this node, and of those of ``nodes`` that report them. Callers share a
        result for ``RECENT_S``. Raises as :meth:`here`."""
        self._check_open()
        now_s = self._loop.time()
        survey = self._recent
        if survey is None or now_s - survey.began_s >= RECENT_S or survey.nodes != nodes:
            task = self._tasks.start(self._ask(nodes), "problems")
            survey = self._recent = _Survey(now_s, nodes, task)
        # Not a plain `await`, with which one caller could cancel the task of all.
        await asyncio.wait([survey.task])
        self._check_open()
        return survey.task.result()

    def _check_open(self) -> None:
        if self._is_closed:
            raise Unavailable(f"{self._name} is stopping: ask another node")

    def _unknown(self, what: str, action: str) -> pb.Problem:
        """Return the problem that this node may have problems of which it does not know."""
        return pb.Problem(
            name="ProblemsUnknown",
            severity="warning",
            message=f"{self._name} {what}",
            action=action,
            node=self._node_id,
        )

    async def _ask(self, nodes: Sequence[NodeId]) -> Reports:
        def log_failure(node: NodeId, error: Exception) -> None:
            # At debug level, because the status shows it.
            _log.debug("problems_not_known", node=node, error=str(error))

        async def ask_others() -> None:
            others = sorted({*nodes} - {self._node_id})
            request = peer_pb2.ProblemsRequest()
            replies = await self._calls.ask_nodes(
                "Problems", request, others, on_failure=log_failure
            )
            for node, reply in replies.items():
                try:
                    reports[node] = [pb.Problem.FromString(encoded) for encoded in reply.problems]
                except DecodeError as error:
                    log_failure(node, error)

        async def ask_here() -> None:
            try:
                reports[self._node_id] = await self.here()
            except Unavailable as error:
                log_failure(self._node_id, error)

        reports: Reports = {}
        await gather(ask_here(), ask_others())
        return dict(sorted(reports.items()))

    async def _read(self, rest_factor: int, min_age_s: float) -> None:
        """Add the present metrics to the history.

        The last collection is used again for ``rest_factor`` times as long as it took, and at least
        for ``min_age_s``. The metrics that cost little are always read again.
        """
        latest = self._scraper.latest
        is_usable = False
        if latest is not None:
            usable_s = min(max(rest_factor * latest.took_s, min_age_s), MAX_AGE_S)
            is_usable = self._loop.time() - latest.ended_s < usable_s
        if not is_usable:
            await asyncio.wait([self._scraper.collect()], timeout=WAIT_S)
            latest = self._scraper.latest
        new = Samples()
        self._read_node(new)
        collected = latest.samples if latest else {}
        self._history.add(Samples(collected | new), self._loop.time())
