"""Whether a replica could serve at once if it became the leader.

A replica derives state from its log: that of its state machine, and perhaps a table or a key index.
What such a state lacks of the committed log is its *backlog*. A replica is **ready** while its
backlogs are small, or while it keeps up with them. Otherwise it is **loading**.

Under steady writes a backlog never ends, so keeping up is measured in *rounds* (dissertation
§4.2.1). A round ends when the states have all that was committed at its beginning.

===========================================================  ===============
event                                                        keeps up
===========================================================  ===============
the replica opens, or discards a state                       no
it copies older batches, or applies them from disk           no
a round has lasted for ``ROUND_S``                           no
a round ends sooner                                          yes
it knows the commit index, and its backlogs are small        yes
===========================================================  ===============

A leader that serves ceases to keep up only if it discards a state. Otherwise a heavy load would
move the leadership in circles.

The heartbeats of a node list its loading replicas. Readiness influences only who leads, so an error
in it can cost time, but no records.
"""

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, NamedTuple, Protocol

from quorumlog._base.ports import Clock
from quorumlog.log.log import Log
from quorumlog.replication.applier import Applier
from quorumlog.replication.core.raft import RaftCore
from quorumlog.replication.quiescence.heartbeat import MAX_LOADING
from quorumlog.types import RaftGroupId

ROUND_S: Final = 2.0
"""As long as a replica that is in sync may lag. A key index follows its log once a second."""

STUCK_S: Final = 300.0
"""A replica that has loaded nothing for this time is stuck, even without an error. The build of a
large key index pauses for its merges."""

MAX_CHECKED_AT_ONCE: Final = 64
"""Replicas that are checked in one heartbeat interval; the others follow."""

_HAND_OVER_RETRY_S: Final = 2.0
"""A successor may decline, and during each attempt the leader refuses all proposals."""

LOG: Final = "log"
TABLE: Final = "table"
KEY_INDEX: Final = "key index"


class Backlog(NamedTuple):
    """How far one state of a replica is.

    Attributes:
        state: ``LOG``, ``TABLE`` or ``KEY_INDEX``.
        done, total: batches for ``LOG``, and otherwise offsets.
        error: why it cannot continue. The replica is then *stuck*.
    """

    state: str
    done: int
    total: int
    error: str = ""

    def describe(self) -> str:
        """The rest of a sentence that begins with the replica or its node."""
        unit = "batches" if self.state == LOG else "offsets"
        progress = f"{self.done:,} of {self.total:,} {unit}"
        if self.error:
            return f"cannot load its {self.state} beyond {progress}: {self.error}"
        return f"is loading its {self.state}: {progress} are done"


class Owner(Protocol):
    """:class:`~quorumlog.replication.replica.Replica` explains these members."""

    group: RaftGroupId
    core: RaftCore
    log: Log
    applier: Applier
    takes_part: bool

    @property
    def serving(self) -> bool: ...

    def hand_over_to_ready(self) -> bool: ...


class Readiness:
    """The part of a replica that knows whether it is loading. Called in the event loop.

    The owner of a derived state calls :meth:`check` about once a second. From the first backlog on,
    the node does so with its heartbeats.
    """

    __slots__ = (
        "_clock",
        "_done",
        "_goals",
        "_node",
        "_progress_at",
        "_replica",
        "_round_at",
        "keeps_up",
    )

    def __init__(self, replica: Owner, node: "NodeReadiness", clock: Clock) -> None:
        self._replica = replica
        self._node = node
        self._clock = clock
        self.keeps_up = False
        self._goals: dict[str, int] | None = None
        """Where each state has to be for the round to end. None: there is no round."""
        self._round_at = 0.0
        self._done: int | None = None
        """The sum over the backlogs at the last check, which has not changed since
        ``_progress_at``."""
        self._progress_at = 0.0

    def state_discarded(self) -> None:
        """A derived state begins again."""
        self.keeps_up, self._goals = False, None
        self.check()

    def check(self) -> Backlog | None:
        """What the replica is loading; None if it is ready, or takes no part."""
        replica, now = self._replica, self._clock.monotonic_s()
        backlogs = self._backlogs()
        if self._is_catching_up():
            self.keeps_up, self._goals = False, None
        elif not backlogs:
            self.keeps_up, self._goals = self.keeps_up or self._knows_commit_index(), None
        else:
            self._count_round(backlogs, now)
        if not backlogs:
            self._done = None
            self._node.forget(self)
            return None
        loading = self._stuck_among(backlogs, now)
        if loading is None and not self.keeps_up:
            loading = backlogs[0]
        self._node.watch(self, replica, is_loading=loading is not None)
        return loading

    @property
    def is_stuck(self) -> bool:
        loading = self.check()
        return loading is not None and bool(loading.error)

    def _backlogs(self) -> list[Backlog]:
        """Those that are not small. A replica that waits for its log has none yet."""
        replica = self._replica
        if not replica.takes_part or replica.applier.pending_state is not None:
            return []
        unapplied = Backlog(LOG, replica.applier.applied_index, replica.core.commit_index)
        derived = (backlog_of(replica.group) for backlog_of in self._node.derived_states)
        return [
            each
            for each in (unapplied, *derived)
            if each is not None and (each.error or each.total - each.done > self._node.small)
        ]

    def _is_catching_up(self) -> bool:
        """Whether batches reach the derived states faster than they were written."""
        applier, core = self._replica.applier, self._replica.core
        if core.leadership is not None:
            # The batches of its own term are new, even if they have left the cache.
            return applier.reads_disk and applier.applied_index + 1 < core.leadership.first_index
        return applier.reads_disk or core.leader_commit_index > self._replica.log.last_index

    def _knows_commit_index(self) -> bool:
        core = self._replica.core
        if core.leadership is not None:
            return core.commit_index >= core.leadership.first_index
        return core.commit_index >= core.leader_commit_index > 0

    def _count_round(self, backlogs: Sequence[Backlog], now: float) -> None:
        goals = self._goals
        if goals is not None:
            has_ended = all(each.done >= goals.get(each.state, 0) for each in backlogs)
            if now - self._round_at > ROUND_S:
                self.keeps_up = self.keeps_up and self._replica.serving
            elif has_ended and all(each.state in goals for each in backlogs):
                self.keeps_up = True
            if not has_ended:
                return
        self._goals, self._round_at = {each.state: each.total for each in backlogs}, now

    def _stuck_among(self, backlogs: Sequence[Backlog], now: float) -> Backlog | None:
        done = sum(each.done for each in backlogs)
        if done != self._done:
            self._done, self._progress_at = done, now
        for each in backlogs:
            if each.error:
                return each
        if now - self._progress_at >= STUCK_S:
            return backlogs[0]._replace(error=f"it has made no progress for {STUCK_S:g} s")
        return None


class NodeReadiness:
    """The replicas of one node that have backlogs. The others cost nothing.

    Attributes:
        small: see ``ReplicationConfig.small_backlog``.
        derived_states: each returns the backlog of one kind of state for an open replica, or None.
    """

    def __init__(self, small: int, patience_s: float) -> None:
        """A leader that is still loading after ``patience_s`` hands over."""
        self.small = small
        self.derived_states: list[Callable[[RaftGroupId], Backlog | None]] = []
        self._patience_s = patience_s
        self._watched: dict[Readiness, Owner] = {}
        """In the order of their next checks."""
        self._loading: dict[Readiness, RaftGroupId] = {}
        self._hand_overs: dict[Readiness, float] = {}
        """When each loading leader next looks for a successor."""

    def add_derived_state(self, backlog_of: Callable[[RaftGroupId], Backlog | None]) -> None:
        self.derived_states.append(backlog_of)

    def watch(self, readiness: Readiness, replica: Owner, *, is_loading: bool) -> None:
        self._watched[readiness] = replica
        if is_loading:
            self._loading[readiness] = replica.group
        else:
            self._loading.pop(readiness, None)

    def forget(self, readiness: Readiness) -> None:
        if self._watched.pop(readiness, None) is not None:
            self._loading.pop(readiness, None)
            self._hand_overs.pop(readiness, None)

    @property
    def loading_groups(self) -> tuple[RaftGroupId, ...]:
        """As of their last checks, and as many as a heartbeat takes."""
        return tuple(islice(self._loading.values(), MAX_LOADING))

    def loading(self) -> dict[RaftGroupId, Backlog]:
        """What the replicas are loading now, for reports."""
        watched = tuple(islice(self._watched.items(), MAX_LOADING))
        checked = ((replica.group, readiness.check()) for readiness, replica in watched)
        return {group: backlog for group, backlog in checked if backlog is not None}

    def poll(self, now: float) -> None:
        """Check some replicas, and let the loading leaders among them hand over."""
        for readiness in tuple(islice(self._watched, MAX_CHECKED_AT_ONCE)):
            replica = self._watched[readiness] = self._watched.pop(readiness)
            if readiness.check() is None or replica.core.leadership is None:
                self._hand_overs.pop(readiness, None)
            elif now >= self._hand_overs.setdefault(readiness, now + self._patience_s):
                has_begun = replica.hand_over_to_ready()
                self._hand_overs[readiness] = now + _HAND_OVER_RETRY_S if has_begun else now
