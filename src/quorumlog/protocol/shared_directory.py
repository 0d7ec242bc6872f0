"""The files with which processes find the one that serves their data directory."""

import os
from contextlib import suppress
from typing import Final, NamedTuple

SCHEME: Final = "file:"

IDENTITY_NAME: Final = "node.json"
"""Its owner and its mode tell which users may write and read."""
LOCK_NAME: Final = "shared.lock"
"""The serving process locks it, and writes its :func:`signature` into it."""
WRITERS_SOCKET: Final = "write.sock"
READERS_SOCKET: Final = "read.sock"
LOG_NAME: Final = "messages.txt"
SETTINGS_NAME: Final = "quorumlog.toml"


def may_write(directory: str) -> bool:
    """Whether this process may change the data. True also if ``directory`` does not exist."""
    paths = directory, f"{directory}/{IDENTITY_NAME}"
    return all(not os.path.exists(path) or os.access(path, os.W_OK) for path in paths)


class Signature(NamedTuple):
    process: int
    process_group: int


def sign(directory: str) -> None:
    """Name this process in the lock. On a full disk, the node has to run without that."""
    with suppress(OSError), open(f"{directory}/{LOCK_NAME}", "r+b") as file:
        file.write(f"{os.getpid()} {os.getpgrp()} {_namespace()}\n".encode().ljust(64))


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
