"""Tables for programs without asyncio.

Each method runs that of the class for asyncio in the event loop of a background thread.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from types import EllipsisType
from typing import Generic, Self

from quorumlog._base.runtime.background_loop import BackgroundLoop, Handle
from quorumlog.coordination.arguments import HasId
from quorumlog.coordination.blocking.locking import Locks
from quorumlog.coordination.blocking.locks import Lease, kept
from quorumlog.coordination.locking import DEFAULT_TTL_S, AsyncLocks
from quorumlog.coordination.models import Change, Entry, Listing, V
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import Transaction
from quorumlog.coordination.watches import HOLD_S, AsyncWatch
from quorumlog.errors import UndecodableValue


class Watch(Generic[V]):
    """The changes of some keys, in order and without gaps, for a ``for`` statement.

    It holds no resources. After an error it continues where it was.
    """

    def __init__(self, watch: AsyncWatch[V], background: BackgroundLoop) -> None:
        """Use ``table.watch``."""
        self._watch = background.run(watch.__aenter__())
        self._background = background
        # The background thread sets these, because Ctrl-C would drop a result. The program's thread
        # clears them without calling a function, after which a signal handler could raise.
        self._changes: deque[Change[V]] = deque()
        self._undecodable: UndecodableValue | None = None

    @property
    def next_revision(self) -> int:
        """The revision from which another watch would continue.

        While a transaction is returned only in part, this is its revision.
        """
        if self._undecodable is not None:
            return self._undecodable.record.offset + 1
        return self._changes[0].revision if self._changes else self._watch.next_revision

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        """There is nothing to release."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change[V]:
        while not self._changes:
            self._wait(HOLD_S)
        change = self._changes[0]
        del self._changes[0]
        return change

    def poll(self, timeout_s: float = 0.0) -> list[Change[V]]:
        """Return the next changes, or an empty list if there are none within ``timeout_s``.

        The list has whole transactions.

        Raises:
            RevisionCompacted: compaction has removed changes that the watch would need.
            UndecodableValue: the codec cannot decode a value. The next call continues after it.
            Unavailable: the table had no leader within the time limit of the client.
        """
        if not self._changes:
            self._wait(timeout_s)
        changes, self._changes = list(self._changes), deque()
        return changes

    def _wait(self, timeout_s: float) -> None:
        self._background.run(self._fill(timeout_s))
        error, self._undecodable = self._undecodable, None
        if error is not None:
            raise error

    async def _fill(self, timeout_s: float) -> None:
        if self._changes or self._undecodable is not None:
            return  # an interrupted call has got its result after all
        try:
            self._changes = deque(await self._watch.poll(timeout_s))
        except UndecodableValue as error:
            self._undecodable = error


class Table(Locks, Handle, Generic[V]):
    """As :class:`AsyncTable`, for programs without asyncio. Several threads can share it."""

    def __init__(self, table: AsyncTable[V], background: BackgroundLoop) -> None:
        """Use ``client.table``."""
        self.name = table.name
        self._port = table._port
        self._values = table._values
        self._table = table
        self._background = background

    def _async_locks(self) -> AsyncLocks:
        return self._table

    def transaction(self, *, fencing_token: int | None = None) -> Transaction[V]:
        """Begin a transaction: conditions on this table, and writes to any tables and topics.

        Args:
            fencing_token: as in ``put``, for all keys that it changes in this table.
        """
        return Transaction(self._port, self._values, fencing_token, self._background)

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def get(self, key: str, *, local: bool = False) -> Entry[V] | None:
        """Return the entry of ``key``, or None.

        Args:
            local: let any replica answer, also without a majority. The entry may be out of date.
        """
        return self._background.run_direct(self._table.get(key, local=local))

    def get_many(self, keys: Iterable[str], *, local: bool = False) -> dict[str, Entry[V]]:
        """Return the entries of up to 1,000 keys, at one revision. Missing keys are left out."""
        return self._background.run_direct(self._table.get_many(keys, local=local))

    def list(
        self, prefix: str = "", *, after: str = "", limit: int | None = None, local: bool = False
    ) -> Listing[V]:
        """Return the entries whose keys begin with ``prefix``, sorted by key.

        Up to 10,000 entries and 4 MiB are read at one revision. The rest of a longer list may be
        newer than its ``revision``.

        Args:
            after: return only the keys after this one.
            limit: return at most this number of entries.
            local: as in ``get``.
        """
        return self._background.run_direct(
            self._table.list(prefix, after=after, limit=limit, local=local)
        )

    def history(self, key: str) -> Iterator[Change[V]]:
        """Return the changes of ``key``, newest first, as far as compaction has kept them."""
        return self._background.iterate(self._table.history(key))

    def watch(
        self, prefix: str = "", *, key: str | None = None, start_revision: int | None = None
    ) -> Watch[V]:
        """Return the changes of the keys that begin with ``prefix``, or of one ``key``.

        Args:
            start_revision: the first revision to return. None: the next one.
        """
        made = self._table.watch(prefix, key=key, start_revision=start_revision)
        return Watch(made, self._background)

    def put(
        self,
        key: str,
        value: V,
        *,
        if_revision: int | EllipsisType = ...,
        if_absent: bool = False,
        ttl_s: float | None = None,
        lease: HasId | int | None = None,
        fencing_token: int | None = None,
    ) -> int:
        """Set ``key``, and return its new revision. An earlier time to live or lease is dropped.

        Args:
            if_revision: only if the key is at this revision. 0: only if it does not exist.
                Omit it for no condition: None is refused.
            if_absent: only if the key does not exist.
            ttl_s: delete the key after this time.
            lease: delete the key when this lease of the table ends.
            fencing_token: only if the key was not written with a newer token. The token of a lock
                that this client has acquired is also refused as soon as the lock is lost.

        Raises:
            ComparisonFailed, StaleFencingToken, LeaseEnded, TableFull, InvalidArgument: nothing
                was changed.
            OutcomeUnknown: no answer within the time limit. The key may have been set.
        """
        return self._background.run_direct(
            self._table.put(
                key,
                value,
                if_revision=if_revision,
                if_absent=if_absent,
                ttl_s=ttl_s,
                lease=lease,
                fencing_token=fencing_token,
            )
        )

    def delete(
        self, key: str, *, if_revision: int | EllipsisType = ..., fencing_token: int | None = None
    ) -> bool:
        """Delete ``key``, and return whether it existed. Arguments and errors are as in ``put``."""
        return self._background.run_direct(
            self._table.delete(key, if_revision=if_revision, fencing_token=fencing_token)
        )

    def lease(self, ttl_s: float = DEFAULT_TTL_S) -> Lease:
        """Create a lease, which is renewed in the background. Its keys are deleted when it ends.

        Restarts and pauses normally do not extend a TTL. But a new leader that has itself been down
        needs the clock of the node that made the last write. If that node is down, or its machine
        has rebooted or had its clock set, everything expires later by up to 10 s, plus the time in
        which no replica ran.

        Args:
            ttl_s: the lease ends this long after its last renewal. 0.1 or more.
        """
        return kept(Lease, self._background, partial(self._table.lease, ttl_s))

    def revoke(self, lease: HasId | int) -> bool:
        """End a lease or a lock of any program now, and return whether it existed.

        Its holder notices that at the next renewal. Until then, only the fencing token stops it.
        """
        return self._background.run(self._table.revoke(lease))
