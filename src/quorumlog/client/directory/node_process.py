"""The system calls with which a client starts, dials and leaves the node of a ``file:`` directory.

``connector.py`` and ``early_start.py`` decide when. The node is no child of the program, so that it
can serve other programs when this one has ended (docs/design/embedded.md)::

    program --spawns--> first process    tries to lock the directory, and ends
                          `--forks--> keeper --forks--> node

The program passes one end of a socket pair to the first process. That becomes its connection to the
node. The *keeper* forks the node again if that is killed. The first process begins a new process
group, so its process id also names the group of the keeper and the node.

Importing this module installs two hooks. After a fork, the child gives up the connections of its
parent. At the end of the program, it waits for each node that has no other client, so that the
directory can be moved or deleted at once.

Nothing here needs an event loop, or imports the rest of the client.
"""

import fcntl
import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final
from weakref import WeakKeyDictionary

from quorumlog._base.runtime import unpatched
from quorumlog._base.runtime.affinity import at_fork
from quorumlog._base.runtime.interpreter import module_command, module_environment
from quorumlog._base.runtime.program_end import at_program_end
from quorumlog._base.runtime.system import file_in_memory
from quorumlog.errors import Unavailable, UnusableDirectory
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.surroundings import Surroundings, has_own_files

_MODULE: Final = "quorumlog.local.process"
_MAX_SOCKET_PATH_BYTES: Final = 100
_LAST_OUTPUT_BYTES: Final = 65_536
_MAX_REASON_CHARACTERS: Final = 500
_READ_BYTES: Final = 65_536
_STDIN, _STDOUT, _STDERR = 0, 1, 2
_EXIT_S: Final = 10.0
"""How long the end of a program waits for its directories to come to rest."""
_EXIT_POLL_S: Final = 0.002

_sockets: Final[WeakKeyDictionary[socket.socket, int]] = WeakKeyDictionary()
"""The connections to nodes, each with the id of the process that has created it. uWSGI forks
without Python's hooks, and its children must not end the connections of their parent."""
_used_directories: Final[dict[str, int]] = {}
"""The paths of directories, each with the id of the process that has used it."""
_reaped_groups: Final[set[int]] = set()
"""The process groups for which a thread of :func:`reap` waits."""


def can_start() -> bool:
    """Whether this program has a Python and the files with which to start a node."""
    try:
        module_command(_MODULE)
    except OSError:
        return False
    return has_own_files()


class NewProcess:
    """A process that tries to lock a directory. It ends when it has, and leaves a node behind.

    Args:
        mode: ``ro``, ``rw`` or ``rwc``, as in the address.
        predecessor: a connection to the node that the new one replaces.
        is_early: end at once, and leave a process behind that takes the lock when the client tells
            it to (``early_start.py``).

    Attributes:
        connection: to that node. It ends without a greeting if another process has the lock.

    Raises:
        UnusableDirectory: no process can be started.
    """

    def __init__(
        self,
        path: str,
        mode: str,
        *,
        predecessor: socket.socket | None = None,
        is_early: bool = False,
    ) -> None:
        self._path = path
        self._exit_code: int | None = None
        try:
            command = [*module_command(_MODULE), path, mode]
        except OSError as error:
            raise UnusableDirectory(
                f"no process can be started to serve {path}, because {error}. If only this process "
                f"uses the directory, connect to file:{path}?exclusive=1"
            ) from error
        if predecessor is not None:
            command.append(shared.SUCCESSOR_OPTION)
        if is_early:
            command.append(shared.EARLY_OPTION)
        with ExitStack() as undo:
            self._output = undo.enter_context(file_in_memory("quorumlog-start"))
            self.connection, other = (_own(each, path) for each in socket.socketpair())
            undo.enter_context(self.connection)
            passed = {_STDIN: other.fileno(), _STDERR: self._output.fileno()}
            if predecessor is not None:
                passed[shared.PREDECESSOR_DESCRIPTOR] = predecessor.fileno()
            with other:
                try:
                    self._pid = _spawn(command, passed)
                except OSError as error:
                    raise UnusableDirectory(
                        f"no process can be started to serve {path} ({error}): check the limits "
                        "of this program, such as `ulimit -u`"
                    ) from error
            undo.pop_all()

    def has_ended(self) -> bool:
        """Return whether the process has ended, without waiting. Resume it if it is suspended."""
        if self._exit_code is None:
            try:
                ended, status = unpatched.waitpid(self._pid, os.WNOHANG)
                if not ended:
                    os.kill(self._pid, signal.SIGCONT)
                    return False
                self._exit_code = os.waitstatus_to_exitcode(status)
            except (ChildProcessError, ProcessLookupError):  # the program has waited for it
                self._exit_code = 0
            reap(self._pid)
        return True

    def check(self) -> None:
        """Raise the reason if the process has ended before it could report one itself."""
        if not self._exit_code or self._exit_code == -signal.SIGKILL:
            return  # a process that is killed is started again
        if not has_own_files():
            # This error is retried, because another program may start a node meanwhile.
            raise Unavailable(
                f"this program cannot start the process that serves {self._path}, because its "
                "installation of quorumlog was removed: restart the program"
            )
        # The last line of a traceback names the error.
        reason = self._read_output().strip().rpartition("\n")[2]
        if self._exit_code > 0:
            ending = f"exit code {self._exit_code}"
        elif reason or -self._exit_code not in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            ending = f"signal {-self._exit_code}"
        else:
            return  # a signal from outside has stopped it, so it is started again too
        raise UnusableDirectory(
            f"the process that serves {self._path} has ended at its start with {ending}"
            + (f": {reason[:_MAX_REASON_CHARACTERS]}" if reason else "")
        )

    def check_for_crash(self) -> None:
        """Raise UnusableDirectory if the node that the process has left behind has crashed."""
        _, _, report = self._read_output().partition("Fatal Python error: ")
        if report:
            cause, *lines = report.splitlines()
            frames = [line.strip() for line in lines if line.startswith("  File ")]
            raise UnusableDirectory(
                f"the process that serves {self._path} has crashed at its start: "
                + ", ".join([cause, *frames[:1]])
            )

    def _read_output(self) -> str:
        """Return the end of what the process and its node have written to standard error."""
        size_bytes = os.fstat(self._output.fileno()).st_size
        start = max(size_bytes - _LAST_OUTPUT_BYTES, 0)
        return os.pread(self._output.fileno(), _LAST_OUTPUT_BYTES, start).decode(errors="replace")

    def close(self) -> None:
        """End the process if it still runs. The connection stays open."""
        self._output.close()
        if not self.has_ended():
            with suppress(ChildProcessError, ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)
                unpatched.waitpid(self._pid, 0)
            reap(self._pid)


def _spawn(command: list[str], passed: dict[int, int]) -> int:
    """Start ``command``, and return its process id.

    Args:
        passed: descriptors of this process, by the numbers that they get in the new one.
    """
    actions: list[tuple[object, ...]] = []
    with ExitStack() as copies:
        for number, descriptor in passed.items():
            # Without standard streams, a descriptor may have a number that an earlier one replaces.
            copy = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, max(passed) + 1)
            copies.callback(unpatched.close, copy)
            actions.append((os.POSIX_SPAWN_DUP2, copy, number))
        actions.append((os.POSIX_SPAWN_OPEN, _STDOUT, os.devnull, os.O_RDWR, 0))
        # The node tells its clients the release, limits and priority of this program. A client
        # that has better ones can then replace the node.
        surroundings = {shared.SURROUNDINGS_VARIABLE: Surroundings.here().encode()}
        environment = module_environment() | surroundings
        # Not `subprocess`, which waits for a pipe that the fork of another thread may inherit.
        return unpatched.spawn(command, environment, file_actions=actions, setsigmask=())


def reap(group: int) -> None:
    """Collect the exit statuses of the process group ``group``, if this process has adopted it.

    The first process of a container adopts all orphans, and they would stay as zombies. A thread
    waits for those that still run.
    """
    if group in _reaped_groups:
        return
    try:
        while unpatched.waitpid(-group, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return

    def wait_for_all() -> None:
        with suppress(ChildProcessError):
            while True:
                unpatched.waitpid(-group, 0)
        _reaped_groups.discard(group)

    _reaped_groups.add(group)
    with suppress(RuntimeError):  # no thread can be started
        threading.Thread(target=wait_for_all, name="quorumlog-reaper", daemon=True).start()


def dial(path: str, name: str) -> socket.socket | None:
    """Return a connection to the socket ``name`` that does not block. None: no node accepts one."""
    with ExitStack() as undo, _short_path(path, name) as address:
        connection = undo.enter_context(_own(socket.socket(socket.AF_UNIX), path))
        try:
            connection.connect(address)
        except (FileNotFoundError, ConnectionError, BlockingIOError):
            return None
        undo.pop_all()
    return connection


def wake(path: str) -> None:
    """Resume the serving processes. They have no terminal that would do it after SIGSTOP."""
    with suppress(OSError):
        serving = shared.signature(path)
        if serving is not None and shared.is_served(path):
            os.killpg(serving.process_group, signal.SIGCONT)


@contextmanager
def _short_path(directory: str, name: str) -> Iterator[str]:
    """Yield a path to the socket ``name`` that is short enough for ``connect``.

    The address of a socket has little more than 100 bytes, so a long directory needs another name.
    """
    with ExitStack() as stack:
        if len(os.fsencode(f"{directory}/{name}")) <= _MAX_SOCKET_PATH_BYTES:
            short = directory
        elif os.path.isdir("/proc/self/fd"):
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(unpatched.close, descriptor)
            short = f"/proc/self/fd/{descriptor}"
        else:
            from tempfile import TemporaryDirectory

            short = stack.enter_context(TemporaryDirectory(dir="/tmp")) + "/d"
            os.symlink(directory, short)
        yield f"{short}/{name}"


def _own(connection: socket.socket, path: str) -> socket.socket:
    """Make ``connection`` non-blocking, and register it for the hooks of forks and of the end."""
    connection.setblocking(False)
    _sockets[connection] = _used_directories[path] = os.getpid()
    return connection


def _disown_after_fork() -> None:
    """In the child of a fork, replace the connections of the parent with ``/dev/null``.

    Otherwise the calls of a parent that is killed would last as long as its child. The descriptors
    are not closed, because the inherited socket objects may still close these numbers.
    """
    with suppress(OSError), open(os.devnull, "rb") as nothing:
        for connection in _sockets:
            if connection.fileno() >= 0:
                os.dup2(nothing.fileno(), connection.fileno(), inheritable=False)
    _sockets.clear()
    _reaped_groups.clear()


def _leave_directories() -> None:
    """End the connections of this process, and wait for each node that ends with them."""
    own = os.getpid()
    for reference in _sockets.keyrefs():
        connection = reference()
        if connection is not None and _sockets.get(connection) == own:
            with suppress(OSError):  # it is closed
                connection.shutdown(socket.SHUT_RDWR)
    deadline_s = time.monotonic() + _EXIT_S
    for path, user in list(_used_directories.items()):
        with suppress(OSError):  # also the time limit
            while user == own and shared.is_served(path) and time.monotonic() < deadline_s:
                wake(path)
                if _visit(path, deadline_s):
                    break
                time.sleep(_EXIT_POLL_S)  # the node may be starting or stopping


def _visit(path: str, deadline_s: float) -> bool:
    """Connect and leave. The node ends this connection at once if it has other clients, and
    otherwise after it has closed its files. False: the node is starting or ending."""
    from quorumlog._shared.net import local_calls as calls

    connection = dial(path, shared.socket_name(writes=shared.may_write(path)))
    if connection is None:
        return False
    with connection, suppress(ConnectionError):
        connection.settimeout(max(deadline_s - time.monotonic(), _EXIT_POLL_S))
        if connection.recv(1):  # the node's greeting has begun
            connection.sendall(calls.frame(calls.LEAVE))
            while connection.recv(_READ_BYTES):
                pass
            return True
    return False


at_fork(after_in_child=_disown_after_fork)
at_program_end(_leave_directories)
