"""Runs a node as several processes, so that it can use several cores.

Each worker is a node of its own inside the cluster. The *supervisor* is the process of ``quorumlog
serve``. It starts the workers, starts them again when they end, and stops them. It has no port and
takes no part in the cluster: it knows only what the workers report (``messages.py``). Each process
gets its ``Assignment`` as the first line on a socket, and then sends a ``Report`` on that socket at
intervals.

1. Worker 0 starts first, because it locks the data directory, and forms or joins the cluster.
2. A further worker that has a directory starts as soon as worker 0 has reported.
3. A new worker starts only when worker 0 is ready. So ``bootstrap_expect`` counts machines.
4. If the node is to have fewer workers, the surplus ones keep running until worker 0 has moved
   their replicas, and has removed them from the cluster. Then their directories are deleted.
"""

import asyncio
import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Final

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.system import SystemDisk
from quorumlog._base.runtime.tasks import TaskGroup
from quorumlog.discovery.seeds import MAX_SEEDS
from quorumlog.errors import QuorumlogError, UnusableDirectory
from quorumlog.protocol.shared_directory import IDENTITY_NAME
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.identity import WAY_OUT, IdentityFile
from quorumlog.server.node.main import (
    FAILED,
    NOT_A_MEMBER,
    WRONG_CONFIGURATION,
    prepare_process,
    run_to_end,
    stop_event,
    with_http,
)
from quorumlog.server.node.ports.server import Health
from quorumlog.server.node.systemd import report_to_systemd, watchdog_s
from quorumlog.server.node.workers.directories import WORKERS, directory_of, further_workers_in
from quorumlog.server.node.workers.messages import (
    REPORT_INTERVAL_S,
    Assignment,
    Others,
    Report,
    line_of,
)
from quorumlog.server.node.workers.settings import check_ports, config_of

RESTART_DELAYS_S: Final = (0.1, 30.0)
"""The shortest and the longest delay before a worker that has ended starts again."""
STEADY_S: Final = 60.0
"""After a worker has run for this time, the delay of its next start is the shortest again."""
WATCHDOG_S: Final = 60.0
"""A worker that does not report for this time is killed, unless systemd names another time."""
STOP_S: Final = 60.0
"""A worker that has not ended this long after SIGTERM is killed."""

_REMOVED: Final = "removed"
_WORKER_MODULE: Final = "quorumlog.server.node.workers.worker"

_log = get_logger(__name__)


def supervise(config: NodeConfig, *, stop_at_eof: bool = False) -> int:
    """Run a node with several workers until it is stopped. The arguments and the exit code are
    those of :func:`quorumlog.server.node.main.run`."""
    prepare_process(config)

    async def serve() -> int:
        return await Supervisor(with_http(config), os.environ, stop_event(stop_at_eof)).run()

    return run_to_end(serve, loop_factory=None)


@dataclass(slots=True)
class _Worker:
    """What the supervisor knows of the worker with one number, whose processes run one after the
    other.

    Attributes:
        report: the last report of the present process. None: no process runs, or it has not
            reported yet.
        has_reported: some process has got as far as a report.
        has_ended: some process has ended.
        writer: sends lines to the present process.
    """

    report: Report | None = None
    has_reported: bool = False
    has_ended: bool = False
    writer: asyncio.StreamWriter | None = None


class Supervisor:
    """The parent of all workers of a node. It has a task for each, which keeps a process
    running."""

    def __init__(self, config: NodeConfig, environ: Mapping[str, str], stop: asyncio.Event) -> None:
        """Raises ConfigError, UnusableDirectory."""
        self._disk = SystemDisk()
        # The real path, because a symbolic link that is changed later must not split the data.
        self._config = config = replace(config, data_dir=os.path.realpath(config.data_dir))
        self._environ = environ
        self._stop = stop
        present = further_workers_in(self._disk, config.data_dir)
        if present and not self._disk.exists(f"{config.data_dir}/{IDENTITY_NAME}"):
            raise UnusableDirectory(
                f"{config.data_dir} has {WORKERS}/ but no {IDENTITY_NAME}. {WAY_OUT}"
            )
        self._count = config.workers or max(present, default=0) + 1
        """How many workers the node is to have. Without the setting, it keeps those that it has."""
        self._workers = {number: _Worker() for number in sorted({*range(self._count), *present})}
        check_ports(config, max(self._workers) + 1)
        self._first = self._workers[0]
        self._changed = asyncio.Condition()
        """Notified when the report of any worker changes."""
        self._told: Others | None = None
        """The health of the further workers, as worker 0 was last told it."""
        self._code = 0
        """The exit code of the supervisor."""

    async def run(self) -> int:
        """Run until ``stop`` is set, or until no restart can help. Returns the exit code."""
        async with TaskGroup() as group:
            tasks = [group.create_task(self._keep(number)) for number in self._workers]
            tasks.append(group.create_task(report_to_systemd(self._environ, self._health)))
            await self._stop.wait()
            for task in tasks:
                task.cancel()
        return self._code

    # -- one worker ----------------------------------------------------------------------------

    async def _keep(self, number: int) -> None:
        """Run one process after the other for this worker, until it is not needed any more."""
        worker = self._workers[number]
        backoff = Backoff(*RESTART_DELAYS_S)
        loop = asyncio.get_running_loop()
        while (assignment := await self._next_assignment(number)) is not None:
            began_s = loop.time()
            code = await self._run_process(worker, assignment)
            if self._stop.is_set():  # the signal has reached the whole process group
                return
            # A restart cannot help after these codes, or if no process has ever reported. Only
            # worker 0 ends the node then. A further worker is started again in any case.
            is_hopeless = code in (WRONG_CONFIGURATION, NOT_A_MEMBER) or not worker.has_reported
            if number == 0 and is_hopeless:
                # The node ends, as one with a single process would. A negative code is a signal.
                self._code = code if code > 0 else FAILED
                self._stop.set()
                return
            if loop.time() - began_s >= STEADY_S:
                backoff.reset()
            delay_s = backoff.next_s()
            if code == NOT_A_MEMBER:
                # The cluster has removed this worker. Wait for worker 0 to report that too, or the
                # next process would start on the same directory.
                delay_s = max(delay_s, 4 * REPORT_INTERVAL_S)
            else:
                _log.error("worker_ended", worker=number, exit_code=code, restart_in_s=delay_s)
            await asyncio.sleep(delay_s)
        del self._workers[number]

    async def _next_assignment(self, number: int) -> Assignment | None:
        """Wait until the worker may start. None: it is not needed any more."""
        config = self._config
        machine = ""
        if number:
            first = await self._report_of_first(lambda report: True)
            await asyncio.to_thread(self._delete_if_removed, number, first)
            if number not in further_workers_in(self._disk, config.data_dir):
                if number >= self._count:
                    return None
                first = await self._report_of_first(lambda report: report.readiness)
            config = config_of(config, number, first.name)
            machine = first.node_id
        # One running worker is a seed of gossip. Worker 0 needs that too after a restart: without
        # other seeds, it would wait to be found.
        seeds = [worker.report.seed for worker in self._workers.values() if worker.report][:1]
        join = (*seeds, *config.join)[:MAX_SEEDS]
        settings = asdict(replace(config, join=join, bootstrap_expect=config.expect))
        return Assignment(settings, number, self._count, machine, os.getpid())

    async def _report_of_first(self, is_enough: Callable[[Report], bool]) -> Report:
        """Wait for a report of worker 0 that satisfies ``is_enough``, and return it."""
        async with self._changed:
            while True:
                report = self._first.report
                if report is not None and is_enough(report):
                    return report
                await self._changed.wait()

    def _delete_if_removed(self, number: int, first: Report) -> None:
        """Delete a worker's directory if ``first``, the report of worker 0, says that the cluster
        has removed it. That happens only after all its replicas have moved. This blocks."""
        disk = self._disk
        directory = directory_of(self._config.data_dir, number)
        # Renamed first, so that a crash leaves no part of a directory on which a worker starts.
        doomed = f"{directory}.{_REMOVED}"
        try:
            if disk.exists(doomed):
                disk.remove_directory(doomed)
            if not first.removed or not disk.exists(f"{directory}/{IDENTITY_NAME}"):
                return
            if IdentityFile(disk, directory).load().node_id in first.removed:
                disk.rename(directory, doomed)
                disk.sync_directory(f"{self._config.data_dir}/{WORKERS}")
                disk.remove_directory(doomed)
                _log.info("worker_removed", worker=number)
        except (OSError, QuorumlogError) as error:
            _log.error("worker_directory_kept", path=directory, error=str(error))

    async def _run_process(self, worker: _Worker, assignment: Assignment) -> int:
        """Run one process of ``worker`` to its end, and return its exit code. If this is cancelled,
        it stops the process, and waits for that."""
        own, theirs = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=own)
        try:
            with theirs:
                process = await asyncio.create_subprocess_exec(
                    *(sys.executable, "-P", "-m", _WORKER_MODULE, str(theirs.fileno())),
                    stdin=asyncio.subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                    env={**self._environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                )
        except OSError as error:
            writer.close()
            _log.error("worker_not_started", worker=assignment.number, error=str(error))
            return FAILED
        _log.info("worker_started", worker=assignment.number, pid=process.pid)
        try:
            writer.write(line_of(assignment))
            worker.writer = writer
            if worker is self._first:
                self._told = None  # the new process has been told nothing
            if not await self._listen(worker, reader):
                _log.error("worker_hangs", worker=assignment.number, pid=process.pid)
                _send(process, signal.SIGKILL)
            return await process.wait()
        finally:
            worker.report = None
            worker.writer = None
            worker.has_ended = True
            self._tell_first()
            await _end(process)
            writer.close()
            if self._stop.is_set() and process.returncode == FAILED:
                self._code = self._code or FAILED

    async def _listen(self, worker: _Worker, reader: asyncio.StreamReader) -> bool:
        """Read the reports until the process ends. Return False if it no longer reports, and the
        caller then kills it."""
        limit_s = watchdog_s(self._environ) or WATCHDOG_S
        silent_s = 0
        # Counted in steps, so that a pause of the whole machine counts as one second.
        while silent_s < limit_s:
            try:
                async with asyncio.timeout(1):
                    line = await reader.readline()
            except TimeoutError:
                if worker.report is not None:  # the start of a process has no time limit
                    silent_s += 1
                continue
            except OSError:
                return True
            if not line.endswith(b"\n"):
                return True
            report = Report(**json.loads(line))
            silent_s = 0
            if report != worker.report:
                worker.report = report
                worker.has_reported = True
                self._tell_first()
                async with self._changed:
                    self._changed.notify_all()
        return False

    # -- the health of the node ----------------------------------------------------------------

    def _others(self) -> Others:
        """Return the health of the further workers, from their last reports."""
        present = further_workers_in(self._disk, self._config.data_dir)
        return Others(startup=self._have_started(present), readiness=self._are_ready())

    def _have_started(self, present: list[int]) -> bool:
        """Return whether the workers that have a directory have opened their partitions.

        A worker that has failed does not hold up the start: a restart of the node would not help.
        """
        return all(
            worker.has_ended or (worker.report is not None and worker.report.startup)
            for number, worker in self._workers.items()
            if number in present
        )

    def _are_ready(self) -> bool:
        """Return whether all workers are ready for clients, including worker 0.

        A worker that is being removed is not needed for that.
        """
        first = self._first.report
        if first is None or not first.readiness:
            return False
        needed = [self._workers.get(number) for number in range(1, self._count)]
        return all(worker and worker.report and worker.report.readiness for worker in needed)

    def _tell_first(self) -> None:
        """Send worker 0 the health of the others if it has changed. Worker 0 answers the health
        checks for the whole node."""
        others = self._others()
        if others != self._told and self._first.writer is not None:
            self._first.writer.write(line_of(others))
        self._told = others

    def _health(self) -> Health:
        """Return the health of the whole node, for systemd."""
        first = self._first.report
        others = self._told or Others()
        has_started = first is not None and first.startup and others.startup
        return Health(startup=has_started, readiness=others.readiness)


def _send(process: asyncio.subprocess.Process, number: int) -> None:
    with suppress(ProcessLookupError):
        process.send_signal(number)


async def _end(process: asyncio.subprocess.Process) -> None:
    """Stop ``process`` with SIGTERM, or with SIGKILL after ``STOP_S``, and wait for its end."""
    _send(process, signal.SIGTERM)
    try:
        async with asyncio.timeout(STOP_S):
            await process.wait()
    except TimeoutError:
        _send(process, signal.SIGKILL)
        await process.wait()
