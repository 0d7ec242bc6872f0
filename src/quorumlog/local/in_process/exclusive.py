"""The exclusive mode of ``file:``: the node of a directory runs in this process.

``connect`` calls :func:`exclusive_connector` for ``exclusive=1``. The first call of a client then
starts a node in the thread of ``node_thread.py``, and the last client that leaves stops it. There
are two kinds:

- A *writer* takes the lock that ``quorumlog serve`` and the process of the shared mode take, so
  only one of the three has the directory at a time. All clients of this process use it, also those
  that only read.
- A *reader* serves clients that may not write, while this process has no writer. It takes no lock,
  and changes no file.

In the *shared mode*, which is the default of ``file:``, the node runs in a process of its own
instead. ``serve_shared`` has nothing to do with that mode: it lets the clients of this process
share one node.
"""

import asyncio
import concurrent.futures
import os
import random
from contextlib import AsyncExitStack, closing
from functools import partial
from typing import Final

from quorumlog._base.runtime.program_end import at_program_end, is_program_ending
from quorumlog._base.runtime.system import SystemClock, SystemDisk, descriptor_limit, require_posix
from quorumlog._base.runtime.tasks import gather
from quorumlog.client.known_store import KnownStore
from quorumlog.client.local_transport import ClientLink, LocalConnector
from quorumlog.errors import LogLocked, UnusableDirectory
from quorumlog.local.files.file_systems import check_file_system, check_lock
from quorumlog.local.files.own_files import check_directory_is_ours
from quorumlog.local.files.watch import DirectoryWatch
from quorumlog.local.in_process.exclusive_files import ExclusiveDisk
from quorumlog.local.in_process.hosting import OpenNode
from quorumlog.local.in_process.node_thread import (
    in_node_thread,
    node_thread,
    serve_shared,
    started_thread,
)
from quorumlog.local.node.lone_node import LocalNode
from quorumlog.local.node.settings import config_of, for_reading
from quorumlog.protocol import shared_directory as shared
from quorumlog.protocol.directory_address import DirectoryAddress, spelling_of
from quorumlog.server.control.key_indexes import FileKeyStores
from quorumlog.server.metadata.capacity import PartitionCapacity
from quorumlog.server.node.core import Resources

_EXIT_S: Final = 5.0
"""How long the end of the program waits for its nodes. The others recover as after a crash."""


def exclusive_connector(address: DirectoryAddress) -> LocalConnector:
    """Return a client's transport to the directory. Nothing is opened before the first call."""
    require_posix("a directory after file:")
    store = KnownStore(address)

    async def attach(link: ClientLink) -> None:
        await in_node_thread(_serve(store, link, asyncio.get_running_loop()))

    connector = LocalConnector(spelling_of(address.path), attach)
    connector.node_thread = node_thread
    connector.store = store
    return connector


async def _serve(
    store: KnownStore, link: ClientLink, client_loop: asyncio.AbstractEventLoop
) -> None:
    """Serve the connection ``link`` until it ends. This runs in the thread of the nodes.

    ``store`` is what the client has seen in the directory before. It refuses other data that has
    taken the place of that.
    """
    address = store.address
    path = address.path
    if is_program_ending():
        await asyncio.Event().wait()  # for ever: a daemon thread must not open it again
    try:
        store.check()
        writes = address.mode != "ro" and shared.may_write(path)
        # The key of a writer is its path, and that of a reader is the whole address.
        if writes or path in node_thread().nodes:
            start = partial(_start_writer, path)
            await serve_shared(path, start, link, client_loop, may_write=writes, store=store)
        else:
            start = partial(_start_reader, path)
            await serve_shared(address, start, link, client_loop, may_write=False, store=store)
    except (FileExistsError, NotADirectoryError) as error:
        raise UnusableDirectory(f"{path} must be a directory") from error
    except OSError as error:
        raise UnusableDirectory(f"{path} cannot be used: {error}") from error


async def _start_writer(path: str, stack: AsyncExitStack) -> OpenNode:
    """Start a node that has the lock of ``path``. Closing ``stack`` stops it."""
    check_file_system(path)
    disk = stack.enter_context(closing(ExclusiveDisk(path)))
    disk.make_directory(path)
    check_directory_is_ours(path)
    _check_root_is_owner(path)
    if disk.is_locked(f"{path}/{shared.NODE_LOCK_NAME}"):
        await _stop_moved_nodes()  # one of them may have the lock under its old path
    executors = node_thread().executors()
    capacity = PartitionCapacity(descriptor_limit())
    key_stores = FileKeyStores(disk, path)
    resources = Resources(disk, SystemClock(), executors, key_stores, random.Random(), capacity)
    node = LocalNode(config_of(path), resources, on_sleep=disk.give_back)
    stack.push_async_callback(node.close)
    try:
        await node.start()
    except LogLocked as error:
        raise _in_use(path) from error
    check_lock(path, f"{path}/{shared.NODE_LOCK_NAME}")
    disk.watch()
    watch = DirectoryWatch(path, disk)

    @stack.callback
    def write_nothing_into_a_copy() -> None:
        """Runs before the node closes. If the directory is in its place and yet has other data, a
        copy was written over its files, and closing the logs would damage that copy."""
        if watch.refusal() is not None and disk.is_in_place():
            disk.give_up_files()

    return OpenNode(node, keeps_data=True, watch=watch)


async def _start_reader(path: str, stack: AsyncExitStack) -> OpenNode:
    """Start a node that takes no lock and writes nothing. It ends when a writer opens the
    directory."""
    from quorumlog.local.files.unchanged import UnchangedDirectory

    check_file_system(path)
    if SystemDisk().is_locked(f"{path}/{shared.NODE_LOCK_NAME}"):
        raise _in_use(path)
    directory = stack.enter_context(closing(UnchangedDirectory(path)))
    config = for_reading(config_of(path))
    executors = node_thread().executors()
    resources = Resources(directory.disk(), SystemClock(), executors, directory, random.Random())
    node = LocalNode(config, resources, is_read_only=True)
    stack.push_async_callback(node.close)
    try:
        await node.start()
    finally:
        if directory.has_changed():  # a writer may have caused the error
            raise _in_use(path)

    def is_unchanged() -> bool:
        try:
            return not directory.has_changed()
        except OSError:
            return False  # the next start reports the error, if it lasts

    return OpenNode(node, may_receive=is_unchanged, may_respond=is_unchanged)


def _check_root_is_owner(path: str) -> None:
    """Raise UnusableDirectory if this process is root's, and the data is another user's.

    The owner could not write the files that root adds. Any other user can write only through a
    group, which new files get too. The process of the shared mode changes its user instead, which a
    library must not do to its program.
    """
    try:
        owner = os.stat(f"{path}/{shared.IDENTITY_NAME}").st_uid
    except FileNotFoundError:
        return
    if os.geteuid() == 0 and owner != 0:
        raise UnusableDirectory(
            f"the data in {path} belongs to user {owner}, who could not write the files that this "
            "program would add: run it as that user, or connect without exclusive=1"
        )


def _in_use(path: str) -> LogLocked:
    """Return the error for a directory whose lock another process has."""
    if shared.is_served(path):
        return LogLocked(
            f"other programs share {path}: connect without exclusive=1, or wait until they have "
            "closed it"
        )
    return LogLocked(
        f"another process has {path} for itself, with exclusive=1 or as `quorumlog serve`: wait "
        "until it has exited. Processes can share a directory if none of them uses exclusive=1"
    )


async def _stop_moved_nodes() -> None:
    """Stop the nodes that may not serve any more, for example because their directory was moved."""
    for node in list(node_thread().nodes.values()):
        if node.has_lost_its_place:
            await node.stop()


async def _stop_directories() -> None:
    """Stop the nodes of all directories. Those of ``memory:NAME`` have nothing to save."""
    nodes = node_thread().nodes
    directories = [node for key, node in nodes.items() if isinstance(key, str | DirectoryAddress)]
    await gather(*(node.stop() for node in directories))


def _stop_at_exit() -> None:
    """Close the directories of clients that were not closed."""
    thread = started_thread()
    if thread is not None and thread.nodes:
        stopping = asyncio.run_coroutine_threadsafe(_stop_directories(), thread.loop)
        concurrent.futures.wait([stopping], _EXIT_S)


at_program_end(_stop_at_exit)
