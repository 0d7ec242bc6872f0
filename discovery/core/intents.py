"""Serf's intents: which members have joined or are about to leave, by Lamport time.

A member that fails after its intent to leave counts as left. Only an intent with a later time
replaces the last one of the same member. An intent can arrive before its member is known, so those
of unknown names are kept too.
"""

from collections import OrderedDict
from dataclasses import dataclass

from quorumlog.discovery.core.members import MemberTable
from quorumlog.discovery.wire.serf_messages import Intent


@dataclass(slots=True)
class _LastIntent:
    """The newest announcement of one member: it joins or it ``leaves``, at this Lamport
    ``time``."""

    time: int
    leaves: bool


class Intents:
    """Holds the last intent of up to ``max_names`` names.

    Beyond it, the oldest intent of an unknown name is forgotten.
    """

    def __init__(self, table: MemberTable, max_names: int) -> None:
        self._table = table
        self._max_names = max_names
        self._last: OrderedDict[str, _LastIntent] = OrderedDict()

    def upsert(self, intent: Intent) -> bool:
        """Store ``intent``. Returns False if the last one is as new or newer."""
        last = self._last.get(intent.name)
        if last is not None and intent.time <= last.time:
            return False
        if last is None and intent.time == 0 and self._table.get(intent.name) is not None:
            return False
        self._last[intent.name] = _LastIntent(intent.time, intent.leaves)
        if len(self._last) > self._max_names:
            self._forget_one(intent.name)
        return True

    def is_leaving(self, name: str) -> bool:
        last = self._last.get(name)
        return last is not None and last.leaves

    def cancel_leave(self, name: str) -> None:
        """Drop the intent to leave of a member that has rejoined."""
        last = self._last.get(name)
        if last is not None:
            last.leaves = False

    def time_of(self, name: str) -> int:
        """The Lamport time of the last intent of ``name``, or 0."""
        last = self._last.get(name)
        return 0 if last is None else last.time

    def _forget_one(self, newest: str) -> None:
        """Forget the oldest intent of an unknown name, or else the newest intent.

        Members that are passed over move to the end. So this takes a few steps on average, even
        with many members, and a flood of unknown names does not slow the node down.
        """
        for _ in range(len(self._last)):
            oldest = next(iter(self._last))
            if oldest != newest and self._table.get(oldest) is None:
                del self._last[oldest]
                return
            self._last.move_to_end(oldest)
        del self._last[newest]
