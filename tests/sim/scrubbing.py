"""Scrubs the replicas of a simulated node in virtual time."""

import asyncio
from typing import Final

from quorumlog._base.ports import Clock, Executor
from quorumlog.errors import Closed, LogFenced
from quorumlog.log.inspection.scrubber import Scrubber
from quorumlog.replication.host import GroupHost
from quorumlog.server.node.scrubbing import error_of
from sim.disk import SimDisk

_FAST: Final = 1 << 40


class _NeverStop:
    def is_set(self) -> bool:
        return False

    def wait(self, timeout: float | None = None) -> bool:
        return False


async def scrub_forever(
    host: GroupHost, disk: SimDisk, clock: Clock, executor: Executor, pause_s: float
) -> None:
    """Check all segments, and report each damaged place in each pass, as
    ``quorumlog.server.node.scrubbing`` does in a thread."""
    while True:
        await asyncio.sleep(pause_s)
        for group in sorted(host.replicas):
            replica = host.replicas.get(group)
            if replica is None or replica.failure is not None:
                continue
            scrubber = Scrubber(
                replica.log,
                disk,
                clock,
                _NeverStop(),
                bytes_s=_FAST,
                on_finding=lambda finding: None,
            )
            try:
                while (checked := await executor.run(scrubber.check_next)) is not None:
                    for finding in checked.damage if host.replicas.get(group) is replica else ():
                        host.report_damage(group, error_of(finding))
            except (Closed, LogFenced):
                continue
