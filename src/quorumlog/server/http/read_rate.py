"""Applies ``read_bytes_s`` of quotas to the response of one request.

The gateway gets whole batches from the leaders, and may send only a small part of them. So the
leaders do not count what it reads, and it counts what it sends.
"""

from collections.abc import Callable

from quorumlog.server.access.quotas.rates import Rates
from quorumlog.server.http.limits import CALL_TIMEOUT_S


class ReadRate:
    """Counts nothing until :meth:`begin`."""

    def __init__(self, rates: Rates) -> None:
        self._rates = rates
        self._principal = ""
        self._name: str | None = None

    async def begin(self, principal: str, name: str, check_may_read: Callable[[], None]) -> None:
        """Wait until the earlier responses of the topic or table ``name`` are paid off.

        Raises:
            Overloaded: that would take too long.
            PermissionDenied: from ``check_may_read``. A caller without the permission neither waits
                nor learns of the quota.
        """
        self._principal = principal
        self._name = name
        turn = self._rates.next_read(principal, name)
        if turn.wait_s:
            check_may_read()
            await turn.wait_or_refuse(CALL_TIMEOUT_S)

    def count_response(self, size_bytes: int) -> None:
        """The next request waits for it."""
        if self._name is not None:
            self._rates.book_read(self._principal, [(self._name, size_bytes)], is_call=True)

    async def pace_events(self, size_bytes: int) -> None:
        """Wait until a stream may send this number of bytes."""
        if self._name is not None:
            await self._rates.book_read(self._principal, [(self._name, size_bytes)]).wait()
