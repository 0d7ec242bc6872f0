"""Lets the tasks of a leader change the catalog of a partition, one at a time.

Uploads and erasure both write objects first, and then commit a new catalog with a command. A
request to the bucket can arrive long after its sender has given up. So each *attempt* has a number
in the names that it writes, and a late request cannot replace what a later attempt has committed.
"""

import asyncio
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.tasks import shielded
from quorumlog.replication.log_trimming import free_index_of
from quorumlog.replication.replica import Replica
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.machine import PartitionMachine

_HALF: Final = 1 << 16
"""The number of an attempt has the term in its high 16 bits, and a counter in its low 16 bits."""


class CatalogWriter:
    """The access to the catalog of one replica, which its uploads and erasures share.

    Attributes:
        lock: a task holds it from reading the catalog until it has committed the next one.
    """

    def __init__(
        self, replica: Replica, machine: PartitionMachine, clock: Clock, max_lag_s: float
    ) -> None:
        self.lock = asyncio.Lock()
        self._replica = replica
        self._machine = machine
        self._clock = clock
        self._max_lag_s = max_lag_s
        self._attempts = 0

    @property
    def attempt(self) -> int:
        """A number of 32 bits, the size of the checksum in a name. It comes again only after
        65,536 terms or attempts, so much later than any request to the bucket."""
        return self._replica.core.term % _HALF * _HALF + self._attempts % _HALF

    def begin_attempt(self) -> int:
        """Change :attr:`attempt`, and with it the names of all that is written from now on."""
        self._attempts += 1
        return self.attempt

    async def commit(self, catalog: Catalog) -> None:
        """Propose ``catalog``, and wait for its commit. Raises NotLeader and OutcomeUnknown."""
        replica = self._replica
        free_index = free_index_of(replica, self._clock.monotonic_s(), self._max_lag_s)
        draft = self._machine.catalog_draft(catalog, free_index)
        # Without a time limit: the next task has to know whether this command is committed.
        await shielded(replica.propose(draft, uses_reserve=True))
