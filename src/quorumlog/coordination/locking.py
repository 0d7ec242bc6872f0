"""The methods with which a program with asyncio gets locks and elections."""

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Final

from quorumlog._base.runtime import checks
from quorumlog.protocol import table_limits as limits

if TYPE_CHECKING:
    from quorumlog.coordination.elections import AsyncElection
    from quorumlog.coordination.locks import AsyncLock
    from quorumlog.coordination.ports import TablePort


DEFAULT_TTL_S: Final = 10.0


class AsyncLocks(ABC):
    """The locks and elections of one table."""

    @abstractmethod
    def _port_of_locks(self) -> "TablePort": ...

    def lock(
        self,
        name: str,
        *,
        ttl_s: float = DEFAULT_TTL_S,
        timeout_s: float | None = None,
        shared: bool = False,
        value: str = "",
        cancel_on_loss: bool = False,
    ) -> "AsyncLock":
        """Return a lock, for ``async with``. Waiters get it in the order of their arrival.

        Args:
            ttl_s: the lock is released this long after its holder has stopped renewing it.
            timeout_s: raise ``LockBusy`` after waiting this long. None: wait without a limit.
            shared: hold it as a reader, together with other readers.
            value: what ``holders`` shows for this holder, up to 4,096 bytes.
            cancel_on_loss: cancel the ``async with`` block when the lock is lost.
        """
        from quorumlog.coordination.locks import AsyncLock, grant_of

        grant = grant_of(name, ttl_s, 0 if checks.flag("shared", shared) else 1, value)
        return AsyncLock(self._port_of_locks(), grant, timeout_s, cancel_on_loss)

    def semaphore(
        self,
        name: str,
        permits: int,
        *,
        ttl_s: float = DEFAULT_TTL_S,
        timeout_s: float | None = None,
        value: str = "",
        cancel_on_loss: bool = False,
    ) -> "AsyncLock":
        """Return a lock with up to ``permits`` holders. Other arguments are as in ``lock``."""
        from quorumlog.coordination.locks import AsyncLock, grant_of

        permits = checks.number("permits", permits, 1, limits.MAX_LOCK_QUEUE)
        grant = grant_of(name, ttl_s, permits, value)
        return AsyncLock(self._port_of_locks(), grant, timeout_s, cancel_on_loss)

    def election(self, name: str, *, ttl_s: float = DEFAULT_TTL_S) -> "AsyncElection":
        """Return an election.

        Args:
            ttl_s: the next candidate leads this long after the leader has stopped renewing.
        """
        from quorumlog.coordination.elections import AsyncElection

        return AsyncElection(self._port_of_locks(), name, ttl_s)
