"""Connects to the process that serves a directory, and starts one if there is none.

Nothing that a client holds can keep other clients from the directory, so it may be killed or
suspended at any moment (decision 0043).
"""

import asyncio
import socket
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Final, NamedTuple

from quorumlog.client.direct_calls import DirectCalls
from quorumlog.client.directory import node_process
from quorumlog.client.directory.early_start import dismiss_early_process, use_early_process
from quorumlog.client.directory.node_process import NewProcess
from quorumlog.client.known_store import KnownStore
from quorumlog.client.local_transport import ClientLink, LocalConnector
from quorumlog.client.transport import BackUp
from quorumlog.errors import ProtocolError, QuorumlogError, Unavailable, UnusableDirectory
from quorumlog.net import local_calls as calls
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.directory_address import SCHEME, DirectoryAddress
from quorumlog.protocol.surroundings import Surroundings, Terms
from quorumlog.runtime.logger import get_logger
from quorumlog.runtime.program_end import is_program_ending
from quorumlog.runtime.system import SystemDisk, lock_file

_POLL_S: Final = 0.01
_PATIENT_POLLS: Final = 30
"""After these, a client starts a process although another client has begun to start one."""
_WAKE_S: Final = 0.5
_STARTS: Final = 3

_log = get_logger(__name__)


class _Greeting(NamedTuple):
    """What a node says when it is ready. Those of release 0.3 and of readers name no terms."""

    terms: Terms | None


def directory_connector(address: DirectoryAddress, back_up: BackUp | None = None) -> LocalConnector:
    """Nothing is opened before the first call."""
    return connector_of(KnownStore(address), back_up)


def connector_of(store: KnownStore, back_up: BackUp | None = None) -> LocalConnector:
    """Return a connector that refuses any other store, once one has been seen."""

    def reopen() -> LocalConnector:
        store.note_progress()  # of the parent, whose connection this process does not have
        return connector_of(store, back_up)

    path = store.address.path
    directory = _Directory(store)
    connector = LocalConnector(SCHEME + path, directory.attach, directory.direct_calls())
    connector.messages = f"{path}/{shared.LOG_NAME}"
    connector.reopen = reopen
    connector.store = store
    connector.back_up = back_up
    return connector


class _Directory:
    def __init__(self, store: KnownStore) -> None:
        self._store = store
        self._path = store.address.path
        self._disk = SystemDisk()
        self._take_overs_left = _STARTS

    def direct_calls(self) -> DirectCalls:
        return DirectCalls(self._connect, partial(node_process.wake, self._path), self._describe)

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
                    is_next = not writes or self._take_turn(turn) or polls > _PATIENT_POLLS
                    if is_next and not (writes and shared.is_served(self._path)):
                        starts += 1
                        connection = await self._start(turn)
            if connection is not None:
                with ExitStack() as undo:
                    undo.enter_context(connection)
                    self._store.connected()
                    undo.pop_all()
                return connection
            await asyncio.sleep(_POLL_S)
            self._store.check()

    async def _join(self, *, writes: bool) -> socket.socket | None:
        """Connect to the node that runs, or replace it if this program can start a better one."""
        dismiss_early_process()
        connection = node_process.dial(self._path, shared.socket_name(writes=writes))
        if connection is None or (greeting := await _greeting_on(connection)) is None:
            return None
        self._reap()
        terms = greeting.terms
        if terms is None or not self._take_overs_left:
            return connection
        own, running = terms.relevant(Surroundings.here()), terms.relevant(terms.surroundings)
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
        with suppress(ConnectionError):  # the link notices that too
            connection.send(calls.frame(calls.PREFER))
        return connection

    def _reap(self) -> None:
        if (serving := shared.signature(self._path)) is not None:
            node_process.reap(serving.process_group)

    async def _take_over(self, turn: ExitStack, predecessor: socket.socket) -> socket.socket | None:
        """A worse node is better than none, and endless attempts would disturb the other clients.
        So they end after an error, and after several processes that have not got the directory."""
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
        """This only saves work. Of several processes that are started, one gets the directory."""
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
        """An idle client has no timer. Otherwise a server that forks without Python's hooks could
        do so while this thread holds the GIL."""
        while True:
            await link.has_sent.wait()
            await asyncio.sleep(_WAKE_S)
            if link.responses or link.streams or link.is_leaving:
                node_process.wake(self._path)
            else:
                link.has_sent.clear()

    def _describe(self) -> str:
        found = shared.signature(self._path)
        return f"the process that serves {self._path}" + (
            f" (pid {found.process})" if found else ""
        )


async def _greeting_on(connection: socket.socket) -> _Greeting | None:
    """None: the connection has ended, and is closed. Raises the error with which the node has
    failed."""
    decoder, loop = calls.FrameDecoder(), asyncio.get_running_loop()
    with ExitStack() as undo, suppress(ConnectionError):
        undo.enter_context(connection)
        while data := await loop.sock_recv(connection, 65_536):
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
