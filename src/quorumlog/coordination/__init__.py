"""Tables, leases, locks and elections, as programs use them.

``client.table``, ``client.lock`` and ``client.election`` return these classes, and so do embedded
tables (``quorumlog.open_tables``). This package exports them for type annotations.
"""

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
