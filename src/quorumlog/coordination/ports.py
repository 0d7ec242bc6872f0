"""What the classes of this package need of a table, in a cluster or in this process.

Tables, leases and locks make all their calls through a *port*. So the same classes work with a
client (``client/tables.py``) and with embedded tables (:mod:`.embedded`). A *part* is what a
transaction writes to one partition of another table or topic. A *doubt* (``protocol/doubt.py``)
remembers that an earlier attempt of a write may have taken effect.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar

from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt

T = TypeVar("T")


class ExternalRenewals(Protocol):
    """The renewals of one lease by another process, which begin when they are needed.

    Threads that compute can keep the event loop from renewing a lease in time. A helper process
    then does it (``client/renewer.py``). The lease computes its expiry from the later of its own
    last renewal and :meth:`sent_s`.
    """

    def sent_s(self) -> float:
        """When the last confirmed renewal was sent, or 0. Any thread can call this."""
        ...

    def end(self) -> None:
        """Stop the renewals. Can be called again."""
        ...


class AcquiredLock(Protocol):
    """A lock that the program has acquired and not released. It may be lost."""

    id: int

    @property
    def _port(self) -> "TablePort": ...

    @property
    def is_valid(self) -> bool: ...

    async def _is_still_held(self) -> bool: ...


class TablePort(Protocol):
    """The calls of ``table.proto`` for one table. The port sets the fields that name the table.

    Calls retry up to ``timeout_s``. Reads treat a table that does not exist as empty. Writes, and
    calls that wait for a change, create it.
    """

    @property
    def name(self) -> str: ...

    @property
    def timeout_s(self) -> float: ...

    @property
    def owner(self) -> object:
        """The same object for all tables of one client."""
        ...

    @property
    def held_locks(self) -> dict[int, AcquiredLock]:
        """The locks in all tables of the client, by their fencing tokens."""
        ...

    async def open(self, *, is_cached: bool = True) -> int:
        """Create the table unless it exists. Returns the id that a part names it by.

        An id from the cache may be that of a deleted table.
        """
        ...

    async def get(self, key: str, local: bool) -> pb.Entry | None:
        """None: the key does not exist. With ``local``, any replica may answer, so the entry may be
        out of date. Otherwise the read is linearizable."""
        ...

    async def get_many(self, request: pb.GetRequest) -> pb.GetResponse: ...

    async def list(self, request: pb.ListRequest) -> pb.ListResponse: ...

    async def history(self, request: pb.HistoryRequest) -> pb.HistoryResponse: ...

    async def watch(self, request: pb.WatchRequest) -> pb.WatchResponse: ...

    async def read_lock(self, request: pb.ReadLockRequest) -> pb.ReadLockResponse: ...

    async def write(self, command: pb.Command, doubt: Doubt | None = None) -> pb.Result:
        """Raises the error of the result, and OutcomeUnknown. A caller that may write the command
        again passes the same ``doubt`` each time."""
        ...

    async def topic(self, name: str, *, is_cached: bool) -> tuple[int, int]:
        """The id of a topic and the number of its partitions, for a part of a transaction."""
        ...

    async def partitioner(self, name: str, layout: tuple[int, int]) -> Callable[[bytes, int], int]:
        """What returns the partition of a key, given the number of partitions. ``layout`` is the
        result of :meth:`topic`."""
        ...

    def start(self, work: Coroutine[Any, Any, T], *, is_cleanup: bool = False) -> "asyncio.Task[T]":
        """Run ``work`` in a task that is cancelled when the table's client is closed. Closing
        first waits a moment for tasks with ``is_cleanup``."""
        ...

    def renew_externally(self, lease: int, ttl_s: float) -> ExternalRenewals | None:
        """None: only this process can renew the lease."""
        ...

    def now_s(self) -> float:
        """A monotonic clock. Any thread can read it."""
        ...
