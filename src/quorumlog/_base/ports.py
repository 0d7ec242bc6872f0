"""The interfaces between the upper layers and the machine: clock, disk, blocking work, object
storage, peers and membership.

Each has a real implementation and a simulated one (``tests/sim``), and both pass the same contract
tests. Only the real implementations use the operating system.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple, Protocol, TypeVar

from quorumlog.errors import StorageError, Unavailable
from quorumlog.types import Buffer, NodeId, RaftGroupId

T = TypeVar("T")


class Clock(Protocol):
    """The two clocks of a node: ``monotonic_s`` for all timers, and ``wall_ms`` for times that are
    stored or shown, such as the timestamps of records and the expiry of tokens.

    ``monotonic_s`` never decreases, and also advances while the machine is suspended. Leases depend
    on this.
    """

    def monotonic_s(self) -> float: ...

    def wall_ms(self) -> int: ...


class ClockReading(NamedTuple):
    """Both clocks of a node at one moment. That moment was not after ``known_s``, a time of the
    monotonic clock of the node that has the reading."""

    monotonic_ms: int
    wall_ms: int
    known_s: float

    @staticmethod
    def of(clock: Clock) -> "ClockReading":
        now_s = clock.monotonic_s()
        return ClockReading(int(now_s * 1000), clock.wall_ms(), now_s)


class Readable(Protocol):
    """The part of :class:`File` that readers need."""

    def read_at(self, position: int, size_bytes: int) -> bytes: ...


def read_each(file: Readable, places: Sequence[tuple[int, int]]) -> list[bytes]:
    """``file.read_at`` for each position and size. There is at least one. A file for which that
    takes several layers has a method ``read_each``, which passes them once."""
    read_all: Callable[..., list[bytes]] | None = getattr(file, "read_each", None)
    return read_all(places) if read_all else [file.read_at(*place) for place in places]


class File(Protocol):
    """An open file. All calls block, and raise ``OSError`` as the kernel reports it."""

    def read_at(self, position: int, size_bytes: int) -> bytes:
        """Read ``size_bytes`` from ``position``, or fewer at the end of the file.

        Within ``runtime.cached_reads.cached``, this and ``Disk.open_readonly`` raise ``WouldBlock``
        instead of waiting for a disk.
        """
        ...

    def write_at(self, position: int, buffers: Sequence[Buffer]) -> None:
        """Write all ``buffers``, one after the other, at ``position``.

        After an error, any part from the beginning on may have been written.
        """
        ...

    def allocate(self, size_bytes: int) -> None:
        """Extend the file to at least ``size_bytes`` with zeros, and reserve the disk space."""
        ...

    def truncate(self, size_bytes: int) -> None: ...

    def size_bytes(self) -> int: ...

    def sync(self) -> None:
        """Return when all earlier writes are on stable storage (fdatasync).

        Do not retry this after an error, because the kernel may have dropped the written pages.
        """
        ...

    def close(self) -> None: ...


class Lock(Protocol):
    """A lock on a file or a directory, which :meth:`Disk.lock` has acquired."""

    def release(self) -> None: ...


class Space(NamedTuple):
    """The size of a file system, and the space in it that this process can still use."""

    total_bytes: int
    free_bytes: int


class Disk(Protocol):
    """A file system. Paths are absolute or relative, with ``/``. All calls block.

    Created, renamed and removed names are durable only after ``sync_directory`` of their directory.
    """

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing. Raises ``FileNotFoundError`` if it is missing,
        unless ``create`` is True."""
        ...

    def open_readonly(self, path: str) -> File: ...

    def has_spare_handles(self) -> bool:
        """Return whether there are enough file descriptors to keep files open for later reads."""
        ...

    def space(self, path: str) -> Space | None:
        """Return the space of the file system that contains ``path``. None: it has no limit."""
        ...

    def exists(self, path: str) -> bool: ...

    def list_directory(self, path: str) -> list[str]:
        """Return the names in ``path``, sorted."""
        ...

    def directory_stamp(self, path: str) -> int | None:
        """Return a number that changes when a name in ``path`` is created, replaced or removed.

        None: the last change is so recent that a further one might not change the number.
        """
        ...

    def file_stamps(self, paths: Sequence[str]) -> list[int]:
        """Return two numbers for each file, all in one flat list: its size, and the time of its
        last change.

        If both are the same as before, the file was not written, truncated or replaced. Raises
        ``FileNotFoundError`` if a file does not exist.
        """
        ...

    def identity_of(self, path: str) -> object:
        """Return a value that changes when another file or directory takes the place of ``path``,
        as long as the first one is open. Raises ``FileNotFoundError`` if there is none."""
        ...

    def make_directory(self, path: str) -> None:
        """Create ``path`` and its parents durably, if they do not exist."""
        ...

    def restrict_access(self, directory: str, models: Sequence[str]) -> None:
        """Close ``directory`` to the users who cannot read all ``models``, which are files or
        directories. If none of them exists, only its owner keeps access."""
        ...

    def rename(self, source: str, target: str) -> None:
        """Rename ``source`` and replace ``target`` atomically. A directory can only replace an
        empty one."""
        ...

    def link(self, source: str, target: str) -> None:
        """Create ``target`` as a hard link to the file ``source``."""
        ...

    def remove(self, path: str) -> None: ...

    def remove_directory(self, path: str) -> None:
        """Remove ``path`` with its contents."""
        ...

    def remove_empty_directory(self, path: str) -> None:
        """Remove ``path``, or raise ``OSError`` if it has contents. This is atomic."""
        ...

    def sync_directory(self, path: str) -> None: ...

    def lock(self, path: str) -> Lock:
        """Acquire an exclusive lock on ``path``, a file or a directory. A missing file is created.

        Raises ``BlockingIOError`` if the lock is held already.
        """
        ...

    def is_locked(self, path: str) -> bool:
        """Return whether any process, including this one, holds the lock on ``path``.

        This creates no file, needs no write permission, and does not prevent others from acquiring
        the lock.
        """
        ...


class Executor(Protocol):
    """Runs blocking functions outside of the event loop."""

    def run(self, function: Callable[[], T]) -> Awaitable[T]:
        """Start ``function`` immediately. Await the returned object for its result."""
        ...


class StoredObject(NamedTuple):
    """An object in the list of a :class:`Bucket`."""

    name: str
    size_bytes: int


MAX_TRANSFER_S: Final = 1800.0
"""The longest time for which a ``Bucket`` waits for one object."""

_EMPTY_TRANSFER_S: Final = 120.0
_SLOWEST_BYTES_S: Final = 10 * 1024
"""At this rate, an object of 16 MiB takes a little less than ``MAX_TRANSFER_S``."""


def transfer_limit_s(size_bytes: int) -> float:
    """How long a ``Bucket`` waits for a transfer whose progress it cannot see."""
    return min(_EMPTY_TRANSFER_S + size_bytes // _SLOWEST_BYTES_S, MAX_TRANSFER_S)


class BucketRefused(Unavailable):
    """The store has refused a request, and will do so until an operator acts: the credentials are
    wrong, the bucket does not exist, or it locks the object. Nodes treat it as any other outage."""


class ObjectArchived(StorageError):
    """The object exists, but an operator has to restore it before it can be read."""


class Bucket(Protocol):
    """Object storage. A name consists of parts that are joined with ``/``.

    An object is written with one request, so keep it small enough for memory. Each call ends in a
    limited time, and raises ``Unavailable`` if the storage fails, or ``BucketRefused``. A call that
    has failed may still take effect, also later.
    """

    async def put(self, name: str, data: bytes) -> None:
        """Create or replace an object atomically. Return when it is durable."""
        ...

    async def get(self, name: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        """Read ``size_bytes`` from ``position``, which is inside the object, or fewer at its end.

        Raises:
            FileNotFoundError: the store says that there is no such object.
            ObjectArchived: an operator has to restore it.
        """
        ...

    async def copy_from(self, source: "Bucket", source_name: str, name: str) -> bool:
        """Create ``name`` as a copy of an object of ``source``, inside the store. Use a new name:
        an object that it had before could hide a failure of the copy.

        Returns:
            True when the copy is durable. It does not depend on the original, and nothing has
            checked its content. False if the store cannot make this copy, or has no such original.
            Then nothing has changed: use ``get`` and ``put``, which also report what is wrong.
        """
        ...

    async def list(self, folder: str) -> Sequence[StoredObject]:
        """Return all objects whose names begin with ``folder/``, sorted. ``""`` means all.

        A bucket in a local folder (``FolderBucket``) also lists the temporary files of writes,
        which may still be running, as ``NAME.RANDOM.partial``. Deleting one makes its write fail.
        """
        ...

    async def delete(self, name: str) -> None:
        """Delete an object, if it exists."""
        ...


class PeerTransport(Protocol):
    """Sends messages between the nodes of one cluster.

    The messages of a connection arrive in order and undamaged. They are lost if it breaks. Messages
    of other clusters are not delivered.
    """

    def send(self, peer: NodeId, group: RaftGroupId, payload: Buffer) -> None:
        """Queue one message for the Raft group ``group``. It is dropped if the queue is full or
        the peer is not connected."""
        ...

    def on_message(self, handler: Callable[[NodeId, RaftGroupId, memoryview], None]) -> None:
        """Call ``handler(sender, group, payload)`` for each message, in the event loop."""
        ...


class MemberState(Enum):
    """What gossip believes of a member. A suspect one has not answered, and may still do so."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    FAILED = "failed"
    LEFT = "left"


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the gossip network. It sets the ``tags`` itself.

    Nodes have these tags:

    - ``id``: node id
    - ``cluster``: cluster id; empty until the node joins a cluster
    - ``rpc``: ``host:port`` of its gRPC endpoint
    - ``expect``: its ``bootstrap_expect``
    - ``ver``: release
    - ``rack``: rack or zone; optional
    - ``bucket``: a random token of its process, if it has object storage
    - ``more``: a digest of tags that do not fit (:mod:`quorumlog.server.node.joining.long_tags`)
    - ``lacks``: set if the node has lost the list of its earlier Raft groups
    """

    name: str
    address: str
    port: int
    state: MemberState
    tags: dict[str, str] = field(default_factory=dict)


class Membership(Protocol):
    """The members that gossip knows. This is only information: Raft decides on configurations."""

    def members(self) -> list[Member]:
        """Return all known members, including this node, sorted by name."""
        ...

    def set_tags(self, tags: dict[str, str]) -> None: ...

    def on_change(self, handler: Callable[[Member], None]) -> None:
        """Call ``handler`` in the event loop when the state, address or tags of a member change."""
        ...
