"""The methods with which a program without asyncio gets locks and elections."""

from abc import ABC, abstractmethod
from functools import partial
from typing import TYPE_CHECKING

from quorumlog._base.runtime.affinity import check_running
from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog.coordination.locking import DEFAULT_TTL_S, AsyncLocks

if TYPE_CHECKING:
    from quorumlog.coordination.blocking.locks import Election, Lock


class Locks(ABC):
    """The locks and elections of one table."""

    _background: BackgroundLoop

    @abstractmethod
    def _async_locks(self) -> AsyncLocks: ...

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def lock(
        self,
        name: str,
        *,
        ttl_s: float = DEFAULT_TTL_S,
        timeout_s: float | None = None,
        shared: bool = False,
        value: str = "",
    ) -> "Lock":
        """Return a lock, for ``with``. Waiters get it in the order of their arrival.

        Args:
            ttl_s: the lock is released this long after its holder has stopped renewing it.
            timeout_s: raise ``LockBusy`` after waiting this long. None: wait without a limit.
            shared: hold it as a reader, together with other readers.
            value: what ``holders`` shows for this holder, up to 4,096 bytes.
        """
        check_running("this client")
        made = self._async_locks().lock(
            name, ttl_s=ttl_s, timeout_s=timeout_s, shared=shared, value=value
        )
        from quorumlog.coordination.blocking.locks import Lock

        again = partial(
            self.lock, name, ttl_s=ttl_s, timeout_s=timeout_s, shared=shared, value=value
        )
        return self._background.register(Lock(made, self._background), again)

    def semaphore(
        self,
        name: str,
        permits: int,
        *,
        ttl_s: float = DEFAULT_TTL_S,
        timeout_s: float | None = None,
        value: str = "",
    ) -> "Lock":
        """Return a lock with up to ``permits`` holders. Other arguments are as in ``lock``."""
        check_running("this client")
        made = self._async_locks().semaphore(
            name, permits, ttl_s=ttl_s, timeout_s=timeout_s, value=value
        )
        from quorumlog.coordination.blocking.locks import Lock

        again = partial(
            self.semaphore, name, permits, ttl_s=ttl_s, timeout_s=timeout_s, value=value
        )
        return self._background.register(Lock(made, self._background), again)

    def election(self, name: str, *, ttl_s: float = DEFAULT_TTL_S) -> "Election":
        """Return an election.

        Args:
            ttl_s: the next candidate leads this long after the leader has stopped renewing.
        """
        check_running("this client")
        made = self._async_locks().election(name, ttl_s=ttl_s)
        from quorumlog.coordination.blocking.locks import Election

        again = partial(self.election, name, ttl_s=ttl_s)
        return self._background.register(Election(made, self._background), again)
