"""Frees what the logs of a node keep for later reads: open files, and the indexes of segments.

Each log limits these caches, but a node may have thousands of logs. Uploads, compaction and slow
consumers read every segment once, so the caches of a node would grow with all data on its disk.
They are therefore emptied now and then. A reader that is still active opens its file again.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from quorumlog.log.log import Log
from quorumlog.replication.host import GroupHost

KEPT_S: Final = 300.0
"""The time between two calls that empty the caches."""


class ReadCacheReconciler:
    """Empties the caches periodically, and closes their files if descriptors become scarce."""

    def __init__(self, host: GroupHost) -> None:
        self._host = host
        self._due_s = host.clock.monotonic_s() + KEPT_S

    async def reconcile(self) -> None:
        host = self._host
        host.close_idle_files()
        now_s = host.clock.monotonic_s()
        if now_s >= self._due_s:
            self._due_s = now_s + KEPT_S
            logs = [replica.log for replica in host.replicas.values()]
            await host.executor.run(partial(_empty_caches, logs))


def _empty_caches(logs: Sequence[Log]) -> None:
    for log in logs:
        log.maintenance.close_idle_files()
        log.drop_time_indexes()
