"""Serves a directory to the processes that use it, and returns when the last one has left."""

import asyncio
import faulthandler
import gc
import logging
import os
import random
import select
import signal
import socket
import stat
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from quorumlog.api.serving.methods import Method
from quorumlog.broker.metadata.capacity import PartitionCapacity
from quorumlog.broker.reconcilers.key_indexes import KEY_INDEXES, KeyStores, SqliteKeyStores
from quorumlog.errors import LogLocked, Unavailable
from quorumlog.local.files.file_systems import without_sockets
from quorumlog.local.files.own_files import InheritingDisk
from quorumlog.local.files.watch import DirectoryWatch
from quorumlog.local.node.lone_node import LocalNode
from quorumlog.local.sessions import Session
from quorumlog.net import local_calls as calls
from quorumlog.node.config import NodeConfig, load_config
from quorumlog.node.core import Executors, Resources, new_threads, tune_garbage_collector
from quorumlog.node.storage import LOCK_NAME
from quorumlog.ports import Disk
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.surroundings import (
    CLOUD_LIBRARY,
    WORST,
    Stamp,
    Surroundings,
    Terms,
    has_own_files,
    stamp_of_files,
)
from quorumlog.runtime.logger import set_level
from quorumlog.runtime.loop_thread import new_event_loop
from quorumlog.runtime.system import SystemClock, SystemDisk, SystemFile, descriptor_limit

_CHECK_S: Final = 0.1
_RETURN_S: Final = 2.0
_MAX_LOG_BYTES: Final = 8 * 1024 * 1024
_BACKLOG: Final = 1024
_FINISH_CALLS_S: Final = 0.5
"""How long the calls that are running may take before a hand-over. Clients repeat the others."""
_FINISH_POLL_S: Final = 0.002


def config_of(path: str) -> NodeConfig:
    settings = f"{path}/{shared.SETTINGS_NAME}"
    return load_config({"data_dir": path}, {}, settings if os.path.exists(settings) else None)


def serve(path: str, first: socket.socket | None, files: Stamp, *, writes: bool) -> None:
    """``path`` is the working directory of this process, which ends after this call.

    Args:
        first: the connection of the client that has started this process. None: it replaces a
            killed one, whose clients connect again.
        files: those from which this process has imported the node.
        writes: this process has the lock. Otherwise it serves only ``first``, and only until a
            writer arrives.
    """
    config = config_of(path)
    logging.basicConfig(format="%(asctime)s %(process)d %(levelname)s %(message)s")
    set_level(config.log_level or "warning")
    tune_garbage_collector()
    gc.enable()
    disk = SystemDisk()
    if disk.is_locked(f"{path}/{LOCK_NAME}"):
        if not writes and shared.is_served(path):
            return  # the client finds the writers' process
        raise LogLocked(
            f"another process has {path} for itself, with exclusive=1 or as a command: wait until "
            "it has ended. If it is `quorumlog serve`, connect to quorumlog://HOST:PORT"
        )
    serving = _serve_all(config, first, files) if writes else _serve_reader(config, first)
    new_event_loop().run_until_complete(serving)


async def _serve_all(config: NodeConfig, first: socket.socket | None, files: Stamp) -> None:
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

    disk = _CheckedDisk(path, check_directory)
    key_stores = SqliteKeyStores(f"{path}/{KEY_INDEXES}", disk.prepare_database)
    node = LocalNode(config, _new_resources(disk, key_stores), owns_loop=True)
    clients = _Clients(node, check_directory, terms=partial(_terms_of, config, files))
    sys.meta_path.insert(0, _ImportGuard(clients, files))
    await _start(node, first)
    faulthandler.enable()  # from now on, a crash is reported in the messages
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
    from quorumlog.local.files.unchanged import UnchangedDirectory

    with closing(UnchangedDirectory(config.data_dir)) as directory:

        def check_directory() -> None:
            if directory.has_changed():
                directory.close()
                os._exit(0)  # the client connects again

        config = replace(config, disk_reserve_bytes=0, scrub_bytes_s=0, audit_log="")
        try:
            node = LocalNode(config, _new_resources(directory.disk(), directory), is_read_only=True)
            clients = _Clients(node, check_directory, before_sending=check_directory)
            await _start(node, first)
        finally:
            check_directory()  # a writer may have caused the error
        await clients.serve(first, may_write=False)


async def _start(node: LocalNode, first: socket.socket | None) -> None:
    """Start ``node``, and end this process if the client that waits for it goes away. So a start
    that hangs does not keep the directory. Other clients that wait start another process."""
    if first is None:
        return await node.start()
    loop = asyncio.get_running_loop()
    # A client sends nothing before the greeting, so only its end makes the socket readable.
    if select.select([first], [], [], 0)[0]:
        os._exit(0)
    loop.add_reader(first.fileno(), os._exit, 0)
    try:
        return await node.start()
    finally:
        loop.remove_reader(first.fileno())


def _terms_of(config: NodeConfig, files: Stamp) -> Terms:
    modules = ["cryptography"] if config.keys else []
    if config.object_storage:
        from quorumlog.net.buckets.locations import is_cloud

        modules += [CLOUD_LIBRARY] if is_cloud(config.object_storage) else []
    surroundings = WORST
    # A program of release 0.3 that runs on after an upgrade sets no such variable.
    if stamp_of_files() == files and shared.SURROUNDINGS_VARIABLE in os.environ:
        surroundings = Surroundings.decode(os.environ[shared.SURROUNDINGS_VARIABLE])
    return Terms(surroundings, tuple(modules), (config.keys,) if config.keys else ())


class _ImportGuard:
    """Keeps the node from importing a module after its installation was changed or removed.

    The module would be missing, or belong to another release. So the process ends as if it were
    killed, and its clients repeat their calls with a node that they start.
    """

    def __init__(self, clients: "_Clients", files: Stamp) -> None:
        self._clients = clients
        self._files = files

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if stamp_of_files() == self._files:
            return
        # Without the files, only a client of another installation can start a node.
        if has_own_files() or self._clients.has_other_surroundings():
            for each in self._clients.sockets:
                _remove(each)
            os._exit(0)


class _CheckedDisk(InheritingDisk):
    """Calls ``check`` before it creates or opens anything for writing."""

    def __init__(self, path: str, check: Callable[[], None]) -> None:
        super().__init__(path)
        self._check = check

    def open(self, path: str, *, create: bool = False) -> SystemFile:
        self._check()
        return super().open(path, create=create)

    def make_directory(self, path: str) -> None:
        self._check()
        super().make_directory(path)


def _new_resources(disk: Disk, key_stores: KeyStores) -> Resources:
    executors, capacity = Executors(*new_threads()), PartitionCapacity(descriptor_limit())
    for executor in executors:
        # If the limits allow no thread, the start fails here, and not in the midst of a write.
        executor.run(lambda: None)
    return Resources(disk, SystemClock(), executors, key_stores, random.Random(), capacity)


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
    """The connections of a node, which decide when it ends.

    Args:
        check: ends the process if the node must not serve the directory any more.
        terms: None for the node of a reader, which no other client can replace.
    """

    def __init__(
        self,
        node: LocalNode,
        check: Callable[[], None],
        before_sending: Callable[[], None] | None = None,
        terms: Callable[[], Terms] | None = None,
    ) -> None:
        self.sockets: list[str] = []
        self.watch: DirectoryWatch | None = None
        self.is_handing_over = False
        self.terms = terms
        self._node = node
        self._check = check
        self._before_sending = before_sending
        self._sessions: set[_Client] = set()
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
        if self.is_handing_over:
            await self._finish_calls()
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
        session = _Client(self._node.services.methods, self, may_write=may_write)
        session.before_sending = self._before_sending
        session.watch = self.watch
        self._sessions.add(session)
        return session

    def check_directory(self) -> None:
        """End this process, without a further write, if its path leads to other data now."""
        self._check()
        if self.watch is not None and self.watch.refusal() is not None:
            os._exit(0)

    def has_other_surroundings(self) -> bool:
        """Whether a client would start another node than this one. Any thread may ask."""
        return any(each.prefers_own_node for each in list(self._sessions))

    def hand_over(self) -> None:
        """End the node although it has clients. They connect to the next one."""
        self.is_handing_over = True
        self._stop.set()

    def hand_over_if_unwanted(self) -> None:
        """The node must not keep the files, limits or user of a program that has gone."""
        writers = [each for each in self._sessions if each.may_write]
        if writers and all(each.prefers_own_node for each in writers):
            self.hand_over()

    async def _finish_calls(self) -> None:
        deadline_s = self._loop.time() + _FINISH_CALLS_S
        while self._loop.time() < deadline_s:
            if not any(each.has_unary_calls for each in self._sessions):
                return
            await asyncio.sleep(_FINISH_POLL_S)

    def left(self, session: Session) -> None:
        if self.is_handing_over:
            return  # the end of the connection tells that the directory is free
        if self._sessions == {session}:
            self._finishing = asyncio.create_task(self._finish())
        else:
            self._sessions -= {session}
            session.abort()
            if not self._stop.is_set():
                self.hand_over_if_unwanted()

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


class _Client(Session):
    """A session that begins with a greeting, and takes part in hand-overs."""

    before_sending: Callable[[], None] | None = None

    def __init__(self, methods: Mapping[str, Method], all_: _Clients, *, may_write: bool) -> None:
        super().__init__(methods, all_.left, may_write=may_write)
        self.may_write = may_write
        self.prefers_own_node = False
        self._all = all_

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        greeting = calls.frame(calls.HELLO, 0, calls.PROTOCOL)
        if self.may_write and self._all.terms is not None:
            greeting += calls.frame(calls.TERMS, 0, self._all.terms().encode())
        if self.before_sending is not None:
            self.before_sending()
        if self.transport is not None:
            self.transport.write(greeting)

    def arrived(self, kind: int, call: int, payload: bytes) -> None:
        if self._all.is_handing_over and kind in (calls.UNARY, calls.OPEN):
            # Unlike the end of the connection, this tells the client that nothing was done.
            refusal = Unavailable("the directory is being handed over to another process")
            self.send(calls.ERROR, call, calls.encode_error(refusal))
        elif kind == calls.PREFER:
            self.prefers_own_node = True
            self._all.hand_over_if_unwanted()
        elif kind == calls.HAND_OVER and self.may_write:
            self._all.hand_over()
        else:
            super().arrived(kind, call, payload)

    def send(self, kind: int, call: int = 0, payload: bytes = b"") -> None:
        if self.before_sending is not None:
            self.before_sending()
        super().send(kind, call, payload)
