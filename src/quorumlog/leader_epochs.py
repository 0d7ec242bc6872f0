"""Lets a leader refuse the attempts of a write that arrive after their caller has given them up.

A leader epoch is a Raft term, or a part of one. An attempt names an epoch, and is carried out only
in that one. So when an epoch has ended, each of its attempts is in the log or never will be.
:mod:`quorumlog.doubt` has the side of the caller.
"""

from typing import Final, NamedTuple

from quorumlog.errors import NotLeader, OutcomeUnknown

RELEASE: Final = (0, 3)
"""Nodes of earlier releases ignore epochs."""


class MayBeForgotten(Exception):
    """The leader cannot tell whether an earlier attempt has taken effect, so it has not carried out
    this one. It reports that in its response, because callers repeat a call that fails."""


def forgotten_outcome() -> OutcomeUnknown:
    """The error that a program gets after :class:`MayBeForgotten`."""
    return OutcomeUnknown(
        "an earlier attempt got no result, and the leader no longer knows all writes of that time: "
        "read the data to find out whether it has taken effect"
    )


class LeaderEpochs:
    """The epochs of one replica. They need not be stored, because a replica that is opened again
    leads in a later term."""

    def __init__(self) -> None:
        self._ended = 0

    def current(self, term: int) -> int:
        return (term << 32) + self._ended

    def end(self) -> None:
        self._ended += 1


class Admission(NamedTuple):
    """An attempt that has named the current epoch.

    Attributes:
        since: earlier attempts may have appended records from this offset on. None: there are none.
    """

    epochs: LeaderEpochs
    epoch: int
    since: int | None

    def check(self, term: int) -> None:
        """Raise NotLeader if the epoch has ended. Do not wait between this and the append."""
        if self.epochs.current(term) != self.epoch:
            raise NotLeader("the leader's epoch has ended while the write was waiting")

    def check_remembered(self, remembered_from: int) -> None:
        """Call this if the id of the write is not found. Raises MayBeForgotten.

        Args:
            remembered_from: the leader knows the ids of all records from this offset on.
        """
        if self.since is not None and self.since < remembered_from:
            raise MayBeForgotten
