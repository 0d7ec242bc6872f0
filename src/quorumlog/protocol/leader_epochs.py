"""Lets a leader refuse the attempts of a write that arrive after their caller has given them up.

A leader epoch is a Raft term, or a part of one. An attempt names an epoch, and is carried out only
in that one. So when an epoch has ended, each of its attempts is in the log or never will be.
Each caller has epochs of its own. Otherwise one that ends them often would keep a distant one from
ever naming the current epoch. :mod:`quorumlog.protocol.doubt` has the side of the caller.
"""

from typing import Final, NamedTuple

from quorumlog.errors import NotLeader, OutcomeUnknown

_MAX_CALLERS: Final = 256


class MayBeForgotten(Exception):
    """The leader cannot tell whether an earlier attempt has taken effect, so it has not carried out
    this one. It reports that in its response, because callers repeat a call that fails."""

    def __init__(self, since: int) -> None:
        super().__init__(since)
        self.since = since


def forgotten_outcome(remedy: str = "") -> OutcomeUnknown:
    """The error that a program gets after :class:`MayBeForgotten`, and again for each retry."""
    return OutcomeUnknown(
        "an earlier attempt got no result, and the partition no longer knows all writes of that "
        f"time: read the data to find out whether it has taken effect{remedy}"
    )


class LeaderEpochs:
    """The epochs of one replica. They need not be stored, because a replica that is opened again
    leads in a later term.

    Attributes:
        ends: the number of epochs that callers have ended.
    """

    def __init__(self) -> None:
        self.ends = 0
        self._by_caller: dict[int, int] = {}
        self._of_others = 0

    def current(self, term: int, caller: int) -> int:
        """The number of the present epoch of ``caller``. The term is in the upper half, so that
        each new term has higher numbers."""
        return (term << 32) + self._by_caller.get(caller, self._of_others)

    def end(self, caller: int) -> None:
        """End the present epoch of ``caller``, and begin its next one."""
        following = self.current(0, caller) + 1
        self.ends += 1
        if len(self._by_caller) >= _MAX_CALLERS:
            # No number is above ``ends``, so none returns to an epoch that has ended.
            self._by_caller, self._of_others = {}, self.ends
        self._by_caller[caller] = following


class Admission(NamedTuple):
    """An attempt that has named the current epoch. It does not name the caller, so that the
    attempts of several callers can share a batch.

    Attributes:
        term, ends: those of the moment at which the attempt arrived.
        since: earlier attempts may have appended records from this offset on. None: there are none.
    """

    epochs: LeaderEpochs
    term: int
    ends: int
    since: int | None

    def check(self, term: int) -> None:
        """Raise NotLeader if an epoch has ended since. Do not wait between this and the append."""
        if term != self.term or self.epochs.ends != self.ends:
            raise NotLeader("an epoch of the leader has ended while the write was waiting")

    def check_remembered(self, remembered_from: int) -> None:
        """Call this if the id of the write is not found. Raises MayBeForgotten.

        Args:
            remembered_from: the leader knows the ids of all records from this offset on.
        """
        if self.since is not None and self.since < remembered_from:
            raise MayBeForgotten(self.since)
