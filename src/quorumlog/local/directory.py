"""Serves a ``file:`` directory to the programs that share it, until the last one has left.

``process.py`` calls :func:`serve` in a process of its own. That runs a ``LocalNode`` in one of two
ways:

- The *writers' node* has the lock. All clients connect to it, through two Unix sockets in the
  directory: one for those that may write, and one for those that may only read.
- A *reader's node* is started by a client that may not write, if no node runs. It serves only that
  client, changes no file, and ends as soon as a writer opens the directory.

A process inherits its limits, user and packages, its *surroundings*, from the program that starts
it. So the writers' node makes way if its clients would start a better one. That is a *hand-over*.

A client whose connection ends connects again, starts a node if there is none, and repeats its
calls. The logs are safe after any crash. So wherever it would be wrong to continue, even to close
the logs, this module simply ends the process with ``os._exit``.

The *greeting* is the first frame that a node sends on a connection. A *stamp* is a value that
changes when a package is installed, upgraded or removed. The *file of messages* is the standard
error of the node, a file in the directory. The *due work* is the retention, compaction and expiry
that a short-lived node would otherwise never do.
"""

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
from functools import partial
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.collector import tune_garbage_collector
from quorumlog._base.runtime.heap import keep_freed_memory
from quorumlog._base.runtime.logger import set_level
from quorumlog._base.runtime.loop_thread import new_event_loop
from quorumlog._base.runtime.system import (
    SystemClock,
    SystemDisk,
    SystemFile,
    descriptor_limit,
    shorten_switch_interval,
)
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net import local_calls as calls
from quorumlog.api.serving.methods import Method
from quorumlog.errors import LogLocked, Unavailable
from quorumlog.local.files.file_systems import without_sockets
from quorumlog.local.files.own_files import InheritingDisk
from quorumlog.local.files.watch import DirectoryWatch
from quorumlog.local.node.lone_node import LocalNode
from quorumlog.local.node.settings import config_of, for_reading
from quorumlog.local.sessions import Session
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
from quorumlog.server.control.key_indexes import FileKeyStores, KeyStores
from quorumlog.server.metadata.capacity import PartitionCapacity
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.core import Executors, Resources, new_threads

_CHECK_S: Final = 0.1
"""The interval at which a node checks that its directory and its sockets are still in place."""
_RETURN_S: Final = 2.0
"""How long a node that replaces a killed one waits for a client to connect again."""
_MAX_LOG_BYTES: Final = 8 * 1024 * 1024
"""The file of messages is emptied when it exceeds this size."""
_BACKLOG: Final = 1024
_FINISH_CALLS_S: Final = 0.5
"""How long the calls that are running may take before a hand-over. Clients repeat the others."""
_FINISH_POLL_S: Final = 0.002


def serve(path: str, first: socket.socket | None, files: Stamp, *, writes: bool) -> None:
    """Serve the directory ``path``, which is the working directory of this process. The process
    must end after this call.

    Args:
        first: the connection of the client that has started this process. None: it replaces a
            killed one, whose clients connect again.
        files: the stamp of the installed packages when this process has imported the node.
        writes: this process has the lock. Otherwise it serves only ``first``, and only until a
            writer arrives.
    """
    config = config_of(path)
    logging.basicConfig(format="%(asctime)s %(process)d %(levelname)s %(message)s")
    set_level(config.log_level or "warning")
    shorten_switch_interval()
    keep_freed_memory()
    tune_garbage_collector()
    gc.enable()
    disk = SystemDisk()
    # There are two locks. `process.py` has taken `shared.LOCK_NAME` for a writers' node. This one
    # is the lock that every running node has on its data directory.
    if disk.is_locked(f"{path}/{shared.NODE_LOCK_NAME}"):
        if not writes and shared.is_served(path):
            return  # the client finds the writers' process
        raise LogLocked(
            f"another process has {path} for itself, with exclusive=1 or as a command: wait until "
            "it has exited. If it is `quorumlog serve`, connect to quorumlog://HOST:PORT"
        )
    serving = _serve_all(config, first, files) if writes else _serve_reader(config, first)
    new_event_loop().run_until_complete(serving)


async def _serve_all(config: NodeConfig, first: socket.socket | None, files: Stamp) -> None:
    """Run the writers' node."""
    path = config.data_dir
    lock = os.stat(shared.LOCK_NAME)

    def check_directory() -> None:
        """Limit the file of messages, and end the process unless ``path`` still has its lock."""
        with suppress(OSError):
            if os.fstat(sys.stderr.fileno()).st_size > _MAX_LOG_BYTES:
                os.ftruncate(sys.stderr.fileno(), 0)
        with suppress(FileNotFoundError, NotADirectoryError):
            if os.path.samestat(lock, os.stat(f"{path}/{shared.LOCK_NAME}")):
                return
        # It was deleted or moved. Closing the logs would write into whatever has its path now.
        os._exit(0)

    disk = _CheckedDisk(path, check_directory)
    key_stores = FileKeyStores(disk, path)
    node = LocalNode(config, _new_resources(disk, key_stores), owns_loop=True)
    clients = _Clients(node, check_directory, terms=partial(_terms_of, config, files))
    sys.meta_path.insert(0, _ImportGuard(clients, files))
    await _start(node, first)
    faulthandler.enable()  # from now on, a crash is reported in the messages
    clients.watch = DirectoryWatch(path, disk)
    with ExitStack() as listening:
        await _open_sockets(config, clients, listening)
        await clients.serve(first, may_write=True)
    clients.check_directory()
    await node.close()
    # The last client waits for the end of its connection, and may then remove the directory.


async def _open_sockets(config: NodeConfig, clients: "_Clients", listening: ExitStack) -> None:
    """Accept writers and readers on a socket each, until ``listening`` is closed.

    Connecting needs write permission for a socket, so the kernel checks each user. The writers'
    socket gets the write permissions of the data. The readers' socket gets the read permissions of
    the data as its write permissions.
    """
    loop = asyncio.get_running_loop()
    data = os.stat(shared.IDENTITY_NAME)
    writers_mode = data.st_mode & 0o222
    # The files of encrypted logs show nothing to a user without the keys, so neither does the node.
    # The shift turns each read bit into a write bit.
    readers_mode = 0 if config.keys else (data.st_mode & 0o444) >> 1
    for may_write in (True, False):
        name = shared.socket_name(writes=may_write)
        mode = writers_mode if may_write else readers_mode
        listener = _listen(config.data_dir, name, mode, data.st_gid)
        listening.callback(_remove, name)
        accept = partial(clients.new_session, may_write=may_write)
        server = await loop.create_unix_server(accept, sock=listener, backlog=_BACKLOG)
        listening.enter_context(closing(server))
        clients.sockets.append(name)


async def _serve_reader(config: NodeConfig, first: socket.socket | None) -> None:
    """Run a reader's node. It has no lock, so before each response it checks that no writer has
    opened the directory, and changed what it has read."""
    from quorumlog.local.files.unchanged import UnchangedDirectory

    with closing(UnchangedDirectory(config.data_dir)) as directory:

        def check_directory() -> None:
            if directory.has_changed():
                directory.close()
                os._exit(0)  # the client connects again

        config = for_reading(config)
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
    """Return what a client needs in order to decide whether it would start a better node: the
    surroundings of this one, and the modules and files that the settings require."""
    # A client of release 0.8 may not have this package.
    modules = ["cryptography"] if config.keys else []
    if config.object_storage:
        from quorumlog._shared.net.buckets.locations import is_cloud

        if is_cloud(config.object_storage):
            modules.append(CLOUD_LIBRARY)
    # If the installed packages have changed, any client would start a better node.
    surroundings = WORST
    if stamp_of_files() == files:
        surroundings = Surroundings.decode(os.environ[shared.SURROUNDINGS_VARIABLE])
    key_files = (config.keys,) if config.keys else ()
    return Terms(surroundings, tuple(modules), key_files)


class _ImportGuard:
    """An entry of ``sys.meta_path`` that finds nothing, and is thus asked before each import. It
    keeps the node from importing a module after its installation was changed or removed.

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
            for socket_name in self._clients.sockets:
                _remove(socket_name)
            os._exit(0)


class _CheckedDisk(InheritingDisk):
    """A disk that calls ``check`` before it creates or opens anything for writing. So the node puts
    no file into another directory that has taken the path of its own."""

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
    executors = Executors(*new_threads())
    capacity = PartitionCapacity(descriptor_limit())
    for executor in executors:
        # If the limits allow no thread, the start fails here, and not in the midst of a write.
        executor.run(lambda: None)
    return Resources(disk, SystemClock(), executors, key_stores, random.Random(), capacity)


def _listen(path: str, name: str, mode: int, group: int) -> socket.socket:
    """Return a listening socket called ``name`` in the working directory, with the file mode
    ``mode`` and the group of users ``group``. Errors call that directory ``path``.

    The socket gets its name last, so no client finds it with another mode.
    """
    listener = socket.socket(socket.AF_UNIX)
    draft = f"{name}.new"
    try:
        _remove(draft)
        listener.bind(draft)
        try:
            os.chown(draft, -1, group)
        except OSError:
            mode &= ~stat.S_IRWXG  # these permissions were meant for the data's group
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
        before_sending: called before anything is sent to a client. It may end the process.
        terms: returns what writers are told in the greeting, so that they can ask for a hand-over.
            None for the node of a reader, which no other client can replace.

    Attributes:
        sockets: the names of the sockets on which the node listens.
        watch: notices if the directory is moved or overwritten. A reader's node has none.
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
        """Does the due work after the last client has left. That client's session stays in
        ``_sessions`` meanwhile, because the client waits for the end of its connection."""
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
        for client in list(self._sessions):
            await client.end_calls()

    def new_session(self, *, may_write: bool) -> asyncio.Protocol:
        """Return the protocol for a client that has just connected."""
        self.check_directory()
        if self._stop.is_set():
            return asyncio.Protocol()  # without a greeting, the client waits for the next process
        if self._finishing is not None:
            self._finishing.cancel()
            self._finishing = None
            self._sessions.pop().close()  # its client need not wait any more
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
        return any(session.prefers_own_node for session in list(self._sessions))

    def hand_over(self) -> None:
        """End the node although it has clients. They connect to the next one."""
        self.is_handing_over = True
        self._stop.set()

    def hand_over_if_unwanted(self) -> None:
        """Hand over if all writers would rather start their own node. The node must not keep the
        files, limits or user of a program that has gone."""
        writers = [session for session in self._sessions if session.may_write]
        if writers and all(session.prefers_own_node for session in writers):
            self.hand_over()

    async def _finish_calls(self) -> None:
        """Wait a moment for the calls that are running, so that their clients learn the outcome.
        Streams are not waited for, because they may never end."""
        deadline_s = self._loop.time() + _FINISH_CALLS_S
        while self._loop.time() < deadline_s:
            if not any(session.has_unary_calls for session in self._sessions):
                return
            await asyncio.sleep(_FINISH_POLL_S)

    def left(self, session: Session) -> None:
        """Note that a client has left. After the last one, do the due work and stop."""
        if self.is_handing_over:
            return  # the end of the connection tells that the directory is free
        if self._sessions == {session}:
            self._finishing = start_task(self._finish())
        else:
            self._sessions -= {session}
            session.close()
            if not self._stop.is_set():
                self.hand_over_if_unwanted()

    async def _finish(self) -> None:
        """Do the due work, and stop. A client that arrives meanwhile is served, and cancels
        this."""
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

    def __init__(
        self, methods: Mapping[str, Method], clients: _Clients, *, may_write: bool
    ) -> None:
        super().__init__(methods, clients.left, may_write=may_write)
        self.may_write = may_write
        self.prefers_own_node = False
        """The client has said that a node started by its program would differ from this one."""
        self._clients = clients

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        greeting = calls.frame(calls.HELLO, 0, calls.PROTOCOL)
        if self.may_write and self._clients.terms is not None:
            greeting += calls.frame(calls.TERMS, 0, self._clients.terms().encode())
        if self.before_sending is not None:
            self.before_sending()
        if self.transport is not None:
            self.transport.write(greeting)

    def arrived(self, kind: int, call: int, payload: bytes) -> None:
        if self._clients.is_handing_over and kind in (calls.UNARY, calls.OPEN):
            # Unlike the end of the connection, this tells the client that nothing was done.
            refusal = Unavailable("the directory is being handed over to another process")
            self.send(calls.ERROR, call, calls.encode_error(refusal))
        elif kind == calls.PREFER:
            self.prefers_own_node = True
            self._clients.hand_over_if_unwanted()
        elif kind == calls.HAND_OVER and self.may_write:
            self._clients.hand_over()
        else:
            super().arrived(kind, call, payload)

    def send(self, kind: int, call: int = 0, payload: bytes = b"") -> None:
        if self.before_sending is not None:
            self.before_sending()
        super().send(kind, call, payload)
