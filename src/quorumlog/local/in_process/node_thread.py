"""The thread that runs the nodes of exclusive directories and of ``memory:NAME``.

One thread serves all of them, because an event loop for each would take seven descriptors. It is
never a thread of the program, so Ctrl-C cannot interrupt a node in the middle of a step.

A directory is *exclusive* if its ``file:`` address has ``exclusive=1``. Its node then runs in the
program's own process, as that of ``memory:NAME`` does. The connectors of ``exclusive.py`` and
``memory.py`` call :func:`serve_shared` for each connection of a client. The first connection starts
the node, and the last one that ends stops it.
"""

import asyncio
import atexit
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from typing import Any, Final

from quorumlog._base.runtime.affinity import at_fork, check_threads
from quorumlog._base.runtime.background_loop import close_in_subinterpreter
from quorumlog._base.runtime.cpython import is_subinterpreter
from quorumlog._base.runtime.loop_tasks import LoopTasks
from quorumlog._base.runtime.loop_thread import LoopThread
from quorumlog._base.runtime.tasks import gather
from quorumlog.client.known_store import KnownStore
from quorumlog.client.local_transport import ClientLink
from quorumlog.local.in_process.hosting import InProcessNode, OpenNode
from quorumlog.local.node.executor_share import ExecutorShare, OrderedShare
from quorumlog.server.node.core import Executors, new_threads

_BUSY_NODES: Final = 8
"""The number of nodes that can build a key index at once, and the number that can compact. Both can
take hours, and a node can neither open nor close without these executors."""


class NodeThread(LoopThread):
    """An event loop in a daemon thread, and the executors of its nodes. It lasts as long as the
    process, and sleeps while no node has work.

    Attributes:
        nodes: the nodes that have clients, each by a key for its data, such as its path. The child
            of a fork must never finalize them, because that would write to their files. Python
            keeps what the frames of a thread refer to when the thread disappears in a fork, and so
            it keeps these.
    """

    def __init__(self) -> None:
        self.nodes: dict[object, InProcessNode] = {}
        # They must outlast the functions of `atexit`, which may use a client or close it.
        self._executors = new_threads(nodes=_BUSY_NODES, closes_at_exit=False)
        super().__init__(name="quorumlog-node")

    def executors(self) -> Executors:
        """Return one node's shares of the executors. That node closes its shares, and the threads
        stay. Closing a share waits only for the functions of that node."""
        disk, hard_state, key_index, compaction, reads = self._executors
        return Executors(
            ExecutorShare(disk),
            ExecutorShare(hard_state),
            OrderedShare(key_index),
            OrderedShare(compaction),
            ExecutorShare(reads),
        )

    def close(self) -> None:
        """Stop all nodes, and end all threads."""
        LoopTasks(self, owns_thread=True).end(self._stop_nodes())
        for executor in self._executors:
            executor.close()

    async def _stop_nodes(self) -> None:
        await gather(*(node.stop() for node in self.nodes.values()))


class _OnePerProcess:
    """The place of the one :class:`NodeThread`. It is emptied in the child of a fork, where that
    thread does not exist."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        # Reentrant, because a signal handler may use a client in the thread that holds it.
        self.lock = threading.RLock()
        self.thread: NodeThread | None = None


_process: Final = _OnePerProcess()
at_fork(after_in_child=_process.reset)


def node_thread() -> NodeThread:
    """Return the thread of this process. The first call starts it.

    Raises:
        WrongContext: no thread can run, because the interpreter is ending, or because gevent or
            eventlet has replaced the threads.
    """
    with _process.lock:
        if _process.thread is None:
            check_threads("this client")
            _process.thread = NodeThread()
        return _process.thread


def started_thread() -> NodeThread | None:
    """Return the thread of this process, or None if it has not been started."""
    return _process.thread


async def serve_shared(
    key: object,
    start: Callable[[AsyncExitStack], Awaitable[OpenNode]],
    link: ClientLink,
    client_loop: asyncio.AbstractEventLoop,
    *,
    may_write: bool = True,
    store: KnownStore | None = None,
) -> None:
    """As :meth:`InProcessNode.serve`, with the one node that this process has for ``key``. Runs in
    the thread of the nodes."""
    nodes = node_thread().nodes
    if key not in nodes:
        nodes[key] = InProcessNode(start)
        _tell_if_alone(nodes)
    node = nodes[key]
    try:
        await node.serve(link, client_loop, may_write=may_write, store=store)
    finally:
        if not node.clients:
            del nodes[key]
            _tell_if_alone(nodes)


def _tell_if_alone(nodes: dict[object, InProcessNode]) -> None:
    """Call this after a node was added or removed. Among more than two, nothing has changed."""
    if len(nodes) <= 2:
        for node in nodes.values():
            node.set_owns_loop(len(nodes) == 1)


async def in_node_thread(work: Coroutine[Any, Any, None]) -> None:
    """Await ``work`` in the thread of the nodes, from any event loop."""
    loop = node_thread().loop
    if loop is asyncio.get_running_loop():
        await work
    else:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))


@atexit.register
def _end_in_subinterpreter() -> None:
    """End the thread, because Python aborts the process if a subinterpreter ends while it has
    threads."""
    if _process.thread is not None and is_subinterpreter():
        close_in_subinterpreter()  # the clients, which need the thread for that
        _process.thread.close()
        _process.reset()
