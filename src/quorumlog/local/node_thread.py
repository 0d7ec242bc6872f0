"""The thread that runs the nodes of exclusive directories and of ``memory:NAME`` (decision 0078).

One thread serves all of them, because an event loop for each would take seven descriptors. It is
never a thread of the program, so Ctrl-C cannot interrupt a node in the middle of a step.
"""

import asyncio
import atexit
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from quorumlog.errors import Closed
from quorumlog.node.core import Workers, new_threads
from quorumlog.runtime.affinity import at_fork, check_threads, is_subinterpreter
from quorumlog.runtime.background_loop import close_in_subinterpreter
from quorumlog.runtime.loop_thread import LoopThread
from quorumlog.runtime.system import ThreadWorker

if TYPE_CHECKING:
    from quorumlog.local.in_process import InProcessNode

T = TypeVar("T")


class NodeThread(LoopThread):
    """An event loop in a daemon thread, and the workers of its nodes. It lasts as long as the
    process, and sleeps while no node has work.

    Attributes:
        nodes: those that have clients. The child of a fork must never finalize them, because
            that would write to their files. Python keeps what the frames of a thread refer to when
            the thread disappears in a fork, and so it keeps these.
    """

    def __init__(self) -> None:
        self.nodes: dict[object, InProcessNode] = {}
        # They must outlast the functions of `atexit`, which may use a client or close it.
        self._workers = new_threads(closes_at_exit=False)
        super().__init__(shares_clock=False, name="quorumlog-node")

    def workers(self) -> Workers:
        """Return the workers of one node, which closes them."""
        return Workers(*map(WorkerShare, self._workers))

    def close(self) -> None:
        """Stop all nodes, and end all threads."""
        self.end(self._stop_nodes())
        for worker in self._workers:
            worker.close()

    async def _stop_nodes(self) -> None:
        await asyncio.gather(*(node.stop() for node in self.nodes.values()))


class WorkerShare:
    """The use that one node makes of a worker which serves many nodes."""

    def __init__(self, worker: ThreadWorker) -> None:
        self._worker = worker
        self._changed = threading.Condition()
        self._running = 0
        self._is_closed = False

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        return self._worker.run(partial(self._perform, function))

    def close(self) -> None:
        """Wait for the functions of this node that have begun. No other one begins after this."""
        with self._changed:
            self._is_closed = True
            self._changed.wait_for(lambda: not self._running)

    def _perform(self, function: Callable[[], T]) -> T:
        with self._changed:
            if self._is_closed:
                raise Closed("this node has stopped")
            self._running += 1
        try:
            return function()
        finally:
            with self._changed:
                self._running -= 1
                self._changed.notify_all()


class _OnePerProcess:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        # Reentrant, because a signal handler may use a client in the thread that holds it.
        self.lock = threading.RLock()
        self.thread: NodeThread | None = None


_process: Final = _OnePerProcess()
at_fork(after_in_child=_process.reset)


def node_thread() -> NodeThread:
    """Return the thread of this process. The first call starts it. Raises WrongContext."""
    with _process.lock:
        if _process.thread is None:
            check_threads("this client")
            _process.thread = NodeThread()
        return _process.thread


def started_thread() -> NodeThread | None:
    """Like :func:`node_thread`, but it starts none."""
    return _process.thread


@atexit.register
def _end_in_subinterpreter() -> None:
    """Python aborts the process if a subinterpreter ends while it has threads."""
    if _process.thread is not None and is_subinterpreter():
        close_in_subinterpreter()  # the clients, which need the thread for that
        _process.thread.close()
        _process.reset()
