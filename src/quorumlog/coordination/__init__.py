"""Tables, leases, locks and elections, as programs use them.

``client.table``, ``client.lock`` and ``client.election`` return these classes, and so do embedded
tables (``quorumlog.open_tables``). This package exports them for type annotations.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from quorumlog.coordination.blocking.coordinator import Coordinator
    from quorumlog.coordination.blocking.locks import Election, HeldLock, Leadership, Lease, Lock
    from quorumlog.coordination.blocking.table import Table, Watch
    from quorumlog.coordination.coordinator import AsyncCoordinator
    from quorumlog.coordination.elections import AsyncElection, AsyncLeadership
    from quorumlog.coordination.embedded import AsyncTables, Tables
    from quorumlog.coordination.leases import AsyncLease
    from quorumlog.coordination.locks import AsyncHeldLock, AsyncLock
    from quorumlog.coordination.models import Change, Committed, Entry, Holder, Listing
    from quorumlog.coordination.table import AsyncTable
    from quorumlog.coordination.transactions import AsyncTransaction, Transaction
    from quorumlog.coordination.watches import AsyncWatch

__all__ = [
    "AsyncCoordinator",
    "AsyncElection",
    "AsyncHeldLock",
    "AsyncLeadership",
    "AsyncLease",
    "AsyncLock",
    "AsyncTable",
    "AsyncTables",
    "AsyncTransaction",
    "AsyncWatch",
    "Change",
    "Committed",
    "Coordinator",
    "Election",
    "Entry",
    "HeldLock",
    "Holder",
    "Leadership",
    "Lease",
    "Listing",
    "Lock",
    "Table",
    "Tables",
    "Transaction",
    "Watch",
]

_LAZY: Final = {
    "AsyncCoordinator": "quorumlog.coordination.coordinator",
    "AsyncElection": "quorumlog.coordination.elections",
    "AsyncHeldLock": "quorumlog.coordination.locks",
    "AsyncLeadership": "quorumlog.coordination.elections",
    "AsyncLease": "quorumlog.coordination.leases",
    "AsyncLock": "quorumlog.coordination.locks",
    "AsyncTable": "quorumlog.coordination.table",
    "AsyncTables": "quorumlog.coordination.embedded",
    "AsyncTransaction": "quorumlog.coordination.transactions",
    "AsyncWatch": "quorumlog.coordination.watches",
    "Change": "quorumlog.coordination.models",
    "Committed": "quorumlog.coordination.models",
    "Coordinator": "quorumlog.coordination.blocking.coordinator",
    "Election": "quorumlog.coordination.blocking.locks",
    "Entry": "quorumlog.coordination.models",
    "HeldLock": "quorumlog.coordination.blocking.locks",
    "Holder": "quorumlog.coordination.models",
    "Leadership": "quorumlog.coordination.blocking.locks",
    "Lease": "quorumlog.coordination.blocking.locks",
    "Listing": "quorumlog.coordination.models",
    "Lock": "quorumlog.coordination.blocking.locks",
    "Table": "quorumlog.coordination.blocking.table",
    "Tables": "quorumlog.coordination.embedded",
    "Transaction": "quorumlog.coordination.transactions",
    "Watch": "quorumlog.coordination.blocking.table",
}
"""The module of each name, which ``__getattr__`` imports at the first use of that name. A client
imports this package, but needs neither all of it nor the embedded tables."""


def __dir__() -> list[str]:
    return sorted({*globals(), *_LAZY})


if not TYPE_CHECKING:  # so that type checkers still report unknown names

    def __getattr__(name: str) -> Any:
        if name not in _LAZY:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_LAZY[name]), name)
