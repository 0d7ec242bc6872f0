"""Collects the metrics of a node, and turns them into the response to a scrape.

A *scrape* is a request of Prometheus for all metrics. A *part* is a function that adds some of the
metrics. A *collection* calls each part once, and may take a while on a node with thousands of
partitions. It runs in the event loop that also serves clients. So requests share collections, and
the scraper rests between two of them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple

from quorumlog._base.runtime.logger import error_text, get_logger
from quorumlog._base.runtime.metrics import Samples, exposition
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.tasks import Tasks, shielded
from quorumlog.server.node.metrics.families import CATALOG, SCRAPE_FAILURES

REST_FACTOR: Final = 4
"""After a collection, the next one waits this many times as long as that one took. So frequent
scrapes take at most a fifth of the event loop, unless ``_MAX_REST_S`` shortens the rest."""
_MAX_REST_S: Final = 4.0
"""The time limit of Prometheus is 10 s by default."""
_LOG_INTERVAL_S: Final = 60.0

Part = Callable[[Samples], Awaitable[None]]
"""Adds the series of some families. No other part has these families."""

_log = get_logger(__name__)


class Collection(NamedTuple):
    """The values of all metrics, how long it took to collect them, and when that ended, by the
    clock of the event loop."""

    samples: Samples
    took_s: float
    ended_s: float


class Scraper:
    """The runner of collections: one at a time, and only on request.

    Args:
        parts: by the names with which their failures are counted. A part that fails is left out.

    Attributes:
        latest: the last collection that has ended.
    """

    def __init__(self, parts: Mapping[str, Part]) -> None:
        self.latest: Collection | None = None
        self._parts = parts
        self._failures = dict.fromkeys(parts, 0)
        self._warnings = RateLimit(_LOG_INTERVAL_S)
        self._tasks = Tasks()
        self._running = asyncio.Lock()
        self._next: asyncio.Task[bytes] | None = None
        """The collection that has not begun yet. All scrapes that arrive share it."""
        self._needs_text = False
        """Whether a scrape waits for that collection. The search for problems needs no text."""
        self._rested_s = 0.0
        """The time of the event loop before which no collection begins."""

    async def scrape(self) -> bytes:
        """Return the text of a collection that begins after this call."""
        self._needs_text = True
        return await shielded(self.collect())

    def collect(self) -> "asyncio.Task[bytes]":
        """Return the next collection, which sets ``latest``. It must not be cancelled.

        The search for problems (``problems.py``) waits for it, and then reads ``latest``. The
        result of the task is the text for a scrape, or empty if no scrape has asked for it.
        """
        if self._next is None:
            self._next = self._tasks.start(self._collect_next(), "metrics")
        return self._next

    async def close(self) -> None:
        await self._tasks.close()

    async def _collect_next(self) -> bytes:
        loop = asyncio.get_running_loop()
        async with self._running:
            await asyncio.sleep(max(self._rested_s - loop.time(), 0))
            # This collection begins, so later requests get another one.
            self._next = None
            needs_text = self._needs_text
            self._needs_text = False
            began_s = loop.time()
            samples = await self._collect()
            self.latest = Collection(samples, loop.time() - began_s, loop.time())
            text = await _text_of(samples) if needs_text else b""
            self._rested_s = loop.time() + min(REST_FACTOR * (loop.time() - began_s), _MAX_REST_S)
        return text

    async def _collect(self) -> Samples:
        samples = Samples()
        for name, part in self._parts.items():
            own = Samples()  # kept apart, so that a part that fails leaves no partial sums
            try:
                await part(own)
            except Exception as error:  # the other parts are needed most when one fails
                self._failures[name] += 1
                if self._warnings.allows(asyncio.get_running_loop().time()):
                    _log.warning(
                        "metrics_incomplete", part=name, error=error_text(error), exc_info=error
                    )
            else:
                samples.update(own)
            samples.set(SCRAPE_FAILURES, self._failures[name], name)
        return samples


async def _text_of(samples: Samples) -> bytes:
    lines = []
    for family in CATALOG:
        for line in exposition(family, samples.get(family, {}).items()):
            lines.append(line)
            await defer_if_long(Work.REQUEST)
    # A name from the command line may have bytes that are not UTF-8.
    return "".join(lines).encode(errors="replace")
