"""The methods with which a program without asyncio gets tables."""

from abc import abstractmethod
from functools import partial
from typing import TYPE_CHECKING

from quorumlog._base.runtime.affinity import check_running
from quorumlog.codec import Codec
from quorumlog.coordination.blocking.locking import Locks
from quorumlog.coordination.coordinator import AsyncCoordinator

if TYPE_CHECKING:
    from quorumlog.coordination.blocking.table import Table
    from quorumlog.coordination.models import V


class Coordinator(Locks):
    """What ``Client`` and embedded tables have in common. Their locks and elections are in the
    table ``quorumlog-locks``."""

    @abstractmethod
    def _async_locks(self) -> AsyncCoordinator: ...

    # tools/blocking.py writes the rest of this class: run `make pages`.

    def table(self, name: str, *, codec: "Codec[V] | None" = None) -> "Table[V]":
        """Return a table. Its first write or watch creates it, unless it exists.

        Args:
            codec: encodes values, for example ``quorumlog.JSON``. Without it, values are bytes.
        """
        check_running("this client")
        made = self._async_locks().table(name, codec=codec)
        from quorumlog.coordination.blocking.table import Table

        again = partial(self.table, name, codec=codec)
        return self._background.register(Table(made, self._background), again)
