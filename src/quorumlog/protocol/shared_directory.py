"""The files with which processes find the one that serves their data directory."""

import os
from contextlib import suppress
from typing import Final, NamedTuple

IDENTITY_NAME: Final = "node.json"
"""Its owner and its mode tell which users may write and read."""
LOCK_NAME: Final = "shared.lock"
"""The serving process locks it, and writes its :func:`signature` into it."""
WRITERS_SOCKET: Final = "write.sock"
READERS_SOCKET: Final = "read.sock"
LOG_NAME: Final = "quorumlog-messages.txt"
SETTINGS_NAME: Final = "quorumlog.toml"

SURROUNDINGS_VARIABLE: Final = "QUORUMLOG_SURROUNDINGS"
"""In the environment of the serving process: those of the program that has started it."""
SUCCESSOR_OPTION: Final = "successor"
"""The process replaces the node to which ``PREDECESSOR_DESCRIPTOR`` is connected."""
PREDECESSOR_DESCRIPTOR: Final = 3
EARLY_OPTION: Final = "early"
"""The process only imports the node, until its connection receives ``GO_ON``."""
GO_ON: Final = b"g"


def socket_name(*, writes: bool) -> str:
    return WRITERS_SOCKET if writes else READERS_SOCKET


def may_write(directory: str) -> bool:
    """Whether this process may change the data. True also if ``directory`` does not exist."""
    paths = directory, f"{directory}/{IDENTITY_NAME}"
    return all(not os.path.exists(path) or os.access(path, os.W_OK) for path in paths)


class Signature(NamedTuple):
    process: int
    process_group: int


def sign(directory: str) -> None:
    """Name this process in the lock, and make :func:`is_served` true until it ends or closes any
    descriptor of that file."""
    descriptor = os.open(f"{directory}/{LOCK_NAME}", os.O_RDWR)
    with suppress(OSError):  # on macOS, the flock conflicts with this lock, and is seen instead
        os.lseek(descriptor, os.getpid(), os.SEEK_SET)
        os.lockf(descriptor, os.F_TLOCK, 1)
    with suppress(OSError):  # a full disk needs a node, which frees space
        os.pwrite(
            descriptor, f"{os.getpid()} {os.getpgrp()} {_namespace()}\n".encode().ljust(64), 0
        )


def is_served(directory: str) -> bool:
    """A flock can only be tested by taking it, and a client may be suspended at that moment."""
    with suppress(FileNotFoundError), open(f"{directory}/{LOCK_NAME}", "rb") as file:
        try:
            os.lockf(file.fileno(), os.F_TEST, 0)
        except (BlockingIOError, PermissionError):
            return True
    return False


def signature(directory: str) -> Signature | None:
    """That of the process that has served last. None: there is none, or it is in another container,
    where its numbers mean other processes."""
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
