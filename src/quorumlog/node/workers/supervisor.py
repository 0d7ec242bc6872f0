"""Starts the workers of a node, starts them again when they end, and stops them.

It has no port and takes no part in the cluster. Worker 0 starts first, because it locks the data
directory, and forms or joins the cluster. A new worker starts only after that. So
``bootstrap_expect`` counts machines.
"""

import asyncio
import json
import os
import signal
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Final

from quorumlog._dataclasses import dataclass
from quorumlog.discovery.seeds import MAX_SEEDS
from quorumlog.errors import QuorumlogError, UnusableDirectory
from quorumlog.node.config import NodeConfig
from quorumlog.node.identity import IdentityFile
from quorumlog.node.main import (
    FAILED,
    NOT_A_MEMBER,
    WRONG_CONFIGURATION,
    prepare_process,
    run_to_end,
    stop_event,
    with_http,
)
from quorumlog.node.ports.server import Health
from quorumlog.node.systemd import report_to_systemd, watchdog_s
from quorumlog.node.workers.directories import WORKERS, directory_of, further_workers_in
from quorumlog.node.workers.messages import REPORT_INTERVAL_S, Assignment, Others, Report, line_of
from quorumlog.node.workers.settings import check_ports, config_of
from quorumlog.protocol.shared_directory import IDENTITY_NAME
from quorumlog.runtime.backoff import Backoff
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.system import SystemDisk

RESTART_DELAYS_S: Final = (0.1, 30.0)
STEADY_S: Final = 60.0
"""After a worker has run for this time, the delay of its next start is the shortest again."""
WATCHDOG_S: Final = 60.0
"""A worker that does not report for this time is killed, unless systemd names another time."""
STOP_S: Final = 60.0
"""The same after SIGTERM."""

_REMOVED: Final = "removed"
_WORKER_MODULE: Final = "quorumlog.node.workers.worker"

_log = get_logger(__name__)


def supervise(config: NodeConfig, *, stop_at_eof: bool = False) -> int:
    """As :func:`quorumlog.node.main.run`, for a node with several workers."""
    prepare_process(config)

    async def serve() -> int:
        return await Supervisor(with_http(config), os.environ, stop_event(stop_at_eof)).run()

    return run_to_end(serve, loop_factory=None)


@dataclass(slots=True)
class _Worker:
    """One number, whose processes run one after the other."""

    report: Report | None = None
    """The last one of the present process."""
    has_reported: bool = False
    has_ended: bool = False
    writer: asyncio.StreamWriter | None = None


class Supervisor:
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
                f"{config.data_dir} has {WORKERS}/ but no {IDENTITY_NAME}: restore the file, or "
                "start with an empty directory as a new node"
            )
        self._count = config.workers or max(present, default=0) + 1
        self._workers = {number: _Worker() for number in sorted({*range(self._count), *present})}
        check_ports(config, max(self._workers) + 1)
        self._first = self._workers[0]
        self._changed = asyncio.Condition()
        self._told: Others | None = None
        self._code = 0

    async def run(self) -> int:
        """Run until ``stop`` is set, or until no restart can help. Returns the exit code."""
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._keep(number)) for number in self._workers]
            tasks.append(group.create_task(report_to_systemd(self._environ, self._health)))
            await self._stop.wait()
            for task in tasks:
                task.cancel()
        return self._code

    # -- one worker ----------------------------------------------------------------------------

    async def _keep(self, number: int) -> None:
        worker, backoff, loop = (
            self._workers[number],
            Backoff(*RESTART_DELAYS_S),
            asyncio.get_running_loop(),
        )
        while (assignment := await self._next_assignment(number)) is not None:
            began_s = loop.time()
            code = await self._run_process(worker, assignment)
            if self._stop.is_set():  # the signal has reached the whole process group
                return
            is_hopeless = code in (WRONG_CONFIGURATION, NOT_A_MEMBER) or not worker.has_reported
            if number == 0 and is_hopeless:
                self._code = code if code > 0 else FAILED
                self._stop.set()
                return
            if loop.time() - began_s >= STEADY_S:
                backoff.reset()
            delay_s = backoff.next_s()
            if code == NOT_A_MEMBER:
                delay_s = max(delay_s, 4 * REPORT_INTERVAL_S)  # until worker 0 has confirmed it
            else:
                _log.error("worker_ended", worker=number, exit_code=code, restart_in_s=delay_s)
            await asyncio.sleep(delay_s)
        del self._workers[number]

    async def _next_assignment(self, number: int) -> Assignment | None:
        """Wait until the worker may start. None: it is not needed any more."""
        config, machine = self._config, ""
        if number:
            first = await self._report_of_first(lambda report: True)
            await asyncio.to_thread(self._delete_if_removed, number, first)
            if number not in further_workers_in(self._disk, config.data_dir):
                if number >= self._count:
                    return None
                first = await self._report_of_first(lambda report: report.readiness)
                if not first.allows_workers and number == 1:
                    hint = "upgrade every node, then run `quorumlog cluster raise-level`"
                    _log.warning("workers_wait_for_feature_level", hint=hint)
                first = await self._report_of_first(lambda it: it.readiness and it.allows_workers)
            config, machine = config_of(config, number, first.name), first.node_id
        # Also for worker 0 after a restart: without other seeds, it would wait to be found.
        seeds = [each.report.seed for each in self._workers.values() if each.report][:1]
        join = (*seeds, *config.join)[:MAX_SEEDS]
        settings = asdict(replace(config, join=join, bootstrap_expect=config.expect))
        return Assignment(settings, number, self._count, machine, os.getpid())

    async def _report_of_first(self, is_enough: Callable[[Report], bool]) -> Report:
        async with self._changed:
            while (report := self._first.report) is None or not is_enough(report):
                await self._changed.wait()
        return report

    def _delete_if_removed(self, number: int, first: Report) -> None:
        """The cluster removes a worker only after all its replicas have moved. This blocks."""
        disk, directory = self._disk, directory_of(self._config.data_dir, number)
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
        """Return the exit code. If this is cancelled, it stops the process, and waits for that."""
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
                self._told = None
            if not await self._listen(worker, reader):
                _log.error("worker_hangs", worker=assignment.number, pid=process.pid)
                _send(process, signal.SIGKILL)
            return await process.wait()
        finally:
            worker.report, worker.writer, worker.has_ended = None, None, True
            self._tell_first()
            await _end(process)
            writer.close()
            if self._stop.is_set() and process.returncode == FAILED:
                self._code = self._code or FAILED

    async def _listen(self, worker: _Worker, reader: asyncio.StreamReader) -> bool:
        """Read the reports until the process ends. False: it has stopped to report."""
        limit_s, silent_s = watchdog_s(self._environ) or WATCHDOG_S, 0
        # Counted in steps, so that a pause of the whole machine counts as one second.
        while silent_s < limit_s:
            try:
                async with asyncio.timeout(1):
                    line = await reader.readline()
            except TimeoutError:
                silent_s += worker.report is not None
                continue
            except OSError:
                return True
            if not line.endswith(b"\n"):
                return True
            report, silent_s = Report(**json.loads(line)), 0
            if report != worker.report:
                worker.report, worker.has_reported = report, True
                self._tell_first()
                async with self._changed:
                    self._changed.notify_all()
        return False

    # -- the health of the node ----------------------------------------------------------------

    def _others(self) -> Others:
        """A worker that has failed does not hold up the start: a restart of the node would not
        help. One that is being removed, or cannot be added yet, is not needed for readiness."""
        first = self._first.report
        present = further_workers_in(self._disk, self._config.data_dir)
        needed = range(1, self._count) if first and first.allows_workers else present
        reports = {number: each.report for number, each in self._workers.items()}
        return Others(
            startup=all(
                each.has_ended or (each.report is not None and each.report.startup)
                for number, each in self._workers.items()
                if number in present
            ),
            readiness=first is not None
            and first.readiness
            and all((it := reports.get(n)) and it.readiness for n in needed if n < self._count),
        )

    def _tell_first(self) -> None:
        others = self._others()
        if others != self._told and self._first.writer is not None:
            self._first.writer.write(line_of(others))
        self._told = others

    def _health(self) -> Health:
        first, others = self._first.report, self._told or Others()
        has_started = first is not None and first.startup and others.startup
        return Health(startup=has_started, readiness=others.readiness)


def _send(process: asyncio.subprocess.Process, number: int) -> None:
    with suppress(ProcessLookupError):
        process.send_signal(number)


async def _end(process: asyncio.subprocess.Process) -> None:
    _send(process, signal.SIGTERM)
    try:
        async with asyncio.timeout(STOP_S):
            await process.wait()
    except TimeoutError:
        _send(process, signal.SIGKILL)
        await process.wait()
