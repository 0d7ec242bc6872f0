"""Shortens the first call to a ``file:`` directory, by starting its process early.

A directory is served by a node in a process of its own, and most of a start is spent on imports. So
``connect`` lets that process import the node while the program imports the client:

1. :func:`early_start` starts the process before these imports, if no node runs.
2. The process touches nothing, and waits. It ends by itself if no call follows soon.
3. At the first call, :func:`use_early_process` tells it to lock the directory. If another node runs
   by then, :func:`dismiss_early_process` ends it.

The process detaches itself, because the program may wait for children of its own. If anything about
it is amiss, the client starts a process as usual, which also reports the errors.
"""

import fcntl
import os
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Final, NamedTuple

from quorumlog._base.runtime import unpatched
from quorumlog.client.directory.node_process import NewProcess
from quorumlog.errors import QuorumlogError
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.directory_address import DirectoryAddress
from quorumlog.protocol.surroundings import Surroundings

_POLL_S: Final = 0.002
_DETACH_S: Final = 1.0
"""How long the program waits for the process to detach itself, after its own imports."""


class _Waiting(NamedTuple):
    """A process that waits on ``connection``. The other fields tell how it was started.

    Attributes:
        turn: keeps other programs from starting such a process, until it is closed.
        socket_file: the status of ``connection``, which tells it from a file with the same number.
        program: the id of the process that has started it. The child of a fork must not use it.
        surroundings: the user, limits and priority that it has inherited.
    """

    connection: socket.socket
    turn: ExitStack
    socket_file: os.stat_result
    address: DirectoryAddress
    program: int
    surroundings: Surroundings


_waiting: Final[list[_Waiting]] = []
"""At most one, because a program imports the client once."""


@contextmanager
def early_start(address: DirectoryAddress) -> Iterator[None]:
    """Start the process before the block, which imports the client, if that saves time."""
    with ExitStack() as turn:
        process = None
        with suppress(OSError, QuorumlogError):
            if _is_worthwhile(address):
                _take_turn(address.path, turn)
                process = NewProcess(address.path, address.mode, is_early=True)
        if process is None:
            turn.close()
            yield
            return
        with closing(process), ExitStack() as undo:
            undo.enter_context(process.connection)
            yield
            # The child of this program ends as soon as it has left the detached process behind.
            # Collect its exit status now, so that the program never sees that child.
            deadline_s = time.monotonic() + _DETACH_S
            while not process.has_ended() and time.monotonic() < deadline_s:
                time.sleep(_POLL_S)  # `waitpid` has no time limit
            undo.pop_all()
        connection = process.connection
        here = Surroundings.here()
        status = os.fstat(connection.fileno())
        _waiting.append(_Waiting(connection, turn.pop_all(), status, address, os.getpid(), here))


def _is_worthwhile(address: DirectoryAddress) -> bool:
    """Whether an early start is possible, and saves time.

    It saves nothing if the client is imported already, or if a node runs. The first process of a
    container would have to collect the exit status. For a user other than the owner, the process
    would have to change its user first.
    """
    if "quorumlog.client.client" in sys.modules or address.mode == "ro" or os.getpid() == 1:
        return False
    owner = os.stat(f"{address.path}/{shared.IDENTITY_NAME}").st_uid
    return owner == os.geteuid() and not shared.is_served(address.path)


def _take_turn(path: str, turn: ExitStack) -> None:
    """Take a lock, which ``turn`` then holds, or raise BlockingIOError.

    Of programs that start together, only one needs an early process.
    """
    descriptor = os.open(f"{path}/{shared.IDENTITY_NAME}", os.O_RDONLY)
    turn.callback(unpatched.close, descriptor)
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def use_early_process(address: DirectoryAddress) -> socket.socket | None:
    """Tell the process to lock the directory, and return the connection to it.

    None: there is no such process, or it was started for another address, or the program has forked
    or changed its user since. The caller then starts a process as usual.
    """
    waiting = _take_waiting()
    if waiting is None:
        return None
    with waiting.turn, suppress(OSError):
        started_for = waiting.address, waiting.program, waiting.surroundings
        if started_for == (address, os.getpid(), Surroundings.here()):
            waiting.connection.send(shared.GO_ON)
            return waiting.connection
    waiting.connection.close()
    return None


def dismiss_early_process() -> None:
    """End the waiting process, if there is one, because another node serves the directory."""
    if (waiting := _take_waiting()) is not None:
        waiting.turn.close()
        waiting.connection.close()


def _take_waiting() -> _Waiting | None:
    """Remove the waiting process from ``_waiting``, and return it, or None if there is none.

    The result is also None if the program has closed all descriptors, as a daemon does. Their
    numbers may be those of its own files now, so they must not be used or closed.
    """
    try:
        waiting = _waiting.pop()
    except IndexError:
        return None
    with suppress(OSError):
        if os.path.samestat(waiting.socket_file, os.fstat(waiting.connection.fileno())):
            return waiting
    waiting.connection.detach()
    return None
