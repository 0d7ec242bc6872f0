"""Connects a ``file:`` client to the node that serves its directory, and starts one if needed.

That node is a process of its own. It locks the directory, and all programs reach it through a Unix
socket. A client connects at its first call, and again after each end of the connection:

1. If a node runs, dial it, and wait for its *greeting*, which says that it is ready.
2. Otherwise start one. Clients take a *turn* for this, a lock that keeps many programs from
   starting a process each. A client that may only read starts a private node, and needs no turn.
3. If neither gave a connection, because the node was just starting or ending, begin again.

A node inherits the *surroundings* of the program that starts it: its release, packages, limits and
priority. The greeting names them. A client with better surroundings *takes over*: it starts a
successor that replaces the node.

The *store* is the data in the directory. ``KnownStore`` remembers it, so that the client notices if
it was replaced between two connections. Its mode is ``ro`` (read), ``rw`` (also write) or ``rwc``
(also create the directory). An *early process* is a node that ``connect`` has started in advance,
and that waits for the first call (``early_start.py``).

Nothing that a client holds can keep other clients from the directory, so it may be killed or
suspended at any moment (docs/design/embedded.md).
"""

import asyncio
import socket
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Final, NamedTuple

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.program_end import is_program_ending
from quorumlog._base.runtime.system import SystemDisk, lock_file
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net import local_calls as calls
from quorumlog.client.direct_calls import DirectSocket
from quorumlog.client.directory import node_process
from quorumlog.client.directory.early_start import dismiss_early_process, use_early_process
from quorumlog.client.directory.node_process import NewProcess
from quorumlog.client.known_store import KnownStore
from quorumlog.client.local_transport import ClientLink, LocalConnector
from quorumlog.client.transport import BackUp
from quorumlog.errors import ProtocolError, QuorumlogError, Unavailable, UnusableDirectory
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.directory_address import SCHEME, DirectoryAddress
from quorumlog.protocol.surroundings import Surroundings, Terms

_POLL_S: Final = 0.01
_PATIENT_POLLS: Final = 30
"""After these, a client starts a process although another client has begun to start one."""
_WAKE_S: Final = 0.5
"""While calls wait, the node gets SIGCONT at this interval, in case it was suspended."""
_STARTS: Final = 3
"""A client gives up after this number of starts that gave it no connection."""
_READ_BYTES: Final = 65_536

_log = get_logger(__name__)


class _Greeting(NamedTuple):
    """What a node says when it is ready.

    Attributes:
        terms: its surroundings, and what a successor would need. None: it cannot be taken over,
            because it is of release 0.3, or is the private node of a reader.
    """

    terms: Terms | None


def directory_connector(address: DirectoryAddress, back_up: BackUp | None = None) -> LocalConnector:
    """Return the connector of a new client. Nothing is opened before the first call."""
    return connector_of(KnownStore(address), back_up)


def connector_of(store: KnownStore, back_up: BackUp | None = None) -> LocalConnector:
    """Return a connector that refuses any other store, once one has been seen."""

    def reopen() -> LocalConnector:
        """Return the connector for the child of a fork."""
        store.note_progress()  # of the parent, whose connection this process does not have
        return connector_of(store, back_up)

    path = store.address.path
    directory = _Directory(store)
    connector = LocalConnector(SCHEME + path, directory.attach, directory.direct_socket())
    connector.messages = f"{path}/{shared.LOG_NAME}"
    connector.reopen = reopen
    connector.store = store
    connector.back_up = back_up
    return connector


class _Directory:
    """One client's way to the node of its directory. It makes all connections of that client."""

    def __init__(self, store: KnownStore) -> None:
        self._store = store
        self._path = store.address.path
        self._disk = SystemDisk()
        self._take_overs_left = _STARTS

    def direct_socket(self) -> DirectSocket:
        """Return the second connection, on which a blocking client makes unary calls from its own
        thread, without the event loop."""
        return DirectSocket(self._connect, partial(node_process.wake, self._path), self._describe)

    async def attach(self, link: ClientLink) -> None:
        """Connect ``link`` to the node, and return when that connection has ended. The
        ``LocalConnector`` calls this for each new link."""
        link.describe_node = self._describe
        waking = start_task(self._keep_awake(link))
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
            if is_program_ending():
                pass  # a daemon thread waits here for the end of its process
            elif shared.is_served(self._path):
                connection = await self._join(writes=writes)
            elif starts == _STARTS:
                raise Unavailable(
                    f"the process that serves {self._path} ends as it starts: see "
                    f"{shared.LOG_NAME} there"
                )
            else:
                polls += 1
                with ExitStack() as turn:
                    # The client with the turn may be suspended, so the others do not wait for ever.
                    is_next = not writes or self._take_turn(turn) or polls > _PATIENT_POLLS
                    # The previous holder of the turn may have started a node since the check above.
                    if is_next and not (writes and shared.is_served(self._path)):
                        starts += 1
                        connection = await self._start(turn)
            if connection is not None:
                with ExitStack() as undo:
                    undo.enter_context(connection)  # it is closed if the node has other data
                    self._store.connected()
                    undo.pop_all()
                return connection
            await asyncio.sleep(_POLL_S)
            self._store.check()

    async def _join(self, *, writes: bool) -> socket.socket | None:
        """Connect to the node that runs, or replace it if this program can start a better one.

        Returns None if there is no connection yet, so that the caller tries again.
        """
        dismiss_early_process()
        connection = node_process.dial(self._path, shared.socket_name(writes=writes))
        if connection is None:
            return None
        greeting = await _greeting_on(connection)
        if greeting is None:
            return None
        self._reap()
        terms = greeting.terms
        if terms is None or not self._take_overs_left:
            return connection
        # The running node stays if it is as good in every aspect, or if this program cannot start
        # one that has the modules and files that the directory needs.
        own = terms.relevant(Surroundings.here())
        running = terms.relevant(terms.surroundings)
        if running.can_stand_in_for(own):
            return connection
        if not (node_process.can_start() and terms.are_met()):
            return connection
        if own.outranks(running):
            with ExitStack() as turn:
                # Otherwise another client is replacing the node, and this one will connect again.
                if self._take_turn(turn):
                    with connection:
                        return await self._take_over(turn, connection)
        # This client would prefer a node of its own. The running node ends when only such writers
        # remain, and then one of them starts the next.
        with suppress(ConnectionError):  # the link notices that too
            connection.send(calls.frame(calls.PREFER))
        return connection

    def _reap(self) -> None:
        """Keep the processes of the node from becoming zombies, if this program has
        adopted them."""
        if (serving := shared.signature(self._path)) is not None:
            node_process.reap(serving.process_group)

    async def _take_over(self, turn: ExitStack, predecessor: socket.socket) -> socket.socket | None:
        """Start a successor of the node, and return a connection to it, or None.

        A worse node is better than none, and endless attempts would disturb the other clients. So
        the attempts end after an error, and after several processes that have not got the
        directory.
        """
        try:
            connection = await self._start(turn, predecessor)
        except QuorumlogError as error:
            self._take_overs_left = 0
            _log.warning("node_not_replaced", directory=self._path, error=str(error))
            return None
        self._take_overs_left = _STARTS if connection else max(self._take_overs_left - 1, 0)
        return connection

    def _check_readable(self) -> None:
        try:
            self._disk.open_readonly(f"{self._path}/{shared.IDENTITY_NAME}").close()
        except FileNotFoundError as error:
            raise UnusableDirectory(
                f"{self._path} has no data, and this user has no permission to write to it"
            ) from error

    def _take_turn(self, turn: ExitStack) -> bool:
        """Try to take the lock for starting a node, which ``turn`` then holds.

        Returns False only if another client has it. The lock only saves work: of several processes
        that are started, one gets the directory. So other errors do not prevent a start.
        """
        try:
            # With the dot, no file is created in the place of a directory that has just gone.
            turn.callback(lock_file(f"{self._path}/.").release)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    async def _start(
        self, turn: ExitStack, predecessor: socket.socket | None = None
    ) -> socket.socket | None:
        """Return a connection to a new node. None: another process has locked the directory first.
        ``turn`` is closed as soon as that is decided."""
        early = use_early_process(self._store.address)
        if early is not None and await _greeting_on(early):
            self._reap()
            return early
        process = NewProcess(self._path, self._store.mode, predecessor=predecessor)
        with closing(process), ExitStack() as undo:
            undo.enter_context(process.connection)
            # The process ends when it has tried to lock the directory, and leaves the node behind.
            while not process.has_ended():  # noqa: ASYNC110  # no descriptor shows that
                await asyncio.sleep(_POLL_S)
            process.check()
            turn.close()
            if await _greeting_on(process.connection) is None:
                process.check_for_crash()
                return None
            undo.pop_all()
        return process.connection

    async def _keep_awake(self, link: ClientLink) -> None:
        """Resume the node at intervals while calls wait for it, in case it was suspended.

        An idle client has no timer. Otherwise a server that forks without Python's hooks could do
        so while this thread holds the GIL.
        """
        while True:
            await link.has_sent.wait()
            await asyncio.sleep(_WAKE_S)
            if link.responses or link.streams or link.is_leaving:
                node_process.wake(self._path)
            else:
                link.has_sent.clear()

    def _describe(self) -> str:
        serving = shared.signature(self._path)
        pid = f" (pid {serving.process})" if serving else ""
        return f"the process that serves {self._path}{pid}"


async def _greeting_on(connection: socket.socket) -> _Greeting | None:
    """Wait for the greeting of a node, and return it. Raises the error with which the node has
    failed. Returns None if the connection has ended. Without a greeting, it is closed."""
    decoder = calls.FrameDecoder()
    loop = asyncio.get_running_loop()
    with ExitStack() as undo, suppress(ConnectionError):
        undo.enter_context(connection)
        while data := await loop.sock_recv(connection, _READ_BYTES):
            payloads = {kind: payload for kind, _, payload in decoder.feed(data)}
            if calls.ERROR in payloads:
                raise calls.decode_error(payloads[calls.ERROR])
            if not payloads:
                continue
            if payloads.get(calls.HELLO) != calls.PROTOCOL:
                raise ProtocolError(
                    "a later release serves this directory: use the same release of quorumlog "
                    "in all of its programs"
                )
            terms = Terms.decode(payloads[calls.TERMS]) if calls.TERMS in payloads else None
            undo.pop_all()
            return _Greeting(terms)
    return None
