"""The start of the process that serves a ``file:`` directory to the programs that share it.

A client that finds no such process starts this module (``client/directory/node_process.py``). The
arguments are the directory and its mode, and the standard input is a connection to that client, the
*first* one. Errors of the start are sent on that connection.
docs/design/embedded.md has the reasons::

    client ── starts ──> starter    takes the lock, forks, and ends, so the client can reap it
                           └─ keeper    imports the node, and forks it again if it is killed
                                └─ node     serves until the last client has left (directory.py)

The lock is taken before the node is imported. So if several clients start a process at once, all
but one end quickly, and their clients connect to the winner.

There are three variants:

- A *reader*, whose client may not write, takes no lock and has no keeper.
- A *successor* replaces a running node, its predecessor, for a client whose program has better
  limits or packages.
- An *early* process is started by ``connect``. It imports the node while the program imports the
  client, and touches the directory only after the first call.

The *mode* is that of the address, as in SQLite: ``ro`` only reads, ``rw`` also writes data that
must exist, and ``rwc`` also creates it. The data exists if the directory has the file
``shared.IDENTITY_NAME``. To *sign* is to name this process in the lock file, by which clients see
that the directory is served. A *stamp* changes when a package is installed, upgraded or removed.
"""

import faulthandler
import gc
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from typing import Final

from quorumlog._base.runtime.system import descriptor_limit, raise_descriptor_limit
from quorumlog.errors import QuorumlogError, UnusableDirectory
from quorumlog.local.files.file_systems import check_file_system, check_lock
from quorumlog.local.files.own_files import InheritingDisk, access_of, check_directory_is_ours
from quorumlog.local.owner import become_owner
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.surroundings import raise_limits, stamp_of_files

_HAND_OVER_S: Final = 20.0
"""How long a successor waits for the end of the node that it replaces."""
_RELEASE_S: Final = 1.0
"""How long it then waits for the lock, which the keeper of that node holds a moment longer."""
_FIRST_CALL_S: Final = 2.0
"""How long a process that was started early waits for the first call of its program."""
_POLL_S: Final = 0.002
_MAX_INHERITED_DESCRIPTOR: Final = 1 << 20
_STANDARD_DESCRIPTORS: Final = 3
"""Those of stdin, stdout and stderr."""


def main(
    path: str, mode: str, first: socket.socket, predecessor: socket.socket | None, *, is_early: bool
) -> None:
    """Serve the directory ``path``. This returns in each of the processes when its work is done.

    Args:
        predecessor: a connection to the node that this process is to replace, if any.
    """
    os.setsid()  # Ctrl-C and Ctrl-Z in the terminal of one program must not reach this process
    gc.disable()  # imports leave no garbage
    if is_early:
        if os.fork():
            return  # the program must not have to wait for the end of its child
        if not _import_and_wait(first):
            return
    if mode != "rwc" and not os.path.exists(f"{path}/{shared.IDENTITY_NAME}"):
        return  # the data has gone since the client looked, and the client reports that
    os.chdir(path)
    raise_limits()
    raise_descriptor_limit()
    writes = mode != "ro" and shared.may_write(path)
    check_file_system(path)
    if not writes:
        _detach_and_serve(path, first, writes=False, is_early=is_early)
    elif _take_directory(path, predecessor):
        with _without_traces_of_a_failure():
            check_lock(path, shared.LOCK_NAME)
            shared.sign(".")
            _detach_and_serve(path, first, writes=True, is_early=is_early)


def _detach_and_serve(path: str, first: socket.socket, *, writes: bool, is_early: bool) -> None:
    """Leave the starter behind, import the node, and serve the directory."""
    # The program that has started this process must not have to wait for its end.
    if not is_early and os.fork():
        return
    _redirect_output(writes=writes)
    if writes:
        shared.sign(".")  # again, because a signature names one process, and ends with it
    files = stamp_of_files()

    from quorumlog.local.directory import serve

    # From now on, the garbage collector skips the objects that the imports have created.
    gc.freeze()
    if not writes:
        serve(path, first, files, writes=False)
    elif _fork_nodes(first):
        shared.sign(".")
        # A node that replaces a killed one finds the first connection closed.
        is_first_open = first.fileno() >= 0
        serve(path, first if is_first_open else None, files, writes=True)


def _fork_nodes(first: socket.socket) -> bool:
    """Act as the keeper: fork a node, and another one whenever that one is killed by a signal.

    Imports take most of a start, so a node that is forked after them is soon ready.

    Returns:
        True in each child, which is to serve. False in the keeper, when no further node is needed.
    """
    # If the program ignores this signal, the exit status of children would be lost.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    while True:
        node = os.fork()
        if node == 0:
            return True
        first.close()
        _, status = os.waitpid(node, 0)
        if not os.WIFSIGNALED(status):
            return False
        print(f"process {node} was ended by signal {os.WTERMSIG(status)}", file=sys.stderr)
        if not os.path.exists(shared.WRITERS_SOCKET):
            return False  # it was not ready, and the next one might fail in the same way
        os.unlink(shared.WRITERS_SOCKET)


def _import_and_wait(first: socket.socket) -> bool:
    """Import the node before the first call (``client/directory/early_start.py``). Return whether
    that call has come. After an error the client starts another process, which reports it."""
    try:
        files = stamp_of_files()
        import_module("quorumlog.local.directory")
        first.settimeout(_FIRST_CALL_S)
        is_called = first.recv(len(shared.GO_ON)) == shared.GO_ON
        first.setblocking(False)
        # If a package was installed meanwhile, the modules in this process are out of date.
        return is_called and files == stamp_of_files()
    except Exception:
        return False


def _take_directory(path: str, predecessor: socket.socket | None) -> bool:
    """Lock the directory until this process ends. False: another process has it."""
    check_directory_is_ours(path)
    # A process of root changes to the user who owns the data.
    become_owner(path)
    access = access_of(path)
    if access is not None:
        os.umask(0o777 & ~access.directory_mode)
    deadline_s = 0.0  # without a predecessor, there is only one attempt
    if predecessor is not None and _relieve(path, predecessor):
        deadline_s = time.monotonic() + _RELEASE_S
    while True:
        try:
            lock = InheritingDisk(path).lock(shared.LOCK_NAME)
        except BlockingIOError:
            if time.monotonic() >= deadline_s:
                return False
            time.sleep(_POLL_S)  # a blocking wait for the lock would have no time limit
        else:
            if lock.status().st_nlink:
                return True
            lock.release()  # a first start that has failed has just removed this file


@contextmanager
def _without_traces_of_a_failure() -> Iterator[None]:
    """If the block fails before there is a store, remove the files of this process. It must have
    the lock. The client gets the reason."""
    created = [] if os.path.lexists(shared.LOG_NAME) else [shared.LOG_NAME]
    try:
        yield
    except Exception:
        if not os.path.exists(shared.IDENTITY_NAME):
            # The lock is last, because the next process may start as soon as it has gone.
            for name in (*created, shared.LOCK_NAME):
                with suppress(OSError):
                    os.unlink(name)
        raise


def _relieve(path: str, predecessor: socket.socket) -> bool:
    """Ask the node at the other end to stop, and wait for that. False: it had ended before."""
    # The other clients are served during these imports, and are not disturbed if they fail.
    import_module("quorumlog.local.directory")
    from quorumlog._shared.net import local_calls as calls
    from quorumlog.local.node.settings import config_of

    config_of(path)  # invalid settings, too, must fail while the predecessor still serves
    with predecessor:
        predecessor.settimeout(_HAND_OVER_S)
        try:
            predecessor.sendall(calls.frame(calls.HAND_OVER))
        except ConnectionError:
            return False
        with suppress(ConnectionError, TimeoutError):
            # The predecessor closes the connection when it has closed its files.
            while predecessor.recv(65_536):
                pass
    return True


def _redirect_output(*, writes: bool) -> None:
    """Send the standard error to the directory's file of messages. A reader drops it.

    Until now, it has gone to the program that has started this process. A crash of the interpreter
    is still reported there, until the node is ready.
    """
    faulthandler.enable(os.dup(2), all_threads=False)
    os.dup2(1, 2)
    if writes:
        with suppress(OSError):  # a full disk needs a node, which frees space
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW
            messages = os.open(shared.LOG_NAME, flags, 0o644)
            os.dup2(messages, 2)
            os.close(messages)
            InheritingDisk(".").pass_on_access(shared.LOG_NAME)


def _close_inherited(lowest: int) -> None:
    """Close all descriptors from ``lowest`` on. This process may outlast the program that has
    started it, and must not keep that program's files open, such as the sockets of a web server."""
    try:
        highest = max(map(int, os.listdir("/dev/fd")))
    except (OSError, ValueError):
        highest = min(descriptor_limit(), _MAX_INHERITED_DESCRIPTOR)
    os.closerange(lowest, highest + 1)


def _report(path: str, first: socket.socket, error: Exception) -> None:
    """Send ``error`` to the first client, whose call then raises it."""
    from quorumlog._shared.net.local_calls import ERROR, encode_error, frame

    if not isinstance(error, QuorumlogError):
        reason = f"{type(error).__name__}: {error}"
        if isinstance(error, BlockingIOError | MemoryError) or "new thread" in reason:
            reason += ". Raise the limits of this program for processes, threads and memory"
        error = UnusableDirectory(f"{path} cannot be served: {reason}")
    with suppress(OSError):  # the client has gone
        first.sendall(frame(ERROR, 0, encode_error(error)))


def _run(path: str, mode: str, *options: str) -> None:
    """Run with the arguments of the command line, and end the process."""
    predecessor = None
    if shared.SUCCESSOR_OPTION in options:
        predecessor = socket.socket(fileno=shared.PREDECESSOR_DESCRIPTOR)
    _close_inherited(
        _STANDARD_DESCRIPTORS if predecessor is None else shared.PREDECESSOR_DESCRIPTOR + 1
    )
    # The connection gets another descriptor, because libuv does not close descriptor 0.
    first = socket.socket(fileno=os.dup(0))
    os.dup2(1, 0)
    exit_code = 1
    try:
        main(path, mode, first, predecessor, is_early=shared.EARLY_OPTION in options)
        exit_code = 0
    except Exception as error:
        sys.excepthook(type(error), error, error.__traceback__)
        _report(path, first, error)
        exit_code = 0  # otherwise the client reports the last line of the output
    finally:
        os._exit(exit_code)


if __name__ == "__main__":
    _run(*sys.argv[1:])
