"""The process of one worker. A node with several workers has one for each core that it uses.

The supervisor (``supervisor.py``) runs this module. Its argument is the descriptor of a socket, on
which the worker reads its assignment, and then reports its state (``messages.py``).

Inside the cluster, each worker is a node. Worker 0, the :class:`FirstWorker`, also represents the
whole machine to operators. All others are a :class:`FurtherWorker`.
"""

import asyncio
import json
import os
import signal
import socket
import sys
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.budgets import Budgets
from quorumlog._base.runtime.system import SystemClock, ThreadExecutor
from quorumlog._base.runtime.tasks import gather, start_task
from quorumlog.errors import NodeRemoved
from quorumlog.protocol._pb import peer_pb2
from quorumlog.protocol.workers import id_prefix, is_part_of, number_of
from quorumlog.server.admin.worker_count import WorkerCount
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.identity import random_id
from quorumlog.server.node.log_output import print_in_background
from quorumlog.server.node.main import (
    NOT_A_MEMBER,
    configure_logging,
    loop_factory,
    run_to_end,
    serve,
    stop_event,
)
from quorumlog.server.node.memory_total import find_budgets
from quorumlog.server.node.metrics.workers import merged
from quorumlog.server.node.node import Node
from quorumlog.server.node.ports.server import Health
from quorumlog.server.node.storage import DataDirectory, hold_directory
from quorumlog.server.node.workers.messages import (
    REPORT_INTERVAL_S,
    Assignment,
    Others,
    Report,
    line_of,
)
from quorumlog.server.status.gossip_view import WORKERS_TAG

_PR_SET_PDEATHSIG: Final = 1
"""The option of prctl(2) that names the signal which a process gets when its parent ends."""
_ID_DIGITS: Final = 12
"""The random digits in the id of a further worker. They are few, because that id also has the id of
worker 0, and all gossip tags of a node must fit into 512 bytes."""


_STARTING_S: Final = 10.0
"""After this time, new partitions no longer wait for a worker that has not become ready."""

_SCRAPE_TIMEOUT_S: Final = 7.0
"""For the metrics of another worker. The time limit of Prometheus is 10 s by default."""


class WorkerNode(Node):
    """A node that reports to the supervisor, and stops when that has ended."""

    _has_own_process = True

    def __init__(self, config: NodeConfig, assignment: Assignment, channel: socket.socket) -> None:
        super().__init__(replace(config, workers=None))
        self._assignment = assignment
        self._channel = channel
        self._others = Others()
        """The health of the other workers. Only worker 0 is told it."""

    def _find_budgets(self) -> Budgets:
        workers = self._assignment.count
        return find_budgets(self.config.memory_bytes, has_own_process=True, workers=workers)

    def _begin(self) -> list[asyncio.Task[None]]:
        return [*super()._begin(), start_task(self._talk())]

    async def _talk(self) -> None:
        """Send reports, and read the supervisor's lines. When the supervisor has gone, stop this
        process as an operator would."""
        # A duplicate, so that the socket stays open until the process ends. The supervisor
        # watches for a worker that hangs only while the socket is open.
        reader, writer = await asyncio.open_connection(sock=self._channel.dup())
        reporting = start_task(self._report(writer))
        try:
            with suppress(OSError):
                while (line := await reader.readline()).endswith(b"\n"):
                    self._others = Others(**json.loads(line))
            os.kill(os.getpid(), signal.SIGTERM)
        finally:
            reporting.cancel()
            writer.close()

    async def _report(self, writer: asyncio.StreamWriter) -> None:
        # The supervisor gives this address to a worker that starts, so that it finds the cluster.
        host, port = self._gossip.address
        seed = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        with suppress(OSError):
            while True:
                report = self._present_report(seed)
                writer.write(line_of(report))
                await writer.drain()
                await asyncio.sleep(REPORT_INTERVAL_S)

    def _present_report(self, seed: str) -> Report:
        metadata = self._controller.metadata
        # The health of this worker alone. That of `FirstWorker` depends on the reports.
        health = Node._health(self)
        removed: list[str] = []
        # The supervisor deletes the directories of the workers that worker 0 reports as removed.
        # If the whole machine was removed, its data stays, as that of any removed node does.
        if not metadata.is_removed(self.node_id):
            removed = sorted(
                node for node in metadata.removed_nodes if is_part_of(node, self.node_id)
            )
        return Report(
            node_id=self.node_id,
            name=self.name,
            seed=seed,
            startup=health.startup,
            readiness=health.readiness,
            removed=removed,
        )


class FirstWorker(WorkerNode):
    """Worker 0. It has the addresses of the node, so its health and its metrics are those of all
    workers."""

    _is_starting = True
    """The other workers are expected soon, which gossip tells the cluster."""

    async def _hold_directory(
        self, stack: AsyncExitStack, disk: Disk, threads: list[ThreadExecutor]
    ) -> DataDirectory:
        """Lock and open the data directory. Unlike a node in a program, a worker may use a
        directory that has further workers."""
        return await hold_directory(stack, disk, threads, self.config.data_dir)

    def _begin(self) -> list[asyncio.Task[None]]:
        own = self._keep_count(), self._end_start()
        return [*super()._begin(), *map(start_task, own)]

    def _tags(self, cluster_id: str) -> dict[str, str]:
        # The tag fits, because the limit allows for the longer id of a further worker.
        starting = {WORKERS_TAG: str(self._assignment.count)} if self._is_starting else {}
        return super()._tags(cluster_id) | starting

    async def _end_start(self) -> None:
        """Remove ``WORKERS_TAG`` when the other workers are ready, or take too long."""
        await self._ready.wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(_STARTING_S):
                while not self._others.readiness:  # noqa: ASYNC110
                    await asyncio.sleep(REPORT_INTERVAL_S)
        self._is_starting = False
        self._publish_tags()

    async def _keep_count(self) -> None:
        """Remove this machine's surplus workers from the cluster, if the node is to have fewer."""
        await self._ready.wait()
        try:
            await WorkerCount(self._broker, self._assignment.count, SystemClock()).run()
        except Exception as error:  # no caller waits for this task
            self._fail(error)

    def _health(self) -> Health:
        own = super()._health()
        others = self._others
        return Health(
            own.liveness, own.startup and others.startup, own.readiness and others.readiness
        )

    async def _scrape(self) -> bytes:
        """Return the metrics of all workers of this machine as one scrape."""
        further = [part.id for part in self._controller.metadata.parts_of(self.node_id)[1:]]
        own, replies = await gather(
            super()._scrape(),
            self._calls.ask_nodes("Metrics", peer_pb2.MetricsRequest(), further, _SCRAPE_TIMEOUT_S),
        )
        by_number = dict.fromkeys(range(self._assignment.count), b"") | {0: own}
        for worker in further:
            text = replies[worker].text if worker in replies else b""
            # A worker that has lost its directory has a successor with the same number.
            by_number[number_of(worker)] = text or by_number.get(number_of(worker), b"")
        return await merged(by_number)


class FurtherWorker(WorkerNode):
    """A worker other than worker 0. Its id begins with that of worker 0, so the cluster knows that
    both are on one machine."""

    async def _hold_directory(
        self, stack: AsyncExitStack, disk: Disk, threads: list[ThreadExecutor]
    ) -> DataDirectory:
        prefix = id_prefix(self._assignment.machine, self._assignment.number)
        return await hold_directory(
            stack, disk, threads, self.config.data_dir, prefix, lambda: random_id()[:_ID_DIGITS]
        )

    def _fail(self, error: BaseException) -> None:
        if not isinstance(error, NodeRemoved):
            super()._fail(error)
            return
        # No failure: this is how a node gets fewer workers.
        self.failure = error
        self.failed.set()


def _end_with(supervisor: int) -> None:
    """Let Linux kill this process when the process ``supervisor`` ends, even if the event loop
    hangs. On other systems, the worker stops when its socket ends."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != supervisor:
        sys.exit(1)  # the supervisor had ended before that call


async def _serve(assignment: Assignment, config: NodeConfig, channel: socket.socket) -> int:
    """Run the worker until it stops, and return the exit code of the process.

    After ``NOT_A_MEMBER`` from a further worker, the supervisor deletes that worker's directory. It
    starts a new worker in its place if the node is still to have one with this number.
    """
    kind = FurtherWorker if assignment.number else FirstWorker
    try:
        return await serve(kind(config, assignment, channel), stop_event())
    except NodeRemoved:
        if not assignment.number:
            raise
        return NOT_A_MEMBER


def main(descriptor: int) -> int:
    channel = socket.socket(fileno=descriptor)
    # Without a buffer, which would swallow the lines that follow the assignment.
    with channel.makefile("rb", buffering=0) as lines:
        line = lines.readline()
    if not line.endswith(b"\n"):
        return 1  # the supervisor has ended
    assignment = Assignment(**json.loads(line))
    _end_with(assignment.supervisor)
    config = NodeConfig(**assignment.settings)
    print_in_background()
    configure_logging(config.log_level, config.log_format, worker=assignment.number)
    return run_to_end(partial(_serve, assignment, config, channel), loop_factory())


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1])))
