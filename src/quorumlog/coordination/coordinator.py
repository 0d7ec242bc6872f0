"""The methods with which a program with asyncio gets tables."""

from abc import abstractmethod
from typing import TYPE_CHECKING

from quorumlog._base.runtime import checks
from quorumlog.codec import Codec
from quorumlog.coordination.locking import AsyncLocks
from quorumlog.protocol.names import LOCKS_TABLE, check_topic_name

if TYPE_CHECKING:
    from quorumlog.coordination.models import V
    from quorumlog.coordination.ports import TablePort
    from quorumlog.coordination.table import AsyncTable


class AsyncCoordinator(AsyncLocks):
    """What ``AsyncClient`` and embedded tables have in common. Their locks and elections are in the
    table ``quorumlog-locks``."""

    @abstractmethod
    def _port_of(self, name: str) -> "TablePort": ...

    def _port_of_locks(self) -> "TablePort":
        return self._port_of(LOCKS_TABLE)

    def table(self, name: str, *, codec: "Codec[V] | None" = None) -> "AsyncTable[V]":
        """Return a table. Its first write or watch creates it, unless it exists.

        Args:
            codec: encodes values, for example ``quorumlog.JSON``. Without it, values are bytes.
        """
        from quorumlog.coordination.table import AsyncTable

        check_topic_name(checks.text("name", name))
        return AsyncTable(self._port_of(name), codec)
