"""Leases that a task of the client keeps alive.

A *lease* ends unless it is renewed within its time to live. Keys can belong to it, and locks and
elections are built on it. The holder must stop its work before the table ends the lease::

    renewal sent     renew again                      lost             the table may end it
    |----------------|--------------------------------|----------------|
    0                RENEW_AFTER                      LOST_AFTER       1 (times to live)

A port can also renew the lease *externally*, from another process, so that it survives while this
one is busy.
"""

import asyncio
import inspect
import uuid
from collections.abc import Callable, Coroutine, Generator
from typing import Any, ClassVar, Final, Self, TypeVar

from quorumlog._base.runtime import callables
from quorumlog._base.runtime.logger import get_logger
from quorumlog.coordination.ports import TablePort
from quorumlog.errors import (
    Closed,
    DirectoryChanged,
    InvariantViolation,
    LeaseEnded,
    NotFound,
    QuorumlogError,
    Unavailable,
    WrongContext,
)
from quorumlog.protocol._pb import table_pb2 as pb

_log = get_logger(__name__)

RENEW_AFTER: Final = 0.25
LOST_AFTER: Final = 0.75
"""Fractions of the time to live, from the moment at which the last confirmed renewal was *sent*.
The leader counts from a later moment. So the holder has the last quarter to stop its work."""

_RETRY_S: Final = 0.05
_GRANT_ATTEMPTS: Final = 3
_CALLBACK: Final = "the callback of on_loss"


class AsyncLease:
    """A lease that is renewed in the background until it is revoked or lost.

    ``async with`` revokes it at the end of the block. If it was lost in the block, that raises
    ``LeaseEnded``.

    Attributes:
        id: unique in the cluster, and greater than that of each earlier lease of the table.
        lost: is set when no renewal was confirmed for three quarters of the time to live, or the
            lease is known to have ended. A lost lease is not renewed again.
    """

    _ENDED: ClassVar[type[LeaseEnded]] = LeaseEnded
    """The error that reports the loss."""

    def __init__(self, port: TablePort, grant: pb.Grant, id: int, sent_s: float) -> None:
        """Use ``table.lease``."""
        self.id = id
        self.ttl_s = grant.ttl_ms / 1000
        self.lost = asyncio.Event()
        self._cancels_on_loss = False
        """Whether a loss cancels the ``async with`` block."""
        self._port = port
        self._phase: float | None = None
        self._renewed_s = sent_s
        """When the last confirmed renewal of this object was sent."""
        self._external = port.renew_externally(id, self.ttl_s)
        self._is_revoked = self._has_lapsed = False
        self._revoking: asyncio.Task[None] | None = None
        self._on_loss: list[Callable[[], object]] = []
        self._block: asyncio.Task[Any] | None = None
        """The task that is inside ``async with``."""
        self._cancelling = 0
        """The cancellations that this task had at the beginning of the block."""
        self._keeper = port.start(self._keep())
        # Also if the task is cancelled before its first step.
        self._keeper.add_done_callback(self._lose)

    @property
    def is_valid(self) -> bool:
        """Whether the lease is neither lost nor revoked. This reads the clock, so it is also right
        directly after a pause of the process, when ``lost`` is not set yet."""
        if self._is_revoked or self._has_lapsed or self.lost.is_set():
            return False
        if self._renewed_s + LOST_AFTER * self.ttl_s > self._port.now_s():
            return True
        if self._until_s(LOST_AFTER) <= 0:
            self._has_lapsed = True  # for good, even if an external renewal is confirmed later
        return not self._has_lapsed

    @property
    def remaining_s(self) -> float:
        """The lease does not expire within this time, even if it is not renewed again."""
        return 0.0 if self._is_revoked else max(self._until_s(1.0), 0.0)

    def _until_s(self, fraction: float) -> float:
        """The time until this ``fraction`` of the time to live has passed since the last
        renewal."""
        external = self._external
        renewed_s = self._renewed_s if external is None else max(self._renewed_s, external.sent_s())
        return renewed_s + fraction * self.ttl_s - self._port.now_s()

    def _end_external(self) -> None:
        external = self._external
        if external is not None:
            self._renewed_s = max(self._renewed_s, external.sent_s())
            self._external = None
            external.end()

    def on_loss(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` in the event loop when ``lost`` is set, or now if it is.

        It can be an ``async def`` function, which runs in a task until the client is closed.
        """
        callables.check_function(_CALLBACK, callback)
        if self.lost.is_set():
            self._call(callback)
        else:
            self._on_loss.append(callback)

    def _renew_in_phase(self, phase: float) -> None:
        """Leases with the same ``phase``, from 0 to 1, and time to live are renewed together."""
        self._phase = phase

    def _until_renewal_s(self) -> float:
        if self._phase is None:
            return self._until_s(RENEW_AFTER)
        interval_s = RENEW_AFTER * self.ttl_s
        # A timer may fire a little early, which must not cause a second renewal.
        latest_s = self._until_s(RENEW_AFTER) + _RETRY_S
        return latest_s - (self._port.now_s() + latest_s - self._phase * interval_s) % interval_s

    async def _keep(self) -> None:
        """Renew the lease for as long as possible. The end of this task reports the loss."""
        while True:
            await asyncio.sleep(max(self._until_renewal_s(), 0.0))
            sent_s = self._port.now_s()
            if not self.is_valid:
                return
            try:
                async with asyncio.timeout(self._until_s(LOST_AFTER)):
                    await self._port.write(pb.Command(renew=self.id))
            except (LeaseEnded, DirectoryChanged):
                self._end_external()
                # The lease has ended already, so no time remains.
                self._renewed_s = min(self._renewed_s, sent_s - self.ttl_s)
                return
            except TimeoutError:
                if self._until_s(LOST_AFTER) <= _RETRY_S:
                    return
            except (NotFound, Closed):
                return
            except InvariantViolation:
                raise
            except QuorumlogError:
                if self._until_s(LOST_AFTER) <= _RETRY_S:
                    return
                await asyncio.sleep(_RETRY_S)
            else:
                if not self.is_valid:
                    return  # the program may have seen that already
                self._renewed_s = sent_s

    def _lose(self, _: object) -> None:
        self._end_external()
        if self._is_revoked:
            return
        self.lost.set()
        if self._block is not None and self._cancels_on_loss:
            self._block.cancel()
        for callback in self._on_loss:
            # Each by itself, so that one that fails does not keep the loss from the others.
            try:
                self._call(callback)
            except Exception as error:
                message = f"{_CALLBACK} of lease {self.id} failed"
                self._keeper.get_loop().call_exception_handler(
                    {"message": message, "exception": error}
                )

    def _call(self, callback: Callable[[], object]) -> None:
        result = callback()
        if inspect.isawaitable(result) and not asyncio.isfuture(result):
            self._port.start(callables.completed(_CALLBACK, result), is_cleanup=True)
        else:
            callables.refuse_generator(_CALLBACK, result)

    async def revoke(self) -> None:
        """End the lease now, and delete its keys. Can be called again.

        If the table cannot be reached, this returns after the time to live at the latest, and the
        lease expires.
        """
        self._abandon()
        # An earlier call may have been cancelled while it waited for this task.
        if self._revoking is not None and self._revoking.get_loop() is asyncio.get_running_loop():
            await asyncio.wait([self._revoking])

    def _abandon(self) -> "asyncio.Task[None] | None":
        """Revoke the lease in the background. Returns the task, unless this was done before."""
        loop = self._keeper.get_loop()
        if self._is_revoked or loop.is_closed():
            return None
        if loop is not asyncio.get_running_loop():
            raise WrongContext(
                f"lease {self.id} belongs to another event loop: end it in the one that created it"
            )
        self._is_revoked = True
        self._keeper.cancel()
        self._revoking = self._port.start(_revoke(self._port, self.id, self.ttl_s), is_cleanup=True)
        return self._revoking

    async def __aenter__(self) -> Self:
        if not self.is_valid:
            await self.revoke()
            raise self._ENDED(self.id)
        self._block = asyncio.current_task()
        self._cancelling = self._block.cancelling() if self._block else 0
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *error: object) -> None:
        block, self._block = self._block, None
        is_lost = not (self._is_revoked or self.is_valid)
        is_own_cancellation = False
        # If only the loss has cancelled the block, that becomes an error. A cancellation from
        # outside has to continue as one.
        if block is not None and self._cancels_on_loss and self.lost.is_set():
            is_own_cancellation = block.uncancel() <= self._cancelling
        await self.revoke()
        if (is_lost and kind is None) or (is_own_cancellation and kind is asyncio.CancelledError):
            raise self._ENDED(self.id) from None


async def _revoke(port: TablePort, lease: int, ttl_s: float) -> None:
    try:
        async with asyncio.timeout(ttl_s):
            await port.write(pb.Command(revoke=lease))
    except (Closed, NotFound):
        pass
    except (TimeoutError, QuorumlogError) as error:
        _log.warning("lease_not_revoked", table=port.name, lease=lease, error=str(error))


L = TypeVar("L", bound=AsyncLease)


async def granted(kind: type[L], port: TablePort, grant: pb.Grant) -> tuple[L, bool] | None:
    """Create a valid lease. Returns it, and whether it holds its lock. None: with ``only_if_free``,
    the lock is not free.

    If this is cancelled, the lease is revoked, so that it does not hold up the queue of a lock.
    """
    await port.open()
    for _ in range(_GRANT_ATTEMPTS):
        # In a task of its own, so that a cancellation still learns which lease to revoke.
        writing = port.start(_outcome(port, grant))
        try:
            await asyncio.wait([writing])
        except asyncio.CancelledError:
            port.start(_revoke_granted(port, writing, grant.ttl_ms / 1000), is_cleanup=True)
            raise
        outcome = Closed("this client is closed") if writing.cancelled() else writing.result()
        if isinstance(outcome, QuorumlogError):
            raise outcome
        result, sent_s = outcome
        if not result.lease:
            return None
        lease = kind(port, grant, result.lease, sent_s)
        if lease.remaining_s > lease.ttl_s / 2:
            return lease, result.is_holder
        await lease.revoke()
    raise Unavailable(
        f"table {port.name!r} needs more than half of the time to live to answer: use a ttl_s "
        f"above {grant.ttl_ms / 1000:g}"
    )


_Outcome = tuple[pb.Result, float] | QuorumlogError
"""The result of a grant, and the moment from which its time to live counts."""


async def _outcome(port: TablePort, grant: pb.Grant) -> _Outcome:
    ttl_s = grant.ttl_ms / 1000
    sent_s = port.now_s()
    try:
        result = await port.write(pb.Command(request_id=uuid.uuid4().bytes, grant=grant))
    except QuorumlogError as error:
        return error
    now_s = port.now_s()
    if result.lease and now_s - sent_s > RENEW_AFTER * ttl_s:
        # It has waited for a leader, or behind other calls. So would another grant.
        try:
            async with asyncio.timeout(ttl_s / 2):
                await port.write(pb.Command(renew=result.lease))
        except (QuorumlogError, TimeoutError):
            return result, now_s - ttl_s  # it may have ended
        return result, now_s
    return result, sent_s


async def _revoke_granted(port: TablePort, writing: "asyncio.Task[_Outcome]", ttl_s: float) -> None:
    outcome = await writing
    if not isinstance(outcome, QuorumlogError):
        result, _ = outcome
        if result.lease:
            await _revoke(port, result.lease, ttl_s)


class Granting(Coroutine[Any, Any, L]):
    """A coroutine that returns a lease or a leadership. It also works with ``async with``."""

    def __init__(self, acquiring: Coroutine[Any, Any, L]) -> None:
        self._acquiring = acquiring
        self._lease: L | None = None

    def __await__(self) -> Generator[Any, None, L]:
        return self._acquiring.__await__()

    def send(self, value: Any, /) -> Any:
        return self._acquiring.send(value)

    def throw(self, *error: Any) -> Any:
        return self._acquiring.throw(*error)

    def close(self) -> None:
        self._acquiring.close()

    async def __aenter__(self) -> L:
        self._lease = await self._acquiring
        return await self._lease.__aenter__()

    async def __aexit__(self, kind: type[BaseException] | None, *error: object) -> None:
        if self._lease is not None:
            await self._lease.__aexit__(kind, *error)
