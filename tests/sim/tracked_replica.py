"""Detects which replicas have changed, so that the checkers can skip the others."""

from quorumlog.replication.replica import Replica


class TrackedReplica:
    """A replica, and its :meth:`state` when it was last checked.

    The state is read after every turn of the event loop. So this reads private attributes directly.
    """

    __slots__ = ("_applier", "_core", "_layout", "_log_state", "checked_state", "replica")

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.checked_state: tuple[object, ...] = ()
        self._core = replica.core
        self._applier = replica.applier
        self._log_state = replica.log._state
        self._layout = replica.log._layout

    def state(self) -> tuple[object, ...]:
        """Return values of which at least one changes whenever the replica does something."""
        core, layout = self._core, self._layout
        return (
            core.term,
            core.role,
            core.commit_index,
            core.quiesced,
            layout.next_index,
            layout.last_term,
            layout.written_index,
            layout.journaled_index,
            layout.segments[0].first_index,
            self._log_state.start_offset,
            self._applier.applied_index,
            self.replica.failure,
        )
