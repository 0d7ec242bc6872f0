"""Lets the connections of the HTTP port borrow from the node's account."""

from collections.abc import Callable

from quorumlog.server.broker.response_memory import UNCOUNTED_BYTES, Hold, ResponseMemory, Transfer


class HttpMemory:
    """The ``Memory`` (``net/http_server/capacity.py``) of the connection whose task creates it."""

    def __init__(self, memory: ResponseMemory, close: Callable[[], None]) -> None:
        self._memory = memory
        self._close = close
        self._hold = Hold(memory, kind="http")
        self._parsed = Hold(memory, purpose="nested")
        """What a write needs besides its body, which it cannot release meanwhile."""

    async def reserve(self, size_bytes: int, timeout_s: float, *, is_request: bool) -> bool:
        hold = self._hold
        if size_bytes <= max(hold.size_bytes, UNCOUNTED_BYTES):
            self.keep(size_bytes)
            return True
        # Holds of one purpose that keep memory while they wait for more could wait for each other.
        if is_request and hold.granted_bytes:
            hold, size_bytes = self._parsed, size_bytes - hold.size_bytes
            hold.release()
        else:
            hold.release()
            hold.purpose = "request" if is_request else "read"
        hold.least_bytes = size_bytes
        return bool(await hold.reserve(size_bytes, timeout_s))

    def keep(self, size_bytes: int) -> None:
        self._parsed.release()
        if size_bytes:
            self._hold.keep(size_bytes)
        else:
            self._hold.release()

    def transfer(self, size_bytes: int) -> Transfer:
        return Transfer(self._memory, size_bytes, self._close)
