"""The page cache of a simulated node, and the rule that its event loop waits for no read."""

import inspect
import random

from quorumlog._base.runtime.cached_reads import WouldBlock, may_block
from sim.executor import IN_THREAD
from sim.history import Violation
from sim.process import PROCESS


class PageCache:
    """Lacks the data of a read with the probability ``miss_chance``."""

    def __init__(self, loop, node_id: str, rng: random.Random, miss_chance: float) -> None:
        self._loop = loop
        self._node_id = node_id
        self._rng = rng
        self._miss_chance = miss_chance

    def before_read(self, path: str) -> None:
        if not may_block():
            if self._rng.random() < self._miss_chance:
                raise WouldBlock
            return
        process = PROCESS.get()
        if process is None or process.name != self._node_id or IN_THREAD.get():
            return
        caller = _caller_in_product()
        if caller is not None:
            # Not raised, because the product could handle it.
            error = Violation(f"{caller} reads {path} in the event loop, and may block")
            self._loop.call_exception_handler({"message": "a blocking read", "exception": error})


def _caller_in_product() -> str | None:
    """The function that has called the log. None: it is a checker, in a callback of the node."""
    frame = inspect.currentframe()
    below = (__name__, "sim.disk", "quorumlog.log.", "quorumlog._base.runtime.", "contextlib")
    while frame.f_globals["__name__"].startswith(below):
        frame = frame.f_back
    module = frame.f_globals["__name__"]
    return f"{module}.{frame.f_code.co_qualname}" if module.startswith("quorumlog.") else None
