"""When a replica with unrepaired damage leaves the leadership to another one."""

import asyncio
import math
from collections.abc import Sequence
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog.replication.replica import Replica

STALL_TIMEOUTS: Final = 2
ABSTENTION_TIMEOUTS: Final = 6
"""A leader that a hole has stalled for the first number of election timeouts leaves the elections
to the others for the second."""

_HAND_OVER_INTERVAL_S: Final = 10.0
"""A leader takes no writes during a transfer, which the others may decline."""

_EVENT: Final = "leadership_given_up_for_damage"

_log = get_logger(__name__)


class DamagedLeadership:
    """Belongs to one replica. Called in the event loop."""

    def __init__(self, replica: Replica, election_timeout_s: float) -> None:
        self._replica = replica
        self._election_timeout_s = election_timeout_s
        self._now = asyncio.get_running_loop().time
        self._handed_over_at = -math.inf
        self._progress: tuple[int, int, int] | None = None
        """Term, commit index and applied index of a stalled leader."""
        self._stalled_since = 0.0
        self._abstains_until: float | None = None

    @property
    def abstains(self) -> bool:
        return self._abstains_until is not None

    def watch(self, unsendable: Sequence[range], unappliable: Sequence[range]) -> None:
        """Abstain for a while if the batches with these indexes stall the group. Another member may
        do better. In particular, a majority that lacks a batch proves that it was never committed,
        and elects a leader that replaces it."""
        replica, core, now_s = self._replica, self._replica.core, self._now()
        timeout_s = self._election_timeout_s + core.timeout_slack_s
        if self._abstains_until is not None and (now_s >= self._abstains_until or not unsendable):
            self._abstains_until = None
            replica.resume_candidacy()
        is_blocked = any(each.stop - 1 > core.commit_index for each in unsendable) or any(
            each.stop - 1 > replica.applied_index for each in unappliable
        )
        progress = core.term, core.commit_index, replica.applied_index
        if core.leadership is None or core.is_only_voter or not is_blocked:
            self._progress = None
        elif progress != self._progress:
            self._progress, self._stalled_since = progress, now_s
        elif now_s - self._stalled_since >= STALL_TIMEOUTS * timeout_s:
            _log.warning(_EVENT, group=replica.group)
            self._abstains_until = now_s + ABSTENTION_TIMEOUTS * timeout_s
            replica.abstain()

    def hand_over(self) -> bool:
        """Begin a transfer to a replica that may read more, unless that was tried lately. Returns
        whether one is in progress."""
        replica, now_s = self._replica, self._now()
        is_due = replica.serving and now_s - self._handed_over_at >= _HAND_OVER_INTERVAL_S
        if is_due and replica.hand_over_to_ready(_EVENT):
            self._handed_over_at = now_s
        return replica.transferring
