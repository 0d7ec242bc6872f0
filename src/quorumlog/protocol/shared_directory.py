"""The names in a node's data directory, and how processes find the one that serves it.

With a ``file:`` address, several programs can use one directory. The first one starts a *serving
process*, which runs a node, and all programs reach that node through Unix sockets in the directory.
This module has the names that both sides need, and the lock file that tells whether such a process
runs and which one it is.
"""

import os
from contextlib import suppress
from typing import Final, NamedTuple

IDENTITY_NAME: Final = "node.json"
"""Its owner and its mode tell which users may write and read."""
NODE_LOCK_NAME: Final = "node.lock"
"""Every running node locks it."""
GROUPS_NAME: Final = "groups"
"""It has a directory with the log of each Raft group. No node replaces it, so its inode tells a
client whether the data directory is still the same."""
LOCK_NAME: Final = "shared.lock"
"""The serving process locks it, and writes its :func:`signature` into it."""
WRITERS_SOCKET: Final = "write.sock"
READERS_SOCKET: Final = "read.sock"
"""The socket for the programs that only read. All others use ``WRITERS_SOCKET``."""
LAST_RUN_NAME: Final = "node.last-run"
"""The node of a ``file:`` address writes it at each start."""
LOG_NAME: Final = "quorumlog-messages.txt"
SETTINGS_NAME: Final = "quorumlog.toml"

SURROUNDINGS_VARIABLE: Final = "QUORUMLOG_SURROUNDINGS"
"""Tells the serving process the ``Surroundings`` of the program that has started it: its user,
limits and priority."""
SUCCESSOR_OPTION: Final = "successor"
"""An argument of the serving process: it replaces the node to which ``PREDECESSOR_DESCRIPTOR`` is
connected."""
PREDECESSOR_DESCRIPTOR: Final = 3
EARLY_OPTION: Final = "early"
"""An argument of the serving process: it only imports the node, until its connection receives
``GO_ON``."""
GO_ON: Final = b"g"


def socket_name(*, writes: bool) -> str:
    return WRITERS_SOCKET if writes else READERS_SOCKET


def may_write(directory: str) -> bool:
    """Whether this process may change the data. True also if ``directory`` does not exist."""
    paths = directory, f"{directory}/{IDENTITY_NAME}"
    return all(not os.path.exists(path) or os.access(path, os.W_OK) for path in paths)


class Signature(NamedTuple):
    """The ids of the serving process and of its process group, as it has written them to the
    lock."""

    process: int
    process_group: int


def sign(directory: str) -> None:
    """Name this process in the lock, and make :func:`is_served` true until it ends or closes any
    descriptor of that file."""
    # The descriptor is never closed, because that would release the lock.
    descriptor = os.open(f"{directory}/{LOCK_NAME}", os.O_RDWR)
    with suppress(OSError):  # on macOS, the flock conflicts with this lock, and is seen instead
        # Each process locks the byte at its own id, so two of them do not conflict.
        os.lseek(descriptor, os.getpid(), os.SEEK_SET)
        os.lockf(descriptor, os.F_TLOCK, 1)
    with suppress(OSError):  # a full disk needs a node, which frees space
        os.pwrite(
            descriptor, f"{os.getpid()} {os.getpgrp()} {_namespace()}\n".encode().ljust(64), 0
        )


def is_served(directory: str) -> bool:
    """Whether a serving process runs, without taking any lock.

    The serving process also holds a ``flock``, but that can only be tested by taking it. A client
    that was suspended at that moment would keep every node from starting. So this tests the
    ``lockf`` of :func:`sign`.
    """
    with suppress(FileNotFoundError), open(f"{directory}/{LOCK_NAME}", "rb") as file:
        try:
            os.lockf(file.fileno(), os.F_TEST, 0)
        except (BlockingIOError, PermissionError):
            return True
    return False


def signature(directory: str) -> Signature | None:
    """The signature of the process that has served last. None if there is none, or if it is in
    another container, where its ids mean other processes."""
    with suppress(OSError, ValueError), open(f"{directory}/{LOCK_NAME}", "rb") as file:
        process, group, namespace = file.read(100).decode().split()
        if namespace == _namespace() and 1 < int(group) < 1 << 31:
            return Signature(int(process), int(group))
    return None


def _namespace() -> str:
    try:
        return os.readlink("/proc/self/ns/pid")
    except OSError:
        return "-"
