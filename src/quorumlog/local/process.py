"""The process that serves a directory for as long as it has clients (decision 0043).

``client/directory.py`` starts it with the directory and its mode as arguments, and with a
connection as its input. It takes the lock before it imports the node, so a process that comes
second ends quickly.
"""

import gc
import os
import signal
import socket
import sys
from contextlib import suppress
from importlib import import_module
from typing import Final

from quorumlog.errors import QuorumlogError, UnusableDirectory
from quorumlog.local.file_systems import check_file_system, check_has_no_logs, check_lock
from quorumlog.protocol import shared_directory as shared
from quorumlog.runtime.system import lock_file, raise_descriptor_limit

_IMPORTED_LATER: Final = (
    "quorumlog.local.directory",
    "quorumlog.log.key_index.sqlite_store",
    "quorumlog.node.scrubbing",
    "quorumlog.node.metrics.node_metrics",
    "quorumlog.log.key_ring",
    "structlog",
    "cryptography.hazmat.primitives.ciphers.aead",
    "backports.zstd",
    "compression.zstd",
    "encodings.utf_8_sig",
    "queue",
    "tomllib",
    "shutil",
    "uvloop",
)


def main(path: str, mode: str, first: socket.socket) -> None:
    os.setsid()
    gc.disable()  # imports leave no garbage
    if mode != "rwc" and not os.path.exists(f"{path}/{shared.IDENTITY_NAME}"):
        return  # it has gone since the client has looked, which reports that
    os.chdir(path)
    raise_descriptor_limit()
    writes = mode != "ro" and shared.may_write(path)
    check_file_system(path)
    if writes:
        check_has_no_logs(path)
        _become_owner(path)
        try:
            lock_file(shared.LOCK_NAME)  # until this process ends
        except BlockingIOError:
            return
        check_lock(path, shared.LOCK_NAME)
        shared.sign(".")
    # The program that has started this process must not have to wait for its end.
    if os.fork():
        return
    if writes:
        shared.sign(".")
        with suppress(OSError), open(shared.LOG_NAME, "ab") as file:
            os.dup2(file.fileno(), sys.stderr.fileno())

    from quorumlog.local.directory import serve

    gc.freeze()
    if not writes:
        return serve(path, first, writes=False)
    # Imports take most of a start. So this process keeps them, and replaces a node that is killed.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    while node := os.fork():
        first.close()
        if not os.WIFSIGNALED(os.waitpid(node, 0)[1]) or not os.path.exists(shared.WRITERS_SOCKET):
            return None  # it has ended by itself, or before it was ready
        os.unlink(shared.WRITERS_SOCKET)
    shared.sign(".")
    return serve(path, first if first.fileno() >= 0 else None, writes=True)


def _become_owner(path: str) -> None:
    """A command under sudo must not leave files that the service cannot write."""
    owner = os.stat(shared.IDENTITY_NAME if os.path.exists(shared.IDENTITY_NAME) else ".")
    if os.geteuid() != 0 or owner.st_uid == 0:
        return
    for module in _IMPORTED_LATER:  # the owner may not be able to read the Python of root
        with suppress(ImportError):
            import_module(module)
    with suppress(OSError):  # root of a container may not be able to change its user
        os.setgroups([])
        os.setgid(owner.st_gid)
        os.seteuid(owner.st_uid)
        can_use = os.access(path, os.W_OK, effective_ids=True)
        os.seteuid(0)
        if can_use:
            os.setuid(owner.st_uid)


def _report(path: str, first: socket.socket, error: Exception) -> None:
    from quorumlog.net.local_calls import ERROR, encode_error, frame

    sys.excepthook(type(error), error, error.__traceback__)
    if not isinstance(error, QuorumlogError):
        error = UnusableDirectory(f"{path} cannot be served: {type(error).__name__}: {error}")
    first.sendall(frame(ERROR, 0, encode_error(error)))


if __name__ == "__main__":
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # such as the sockets of a web server
    # libuv does not close descriptor 0.
    connection = socket.socket(fileno=os.dup(0))
    os.dup2(1, 0)
    try:
        # A program of release 0.3 that runs on after an upgrade passes no mode.
        main(sys.argv[1], sys.argv[2] if sys.argv[2:] else "rwc", connection)
    except Exception as failure:
        _report(sys.argv[1], connection, failure)
    finally:
        os._exit(0)
