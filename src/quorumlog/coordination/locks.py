"""Locks and semaphores: queues of leases."""

import asyncio
from typing import Any, TypeVar

from quorumlog._base.runtime import checks
from quorumlog.coordination import arguments
from quorumlog.coordination.arguments import Values
from quorumlog.coordination.leases import AsyncLease, granted
from quorumlog.coordination.models import Holder
from quorumlog.coordination.ports import TablePort
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.coordination.watches import HOLD_S
from quorumlog.errors import LeaseEnded, LockBusy, LockLost, NotFound, WrongContext
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb


class AsyncHeldLock(AsyncLease):
    """A lock that this program holds. It is a lease of the lock's table.

    ``async with`` releases the lock at the end of the block. If it was lost in the block, that
    raises ``LockLost``.
    """

    _ENDED = LockLost

    def __init__(self, port: TablePort, grant: pb.Grant, id: int, sent_s: float) -> None:
        """Use ``lock.acquire``."""
        self._lock_name = grant.lock
        super().__init__(port, grant, id, sent_s)

    @property
    def token(self) -> int:
        """The fencing token: greater than that of each earlier holder. Pass it with each write."""
        return self.id

    async def release(self) -> None:
        """Hand the lock to the next in the queue. Can be called again.

        If the table cannot be reached, this returns after the time to live at the latest, and the
        lock expires.
        """
        await self.revoke()

    def transaction(self) -> AsyncTransaction[bytes]:
        """Begin a transaction in the lock's table that is committed only while the lock is held."""
        values: Values[bytes] = Values(self._port.name, None)
        return AsyncTransaction(self._port, values, None).if_held(self)

    async def _is_still_held(self) -> bool:
        """Ask the table too, because a revocation shows here only with the next renewal."""
        if not self.is_valid:
            return False
        request = pb.ReadLockRequest(lock=self._lock_name, lease=self.id)
        try:
            return bool((await self._port.read_lock(request)).holders) and self.is_valid
        except (LeaseEnded, NotFound):
            return False

    def _abandon(self) -> "asyncio.Task[None] | None":
        revoking = super()._abandon()
        self._port.held_locks.pop(self.id, None)
        return revoking


H = TypeVar("H", bound=AsyncHeldLock)


def grant_of(name: str, ttl_s: float, max_holders: int, value: str) -> pb.Grant:
    """Raises InvalidArgument."""
    grant = pb.Grant(
        lock=arguments.checked_key(name, "the name of a lock"),
        ttl_ms=arguments.ttl_ms(ttl_s, limits.MIN_LEASE_TTL_MS),
        max_holders=max_holders,
        value=checks.text("value", value),
    )
    limits.check_command(pb.Command(grant=grant))
    return grant


async def acquired(kind: type[H], port: TablePort, grant: pb.Grant, timeout_s: float | None) -> H:
    """Wait in the queue of the lock until it is held. Raises LockBusy."""
    if timeout_s == 0:
        only_if_free = pb.Grant(only_if_free=True)
        only_if_free.MergeFrom(grant)
        grant = only_if_free
    deadline_s = None if timeout_s is None else port.now_s() + timeout_s
    while (found := await granted(kind, port, grant)) is not None:
        held, is_holder = found
        remaining_s = None if deadline_s is None else deadline_s - port.now_s()
        try:
            async with asyncio.timeout(None if is_holder else remaining_s):
                if is_holder or await _waited(port, grant.lock, held):
                    port.held_locks[held.token] = held
                    return held
        except TimeoutError:
            await held.release()
            break
        except BaseException:
            held._abandon()
            raise
        # The place in the queue is lost, because the table could not be reached.
        held._abandon()
    raise LockBusy(
        f"lock {grant.lock!r} is held by another process"
        + (f", and was not released within {timeout_s:g} s" if timeout_s else "")
    )


async def _waited(port: TablePort, lock: str, held: AsyncHeldLock) -> bool:
    """Return True when ``held`` holds the lock, and False if its lease is lost first."""
    request = pb.ReadLockRequest(lock=lock, lease=held.id, wait_ms=int(HOLD_S * 1000))
    try:
        while held.is_valid:
            if (await port.read_lock(request)).holders:
                return held.is_valid
    except LeaseEnded:
        pass
    return False


def holders_of(response: pb.ReadLockResponse) -> list[Holder]:
    return [Holder(each.token, each.value) for each in response.holders]


class AsyncLock:
    """A lock or a semaphore. Use it in an ``async with`` statement, or call :meth:`acquire`.

    Several tasks can share this object. The lock is not reentrant.
    """

    def __init__(
        self, port: TablePort, grant: pb.Grant, timeout_s: float | None, cancel_on_loss: bool
    ) -> None:
        """Use ``client.lock``."""
        self.name = grant.lock
        self._port = port
        self._grant = grant
        self._timeout_s = checks.time_limit(timeout_s)
        self._cancel_on_loss = checks.flag("cancel_on_loss", cancel_on_loss)
        self._entered: dict[asyncio.Task[Any] | None, AsyncHeldLock] = {}

    async def acquire(self) -> AsyncHeldLock:
        """Wait for the lock, in the order of arrival. The program must release it.

        Raises:
            LockBusy: the ``timeout_s`` of the lock has passed.
            Unavailable, OutcomeUnknown: the table had no leader within the time limit of the
                client.
        """
        return await self.acquire_within(self._timeout_s)

    async def try_acquire(self) -> AsyncHeldLock | None:
        """Acquire the lock if that needs no waiting. Otherwise return None."""
        try:
            return await self.acquire_within(0)
        except LockBusy:
            return None

    async def acquire_within(self, timeout_s: float | None) -> AsyncHeldLock:
        """As ``acquire``, with another time limit than that of the lock."""
        timeout_s = checks.time_limit(timeout_s)
        held = await acquired(AsyncHeldLock, self._port, self._grant, timeout_s)
        held._cancels_on_loss = self._cancel_on_loss
        return held

    async def holders(self) -> list[Holder]:
        """Return the present holders, the oldest first, and at most 1,000."""
        return holders_of(await self._port.read_lock(pb.ReadLockRequest(lock=self.name)))

    async def __aenter__(self) -> AsyncHeldLock:
        task = asyncio.current_task()
        if task in self._entered:
            raise not_reentrant(self.name)
        held = await (await self.acquire()).__aenter__()
        self._entered[task] = held
        return held

    async def __aexit__(self, kind: type[BaseException] | None, *error: object) -> None:
        await exiting(self._entered, asyncio.current_task(), self.name).__aexit__(kind, *error)


def not_reentrant(name: str) -> WrongContext:
    return WrongContext(f"lock {name!r} is not reentrant, and the caller already holds it")


K = TypeVar("K")
Held = TypeVar("Held")


def exiting(entered: dict[K, Held], owner: K, name: str) -> Held:
    """Remove and return what the task or thread ``owner`` holds.

    A fixture or a generator may leave its block in another task than it has entered it in.
    """
    if owner not in entered and len(entered) != 1:
        raise WrongContext(
            f"the block of lock {name!r} ends in another task or thread than it began in: use "
            "`acquire` and `release`"
        )
    key = owner if owner in entered else next(iter(entered))
    held = entered[key]
    del entered[key]  # after a call of `pop`, a signal handler could drop the result
    return held
