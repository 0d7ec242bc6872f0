"""Connects to the process that serves a directory, and starts one if there is none.

Nothing that a client holds can keep other clients from the directory, so it may be killed or
suspended at any moment (decision 0043).
"""

import asyncio
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Final
from weakref import WeakSet

from quorumlog.client.direct_calls import DirectCalls
from quorumlog.client.known_store import KnownStore
from quorumlog.client.local_transport import ClientLink, LocalConnector
from quorumlog.errors import ProtocolError, Unavailable, UnusableDirectory
from quorumlog.net import local_calls as calls
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.directory_address import SCHEME, DirectoryAddress
from quorumlog.runtime.affinity import at_fork
from quorumlog.runtime.interpreter import module_command, module_environment
from quorumlog.runtime.system import SystemDisk, lock_file

_POLL_S: Final = 0.01
_PATIENT_POLLS: Final = 30
"""After these, a client starts a process although another client has begun to start one."""
_WAKE_S: Final = 0.5
_STARTS: Final = 3
_MAX_SOCKET_PATH: Final = 100

_sockets: Final[WeakSet[socket.socket]] = WeakSet()


def directory_connector(address: DirectoryAddress) -> LocalConnector:
    """Nothing is opened before the first call."""
    return connector_of(KnownStore(address))


def connector_of(store: KnownStore) -> LocalConnector:
    """Return a connector that refuses any other store, once one has been seen."""

    def reopen() -> LocalConnector:
        store.note_progress()  # of the parent, whose connection this process does not have
        return connector_of(store)

    path = store.address.path
    directory = _Directory(store)
    connector = LocalConnector(SCHEME + path, directory.attach, directory.direct_calls())
    connector.messages = f"{path}/{shared.LOG_NAME}"
    connector.reopen = reopen
    connector.store = store
    return connector


class _Directory:
    def __init__(self, store: KnownStore) -> None:
        self._store = store
        self._path = store.address.path
        self._disk = SystemDisk()

    def direct_calls(self) -> DirectCalls:
        return DirectCalls(self._connect, self._wake, self._describe)

    async def attach(self, link: ClientLink) -> None:
        link.describe_node = self._describe
        waking = asyncio.create_task(self._keep_awake(link))
        try:
            connection = await self._connect()
            await asyncio.get_running_loop().create_unix_connection(lambda: link, sock=connection)
            await link.ended.wait()
            self._store.note_progress()
        except (FileExistsError, NotADirectoryError) as error:
            raise UnusableDirectory(f"{self._path} must be a directory") from error
        except ConnectionError as error:
            raise Unavailable(f"the connection to {self._describe()} has ended") from error
        except OSError as error:
            raise UnusableDirectory(f"{self._path} cannot be used: {error}") from error
        finally:
            waking.cancel()

    async def _connect(self) -> socket.socket:
        """Return a connection on which the node has said that it is ready."""
        self._store.check()
        if self._store.mode == "rwc":
            self._disk.make_directory(self._path)
        writes = self._store.mode != "ro" and shared.may_write(self._path)
        if not writes:
            self._check_readable()
        polls = starts = 0
        while True:
            connection = None
            if shared.is_served(self._path):
                name = shared.WRITERS_SOCKET if writes else shared.READERS_SOCKET
                connection = self._dial(name)
            elif starts == _STARTS:
                raise Unavailable(
                    f"the process that serves {self._path} ends as it starts: see "
                    f"{shared.LOG_NAME} there"
                )
            else:
                polls += 1
                with ExitStack() as turn:
                    if not writes or self._take_turn(turn) or polls > _PATIENT_POLLS:
                        starts += 1
                        connection = await self._start()
            if connection is not None and await _is_greeted(connection):
                with ExitStack() as undo:
                    undo.enter_context(connection)
                    self._store.connected()
                    undo.pop_all()
                return connection
            await asyncio.sleep(_POLL_S)
            self._store.check()

    def _check_readable(self) -> None:
        try:
            self._disk.open_readonly(f"{self._path}/{shared.IDENTITY_NAME}").close()
        except FileNotFoundError as error:
            raise UnusableDirectory(
                f"{self._path} has no data, and this user has no permission to write to it"
            ) from error

    def _take_turn(self, turn: ExitStack) -> bool:
        """This only saves work. Of several processes that are started, one gets the directory."""
        try:
            turn.callback(lock_file(self._path).release)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return not shared.is_served(self._path)

    def _dial(self, name: str) -> socket.socket | None:
        with ExitStack() as undo, _short_path(self._path, name) as path:
            connection = undo.enter_context(_own(socket.socket(socket.AF_UNIX)))
            try:
                connection.connect(path)
            except (FileNotFoundError, ConnectionError, BlockingIOError):
                return None
            undo.pop_all()
        return connection

    async def _start(self) -> socket.socket:
        """Return a connection to a new process, once that has tried to lock the directory."""
        own, other = map(_own, socket.socketpair())
        with other, ExitStack() as undo:
            undo.enter_context(own)
            command = [*module_command("quorumlog.local.process"), self._path, self._store.mode]
            # Not `subprocess`, which waits for a pipe that the fork of another thread may inherit.
            process = os.posix_spawn(  # noqa: ASYNC221  # it does not wait for the process
                command[0],
                command,
                module_environment(),
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, other.fileno(), 0),
                    (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_RDWR, 0),
                    (os.POSIX_SPAWN_DUP2, 1, 2),
                ],
                setsigmask=(),
            )
            await _wait_for_end(process)
            undo.pop_all()
        return own

    async def _keep_awake(self, link: ClientLink) -> None:
        while True:
            await asyncio.sleep(_WAKE_S)
            if link.responses or link.streams or link.is_leaving:
                self._wake()

    def _wake(self) -> None:
        """The serving process has no terminal that would resume it after SIGSTOP."""
        with suppress(OSError):
            if shared.is_served(self._path) and (serving := shared.signature(self._path)):
                os.killpg(serving.process_group, signal.SIGCONT)

    def _describe(self) -> str:
        found = shared.signature(self._path)
        return f"the process that serves {self._path}" + (
            f" (pid {found.process})" if found else ""
        )


async def _wait_for_end(process: int) -> None:
    gone = ChildProcessError, ProcessLookupError  # the program has waited for it
    try:
        with suppress(*gone):
            while not os.waitpid(process, os.WNOHANG)[0]:  # noqa: ASYNC222  # it does not block
                os.kill(process, signal.SIGCONT)
                await asyncio.sleep(_POLL_S)
    except asyncio.CancelledError:
        with suppress(*gone):
            os.kill(process, signal.SIGKILL)
            os.waitpid(process, 0)  # noqa: ASYNC222  # it has been killed
        raise


async def _is_greeted(connection: socket.socket) -> bool:
    """Otherwise the connection is closed. Raises the error with which the node has failed."""
    decoder, loop = calls.FrameDecoder(), asyncio.get_running_loop()
    with ExitStack() as undo, suppress(ConnectionError):
        undo.enter_context(connection)
        while data := await loop.sock_recv(connection, 65_536):
            for kind, _, payload in decoder.feed(data):
                if kind == calls.ERROR:
                    raise calls.decode_error(payload)
                if (kind, payload) != (calls.HELLO, calls.PROTOCOL):
                    raise ProtocolError(
                        "a later release serves this directory: use the same release of quorumlog "
                        "in all of its programs"
                    )
                undo.pop_all()
                return True
    return False


@contextmanager
def _short_path(directory: str, name: str) -> Iterator[str]:
    """The address of a socket has little more than 100 bytes."""
    with ExitStack() as stack:
        if len(os.fsencode(f"{directory}/{name}")) <= _MAX_SOCKET_PATH:
            short = directory
        elif os.path.isdir("/proc/self/fd"):
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            short = f"/proc/self/fd/{descriptor}"
        else:
            from tempfile import TemporaryDirectory

            short = stack.enter_context(TemporaryDirectory(dir="/tmp")) + "/d"
            os.symlink(directory, short)
        yield f"{short}/{name}"


def _own(connection: socket.socket) -> socket.socket:
    connection.setblocking(False)
    _sockets.add(connection)
    return connection


def _disown_after_fork() -> None:
    """Otherwise the calls of a parent that is killed would last as long as its child. The numbers
    stay in use, because the objects of the parent may still close them."""
    with suppress(OSError), open(os.devnull, "rb") as nothing:
        for connection in _sockets:
            if connection.fileno() >= 0:
                os.dup2(nothing.fileno(), connection.fileno(), inheritable=False)
    _sockets.clear()


at_fork(after_in_child=_disown_after_fork)
