"""Serves a directory to the processes that use it, and returns when the last one has left."""

import asyncio
import gc
import logging
import os
import random
import signal
import socket
import stat
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from quorumlog.broker.metadata.capacity import PartitionCapacity
from quorumlog.broker.reconcilers.key_indexes import KEY_INDEXES, KeyStores, SqliteKeyStores
from quorumlog.errors import LogLocked
from quorumlog.local.file_systems import without_sockets
from quorumlog.local.node import LocalNode
from quorumlog.local.sessions import Session
from quorumlog.local.watch import DirectoryWatch
from quorumlog.net import local_calls as calls
from quorumlog.node.config import NodeConfig, load_config
from quorumlog.node.core import Machine, Workers, new_threads, tune_garbage_collector
from quorumlog.node.storage import LOCK_NAME
from quorumlog.ports import Disk
from quorumlog.protocol import shared_directory as shared
from quorumlog.runtime.logger import set_level
from quorumlog.runtime.loop_thread import new_event_loop
from quorumlog.runtime.system import SystemClock, SystemDisk, SystemFile, descriptor_limit

_CHECK_S: Final = 0.1
_RETURN_S: Final = 2.0
_MAX_LOG_BYTES: Final = 8 * 1024 * 1024
_BACKLOG: Final = 1024


def serve(path: str, first: socket.socket | None, *, writes: bool) -> None:
    """``path`` is the working directory of this process, which ends after this call.

    Args:
        first: the connection of the client that has started this process. None: it replaces a
            killed one, whose clients connect again.
        writes: this process has the lock. Otherwise it serves only ``first``, and only until a
            writer arrives.
    """
    settings = f"{path}/{shared.SETTINGS_NAME}"
    config = load_config({"data_dir": path}, {}, settings if os.path.exists(settings) else None)
    logging.basicConfig(format="%(asctime)s %(process)d %(levelname)s %(message)s")
    set_level(config.log_level or "warning")
    tune_garbage_collector()
    gc.enable()
    disk = SystemDisk()
    if disk.is_locked(f"{path}/{LOCK_NAME}"):
        if not writes and shared.is_served(path):
            return  # the client finds the writers' process
        raise LogLocked(
            f"a node or a command has {path} for itself: connect to the node with "
            "quorumlog://HOST:PORT, or wait until it has ended"
        )
    run = _serve_all if writes else _serve_reader
    new_event_loop().run_until_complete(run(config, first))


async def _serve_all(config: NodeConfig, first: socket.socket | None) -> None:
    path, lock = config.data_dir, os.stat(shared.LOCK_NAME)

    def check_directory() -> None:
        with suppress(OSError):
            if os.fstat(sys.stderr.fileno()).st_size > _MAX_LOG_BYTES:
                os.ftruncate(sys.stderr.fileno(), 0)
        with suppress(FileNotFoundError, NotADirectoryError):
            if os.path.samestat(lock, os.stat(f"{path}/{shared.LOCK_NAME}")):
                return
        # It was deleted or moved. Closing the logs would write into whatever has its path now.
        os._exit(0)

    disk = _CheckedDisk(check_directory)
    node = LocalNode(config, _machine(disk, SqliteKeyStores(f"{path}/{KEY_INDEXES}")))
    clients = _Clients(node, check_directory)
    await node.start()
    clients.watch = DirectoryWatch(path, disk)
    loop = asyncio.get_running_loop()
    with ExitStack() as listening:
        # Connecting needs write permission for the socket, so the kernel checks each user.
        data = os.stat(shared.IDENTITY_NAME)
        # The files of encrypted logs show nothing to a user without the keys.
        readers = 0 if config.keys else (data.st_mode & 0o444) >> 1
        for name, mode, may_write in (
            (shared.WRITERS_SOCKET, data.st_mode & 0o222, True),
            (shared.READERS_SOCKET, readers, False),
        ):
            listener = _listen(path, name, mode, data.st_gid)
            listening.callback(_remove, name)
            accept = partial(clients.new_session, may_write=may_write)
            server = await loop.create_unix_server(accept, sock=listener, backlog=_BACKLOG)
            listening.enter_context(closing(server))
            clients.sockets.append(name)
        await clients.serve(first, may_write=True)
    clients.check_directory()
    await node.close()
    # The last client waits for the end of its connection, and may then remove the directory.


async def _serve_reader(config: NodeConfig, first: socket.socket | None) -> None:
    from quorumlog.local.unchanged import UnchangedDirectory

    with closing(UnchangedDirectory(config.data_dir)) as directory:

        def check_directory() -> None:
            if directory.has_changed():
                directory.close()
                os._exit(0)  # the client connects again

        config = replace(config, disk_reserve_bytes=0, scrub_bytes_s=0, audit_log="")
        try:
            node = LocalNode(config, _machine(directory.disk(), directory), is_read_only=True)
            clients = _Clients(node, check_directory, before_sending=check_directory)
            await node.start()
        finally:
            check_directory()  # a writer may have caused the error
        await clients.serve(first, may_write=False)


class _CheckedDisk(SystemDisk):
    """Calls ``check`` before it creates or opens anything for writing."""

    def __init__(self, check: Callable[[], None]) -> None:
        super().__init__()
        self._check = check

    def open(self, path: str, *, create: bool = False) -> SystemFile:
        self._check()
        return super().open(path, create=create)

    def make_directory(self, path: str) -> None:
        self._check()
        super().make_directory(path)


def _machine(disk: Disk, key_stores: KeyStores) -> Machine:
    workers, capacity = Workers(*new_threads()), PartitionCapacity(descriptor_limit())
    return Machine(disk, SystemClock(), workers, key_stores, random.Random(), capacity)


def _listen(path: str, name: str, mode: int, group: int) -> socket.socket:
    """The socket gets its name last, so no client finds it with another mode."""
    listener, draft = socket.socket(socket.AF_UNIX), f"{name}.new"
    try:
        _remove(draft)
        listener.bind(draft)
        try:
            os.chown(draft, -1, group)
        except OSError:
            mode &= ~stat.S_IRWXG
        os.chmod(draft, mode | stat.S_IWUSR)
        listener.listen(_BACKLOG)
        os.rename(draft, name)
    except OSError as error:
        raise without_sockets(path, error) from error
    return listener


def _remove(name: str) -> None:
    with suppress(OSError):
        os.unlink(name)


class _Clients:
    def __init__(
        self,
        node: LocalNode,
        check: Callable[[], None],
        before_sending: Callable[[], None] | None = None,
    ) -> None:
        self.sockets: list[str] = []
        self.watch: DirectoryWatch | None = None
        self._check = check
        self._before_sending = before_sending
        self._sessions: set[Session] = set()
        self._node = node
        self._finishing: asyncio.Task[None] | None = None
        self._stop = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            self._loop.add_signal_handler(number, self._stop.set)
        node.failure.add_done_callback(lambda _: self._stop.set())
        self._check_again()

    async def serve(self, first: socket.socket | None, *, may_write: bool) -> None:
        """Return when all clients have left, at a signal, or when the node has failed."""
        if first is None:
            self._loop.call_later(_RETURN_S, self._stop_if_unused)
        else:
            session = partial(self.new_session, may_write=may_write)
            await self._loop.connect_accepted_socket(session, first)
        await self._stop.wait()
        if self._finishing is not None:
            self._finishing.cancel()
        for each in list(self._sessions):
            await each.end_calls()

    def new_session(self, *, may_write: bool) -> asyncio.Protocol:
        self.check_directory()
        if self._stop.is_set():
            return asyncio.Protocol()  # without a greeting, the client waits for the next process
        if self._finishing is not None:
            self._finishing.cancel()
            self._finishing = None
            self._sessions.pop().abort()  # its client need not wait any more
        session = _Greeting(self._node.services.methods, self._left, may_write=may_write)
        session.before_sending = self._before_sending
        session.watch = self.watch
        self._sessions.add(session)
        return session

    def check_directory(self) -> None:
        """End this process, without a further write, if its path leads to other data now."""
        self._check()
        if self.watch is not None and self.watch.refusal() is not None:
            os._exit(0)

    def _left(self, session: Session) -> None:
        if self._sessions == {session}:
            self._finishing = asyncio.create_task(self._finish())
        else:
            self._sessions.remove(session)
            session.abort()

    async def _finish(self) -> None:
        """A client that arrives meanwhile is served, and cancels this."""
        self.check_directory()
        await self._node.finish_due_work()
        self._stop.set()

    def _stop_if_unused(self) -> None:
        if not self._sessions:
            self._stop.set()

    def _check_again(self) -> None:
        self._loop.call_later(_CHECK_S, self._check_again)
        self.check_directory()
        if not all(map(os.path.exists, self.sockets)):
            self._stop.set()  # the next node creates them again


class _Greeting(Session):
    before_sending: Callable[[], None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.send(calls.HELLO, 0, calls.PROTOCOL)

    def send(self, kind: int, call: int = 0, payload: bytes = b"") -> None:
        if self.before_sending is not None:
            self.before_sending()
        super().send(kind, call, payload)
