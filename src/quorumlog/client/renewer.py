"""Lets a second process renew the leases of a client whose threads compute.

A thread that has released the GIL gets it back after about 5 ms for each thread that computes, and
Python has no priorities for it. A renewal waits for the GIL about ten times, so with 40 such
threads it takes seconds. The renewer (:mod:`quorumlog.client.renewer_process`) needs no GIL of this
process. It reads JSON lines from its input, and writes to memory that both processes share:

- ``["open", client, servers, tls, token]`` and ``["close", client]``. For a directory, ``servers``
  is what the client knows of its store
- ``["runs", client]``: the event loop of the client has had a turn
- ``["renew", slot, serial, client, table, topic id, lease, ttl_s]`` and ``["end", slot]``

Each lease has a *slot* in the shared memory, with two 64-bit integers: its serial, and when its
last confirmed renewal was sent, in ms. Slots are used again, so the *serial*, a number that is
never repeated, shows which lease the time belongs to.

The process renews a lease only while the program uses the processor, and while the client reports
that its event loop runs. So a program that hangs still loses its leases. A lease calls
``Renewals.sent_s`` to learn of the renewals that the process has made for it.
"""

import asyncio
import itertools
import json
import mmap
import os
import signal
import sys
import threading
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, ClassVar, Final

from quorumlog._base.runtime import unpatched
from quorumlog._base.runtime.affinity import at_fork
from quorumlog._base.runtime.interpreter import module_command, module_environment
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.system import file_in_memory
from quorumlog.client.routing.nodes import Nodes

if TYPE_CHECKING:
    from quorumlog._shared.net.tls.settings import Tls
    from quorumlog.client.known_store import KnownStore


_log = get_logger(__name__)

MANY_THREADS: Final = 16
"""A process with this number of threads gets a renewer, whatever they do: once they compute, it is
too late to start one."""
SLOTS: Final = 65_536
_SLOT_BYTES: Final = 16
MEMORY_BYTES: Final = SLOTS * _SLOT_BYTES
MEMORY_DESCRIPTOR: Final = 3
"""The descriptor of the shared memory in the renewer process."""

_CHECK_S: Final = 0.25
"""The interval at which a client with leases counts the threads, and reports that its loop runs."""
_READY_S: Final = 5.0
"""How long ``prepare`` waits at most for the process to know all leases."""
_POLL_S: Final = 0.02
_STARTS: Final = 3
"""How often one client tries to start the process."""


@dataclass(eq=False, slots=True)
class Renewals:
    """The renewals of one lease by the second process.

    It implements :class:`~quorumlog.coordination.ports.ExternalRenewals`.

    Attributes:
        slot: the place of the lease in the shared memory. None: it was not given to the process.
    """

    renewer: "Renewer"
    table: str
    topic_id: int
    lease: int
    ttl_s: float
    slot: int | None = None
    serial: int = 0

    def sent_s(self) -> float:
        return (self.shared_ms() or 0) / 1000

    def shared_ms(self) -> int | None:
        """Return when the process sent its last confirmed renewal, or 0 before the first.
        None: the process does not know this lease."""
        slot = self.slot
        process = self.renewer.process
        if slot is None or process is None or process.memory[2 * slot] != self.serial:
            return None
        sent_ms = process.memory[2 * slot + 1]
        # Another thread may have ended this lease, and given its slot to the next one.
        return sent_ms if self.slot == slot else None

    def end(self) -> None:
        self.renewer.remove(self)


class Renewer:
    """The list of one client's leases, which it gives to the process once there are many threads.

    The client continues to renew them too.
    """

    def __init__(
        self,
        nodes: Nodes,
        tls: "Tls | None",
        token: str | dict[str, str],
        store: "KnownStore | None" = None,
    ) -> None:
        """``token`` is the secret, or ``{"file": path}``."""
        self.process: _Process | None = None
        self._store = store
        self._nodes = nodes
        self._credentials = tls and asdict(tls), token
        self._leases: dict[Renewals, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._starts_left = _STARTS

    def add(self, table: str, topic_id: int, lease: int, ttl_s: float) -> Renewals:
        renewals = Renewals(self, table, topic_id, lease, ttl_s)
        self._leases[renewals] = None
        if self.process is not None:
            self.process.add(renewals)
        if self._timer is None:
            self._check()
        else:
            self._start_for(threading.active_count())
        return renewals

    def remove(self, renewals: Renewals) -> None:
        self._leases.pop(renewals, None)
        if self.process is not None:
            self.process.remove(renewals)

    async def prepare(self, more_threads: int) -> None:
        """Return when the leases are safe from this number of further threads.

        A queue consumer calls this before it starts its threads. It also returns, without an error,
        if the process cannot start or is not ready within ``_READY_S``.
        """
        self._start_for(threading.active_count() + more_threads)
        for _ in range(int(_READY_S / _POLL_S)):
            if self.process is None or all(each.shared_ms() is not None for each in self._leases):
                return
            await asyncio.sleep(_POLL_S)

    def _check(self) -> None:
        """Notice the end of the process, and start one if needed. Repeats while there
        are leases."""
        self._timer = None
        if self.process is not None and not self.process.report(self):
            _log.warning("lease_renewer_failed", error="its process has ended")
            self.process.leave(self)
            self.process = None
        if self._leases:
            self._start_for(threading.active_count())
            self._timer = asyncio.get_running_loop().call_later(_CHECK_S, self._check)

    def _start_for(self, threads: int) -> None:
        if self.process is not None or threads < MANY_THREADS or not self._starts_left:
            return
        self._starts_left -= 1
        servers = self._nodes.seeds() if self._store is None else self._store.to_json()
        try:
            self.process = _Process.join(self, servers, *self._credentials)
        except OSError as error:
            _log.warning("lease_renewer_failed", error=str(error))
            return
        for renewals in self._leases:
            self.process.add(renewals)

    def close(self) -> None:
        self._starts_left = 0
        if self._timer is not None:
            self._timer.cancel()
        process, self.process = self.process, None
        if process is not None:
            for renewals in self._leases:
                process.remove(renewals)
            process.leave(self)


class _Process:
    """The handle of the renewer process.

    All clients of a program share one, as they share the GIL. It ends with the last of them.
    """

    _lock: ClassVar = threading.RLock()
    _shared: ClassVar["_Process | None"] = None
    _serials: ClassVar = itertools.count(1)
    """Serials count across all processes, because a lease keeps its old slot and serial until the
    next process has it."""

    @classmethod
    def join(cls, client: Renewer, servers: object, tls: object, token: object) -> "_Process":
        """Return the shared process, which is started if none runs. Raises OSError."""
        with cls._lock:
            if cls._shared is None or not cls._shared._is_running():
                cls._shared = cls()
            cls._shared._clients.add(client)
            cls._shared._send("open", id(client), servers, tls, token)
            return cls._shared

    @classmethod
    def forget(cls) -> None:
        """In the child of a fork, drop the parent's process, and a lock that may be held."""
        cls._lock = threading.RLock()
        cls._shared = None

    def __init__(self) -> None:
        if sys.platform != "linux":
            raise OSError(f"it needs Linux, not {sys.platform}")
        command = [*module_command("quorumlog.client.renewer_process"), str(os.getpid())]
        with ExitStack() as descriptors:
            memory = descriptors.enter_context(file_in_memory("quorumlog-leases")).fileno()
            os.ftruncate(memory, MEMORY_BYTES)
            self.memory = memoryview(mmap.mmap(memory, MEMORY_BYTES)).cast("q")
            reader, self._input = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
            descriptors.callback(unpatched.close, reader)
            try:
                # Not `subprocess`, which waits for the GIL many times.
                self.pid = unpatched.spawn(
                    command,
                    module_environment(),
                    file_actions=[
                        (os.POSIX_SPAWN_DUP2, reader, 0),
                        (os.POSIX_SPAWN_DUP2, memory, MEMORY_DESCRIPTOR),
                        (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
                    ],
                    # Terminals and systemd send these to all processes, and the program may still
                    # finish its work.
                    setsigmask=[signal.SIGINT, signal.SIGTERM, signal.SIGHUP],
                )
            except OSError:
                unpatched.close(self._input)
                raise
        self._has_ended = False
        self._free = list(range(SLOTS))
        self._unsent = bytearray()
        self._clients: set[Renewer] = set()
        _log.info("lease_renewer_started", pid=self.pid)

    def add(self, renewals: Renewals) -> None:
        """Let the process renew a lease. If no slot is free, only the client renews it."""
        with self._lock:
            renewals.slot = self._free.pop() if self._free else None
            if renewals.slot is not None:
                renewals.serial = next(self._serials)
                lease = renewals.table, renewals.topic_id, renewals.lease, renewals.ttl_s
                self._send("renew", renewals.slot, renewals.serial, id(renewals.renewer), *lease)

    def remove(self, renewals: Renewals) -> None:
        with self._lock:
            slot, renewals.slot = renewals.slot, None
            if slot is not None:
                self._free.append(slot)
                self._send("end", slot)

    def _send(self, *line: object) -> None:
        """Write a line without blocking. What does not fit into the pipe goes with the
        next line."""
        self._unsent += json.dumps(line).encode() + b"\n"
        with suppress(OSError):  # the pipe is full, or the process has ended
            del self._unsent[: os.write(self._input, self._unsent)]

    def report(self, client: Renewer) -> bool:
        """Tell the process that the event loop of ``client`` runs. Returns whether it runs too."""
        with self._lock:
            if is_running := self._is_running():
                self._send("runs", id(client))
            return is_running

    def _is_running(self) -> bool:
        try:
            self._has_ended = self._has_ended or unpatched.waitpid(self.pid, os.WNOHANG)[0] != 0
        except ChildProcessError:  # the program has waited for it
            self._has_ended = True
        return not self._has_ended

    def leave(self, client: Renewer) -> None:
        with self._lock:
            self._clients.remove(client)
            if self._clients:
                return self._send("close", id(client))
            if self._is_running():
                with suppress(ProcessLookupError, ChildProcessError):
                    os.kill(self.pid, signal.SIGKILL)
                    unpatched.waitpid(self.pid, 0)
            self._has_ended = True
            unpatched.close(self._input)


at_fork(after_in_child=_Process.forget)
