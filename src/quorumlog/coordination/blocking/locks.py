"""Leases, locks and elections for programs without asyncio.

Each method runs that of the class for asyncio in the event loop of a background thread. Renewals
run there too, so they continue while the program computes or blocks.
"""

import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Generic, Self, TypeVar

from quorumlog._base.runtime import callables
from quorumlog._base.runtime.background_loop import BackgroundLoop, Handle
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog.coordination.arguments import Values
from quorumlog.coordination.elections import AsyncElection, AsyncLeadership
from quorumlog.coordination.leases import AsyncLease
from quorumlog.coordination.locks import AsyncHeldLock, AsyncLock, exiting, not_reentrant
from quorumlog.coordination.models import Holder
from quorumlog.coordination.transactions import Transaction
from quorumlog.errors import Closed, LockBusy, LockLost

T = TypeVar("T")
A = TypeVar("A", bound=AsyncLease)


class _Kept(Generic[A]):
    """A lease for threads: the base of leases, held locks and leaderships, around the async one."""

    def __init__(self, lease: A, background: BackgroundLoop) -> None:
        """Called in the background thread."""
        self.id = lease.id
        self.ttl_s = lease.ttl_s
        self.lost = threading.Event()
        self._port = lease._port
        self._lease = lease
        self._background = background
        self._is_revoked = False
        lease.on_loss(self.lost.set)
        background.keep_until_done(lease._keeper)  # a lock stays held if the program drops this

    @property
    def is_valid(self) -> bool:
        """Whether the lease is neither lost nor revoked. This reads the clock, so it is also right
        directly after a pause of the process, when ``lost`` is not set yet."""
        return self._lease.is_valid

    @property
    def remaining_s(self) -> float:
        """The lease does not expire within this time, even if it is not renewed again."""
        return self._lease.remaining_s

    def revoke(self) -> None:
        """End the lease now, and delete its keys. Can be called again."""
        self._is_revoked = True
        try:
            with suppress(Closed):
                self._background.run(self._lease.revoke())
        except BaseException:
            self._abandon()
            raise

    def _abandon(self) -> None:
        """Revoke the lease without waiting, after the exception of a signal handler. Otherwise it
        would be renewed for as long as the program runs."""
        with suppress(Closed):
            self._background.start(self._lease.revoke())

    def __enter__(self) -> Self:
        try:
            if self.is_valid:
                return self
        except BaseException:
            self._abandon()
            raise
        self.revoke()
        raise self._lease._ENDED(self.id)

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        try:
            is_lost = not (self._is_revoked or self.is_valid)
            self.revoke()
        except BaseException:
            self._abandon()
            raise
        # A forked child sees no renewals, and the lock stays with its parent.
        if is_lost and kind is None and not self._background.runs_in_parent:
            raise self._lease._ENDED(self.id)


K = TypeVar("K", bound=_Kept[Any])


def kept(kind: type[K], background: BackgroundLoop, acquiring: Callable[[], Awaitable[A]]) -> K:
    """Wait for a lease in the background thread. If Ctrl-C interrupts this, it is revoked."""
    made: list[AsyncLease] = []

    async def acquire() -> K:
        made.append(await acquiring())
        return kind(made[0], background)

    async def abandon() -> None:
        for lease in made:
            lease._abandon()

    try:
        return background.run(acquire())
    except BaseException:
        with suppress(Closed):
            background.start(abandon())
        raise


class Lease(_Kept[AsyncLease]):
    """As :class:`AsyncLease`, for a ``with`` statement. ``lost`` is a ``threading.Event``."""


H = TypeVar("H", bound=AsyncHeldLock)


class _Held(_Kept[H]):
    """A lease that holds a lock: the base of held locks and leaderships."""

    @property
    def token(self) -> int:
        """The fencing token: greater than that of each earlier holder. Pass it with each write."""
        return self.id

    def release(self) -> None:
        """Hand the lock to the next in the queue. Can be called again."""
        self.revoke()

    def transaction(self) -> Transaction[bytes]:
        """Begin a transaction in the lock's table that is committed only while the lock is held."""
        values: Values[bytes] = Values(self._port.name, None)
        return Transaction(self._port, values, None, self._background).if_held(self)


class HeldLock(_Held[AsyncHeldLock]):
    """As :class:`AsyncHeldLock`, for a ``with`` statement. ``lost`` is a ``threading.Event``."""


class Leadership(_Held[AsyncLeadership]):
    """As :class:`AsyncLeadership`, for a ``with`` statement. ``lost`` is a ``threading.Event``."""

    def resign(self) -> None:
        """Hand the leadership to the next candidate. Can be called again."""
        self.revoke()

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def announce(self, value: str) -> None:
        """Replace the value that observers see, up to 4,096 bytes.

        Raises:
            LockLost: this program no longer leads.
        """
        self._background.run(self._lease.announce(value))


class Lock(Handle):
    """As :class:`AsyncLock`, for a ``with`` statement. Several threads can share this object."""

    def __init__(self, lock: AsyncLock, background: BackgroundLoop) -> None:
        """Use ``client.lock``."""
        self.name = lock.name
        self._lock = lock
        self._background = background
        self._entered: dict[int, HeldLock] = {}

    def _reopen(self, fresh: Self) -> None:
        if not self._entered:
            super()._reopen(fresh)

    def try_acquire(self) -> HeldLock | None:
        """Acquire the lock if that needs no waiting. Otherwise return None."""
        try:
            return self.acquire_within(0)
        except LockBusy:
            return None

    def __enter__(self) -> HeldLock:
        thread = threading.get_ident()
        if thread in self._entered:
            raise not_reentrant(self.name)
        held = self.acquire()
        try:
            self._entered[thread] = held.__enter__()
        except BaseException:
            held._abandon()
            raise
        return held

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        held = None
        try:
            held = exiting(self._entered, threading.get_ident(), self.name)
            held.__exit__(kind, *error)
        except BaseException:
            held = held or self._entered.pop(threading.get_ident(), None)
            if held is not None:
                held._abandon()
            raise

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def acquire(self) -> HeldLock:
        """Wait for the lock, in the order of arrival. The program must release it.

        Raises:
            LockBusy: the ``timeout_s`` of the lock has passed.
            Unavailable, OutcomeUnknown: the table had no leader within the time limit of the
                client.
        """
        return kept(HeldLock, self._background, self._lock.acquire)

    def acquire_within(self, timeout_s: float | None) -> HeldLock:
        """As ``acquire``, with another time limit than that of the lock."""
        return kept(HeldLock, self._background, partial(self._lock.acquire_within, timeout_s))

    def holders(self) -> list[Holder]:
        """Return the present holders, the oldest first, and at most 1,000."""
        return self._background.run(self._lock.holders())


class Election(Handle):
    """As :class:`AsyncElection`, for programs without asyncio."""

    def __init__(self, election: AsyncElection, background: BackgroundLoop) -> None:
        """Use ``client.election``."""
        self.name = election.name
        self._election = election
        self._background = background

    def run(self, work: Callable[[Leadership], T], value: str = "") -> T:
        """Run ``work`` only while this program leads. Resign when it ends, and return its result.

        A thread cannot be cancelled, so ``work`` must return when ``lost`` is set. That happens a
        quarter of the time to live before the lease can expire. The program then campaigns again,
        and calls ``work`` again when it leads.
        """
        callables.check_plain("work", work)
        while True:
            leadership = self.campaign_until_elected(value)
            try:
                with leadership:
                    return callables.ran("work", work(leadership))
            except LockLost as error:
                if error.lease != leadership.token:
                    raise
            except BaseException:
                leadership._abandon()
                raise

    @complete_read
    def observe(self) -> Iterator[Holder | None]:
        """Yield the present leader, and again when the leader or its value has changed. None: there
        is no leader. An observer that is slow gets only the newest state.
        """
        leaders = self._election.observe()

        async def following() -> Holder | None:
            return await anext(leaders)

        while True:
            yield self._background.run(following())

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def campaign(self, value: str = "", *, timeout_s: float | None = None) -> Leadership:
        """Wait until this program leads. Use the result in a ``with`` statement.

        Args:
            value: what observers see, for example an address. Up to 4,096 bytes.
            timeout_s: raise ``LockBusy`` after this time. None: wait without a limit.
        """
        return kept(
            Leadership,
            self._background,
            partial(self._election.campaign, value, timeout_s=timeout_s),
        )

    def campaign_until_elected(self, value: str = "") -> Leadership:
        """Like ``campaign``, but also wait while the cluster is down."""
        return kept(
            Leadership, self._background, partial(self._election.campaign_until_elected, value)
        )

    def leader(self) -> Holder | None:
        """Return the present leader, or None."""
        return self._background.run(self._election.leader())
