"""Detects members that flap: they fail and rejoin repeatedly.

The usual reason is a wrong advertised address. Such a member contacts the others, so they consider
it alive. They cannot reach it at that address, so it fails, refutes that in its next push/pull, and
fails again.
"""

from collections import OrderedDict, deque
from typing import Final

from quorumlog._base.ports import Member, MemberState
from quorumlog._base.runtime.logger import get_logger

FLAPS: Final = 3
FLAP_WINDOW_S: Final = 300.0
"""A member flaps if it fails and rejoins ``FLAPS`` times within this time."""

MAX_WATCHED: Final = 256
"""Failed members that are remembered. Beyond it, the one that failed first is forgotten."""

_log = get_logger(__name__)


class FlapCounter:
    """Detects ``FLAPS`` failures within ``FLAP_WINDOW_S``."""

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=FLAPS)

    def add(self, now: float) -> bool:
        """Count a failure. Returns True if that makes enough, and starts again from 0."""
        self._times.append(now)
        is_flapping = len(self._times) == FLAPS and now - self._times[0] <= FLAP_WINDOW_S
        if is_flapping:
            self._times.clear()
        return is_flapping


class FlapDetector:
    """Logs a warning for each flapping member, once for every ``FLAPS`` failures."""

    def __init__(self) -> None:
        self._watched: OrderedDict[tuple[str, str, int], FlapCounter] = OrderedDict()
        """By name, host and port."""
        self._failed: set[tuple[str, str, int]] = set()

    def update(self, member: Member, now: float) -> None:
        """Handle a change of ``member``."""
        key = member.name, member.address, member.port
        if member.state is MemberState.FAILED:
            self._failed.add(key)
            self._watched.setdefault(key, FlapCounter())
            if len(self._watched) > MAX_WATCHED:
                forgotten, _ = self._watched.popitem(last=False)
                self._failed.discard(forgotten)
            return
        if member.state is not MemberState.ALIVE or key not in self._failed:
            return
        self._failed.discard(key)
        if self._watched[key].add(now):
            _log.warning(
                "member_keeps_failing",
                name=member.name,
                error=(
                    f"member {member.name!r} at {member.address}:{member.port} repeatedly fails "
                    "and rejoins: it restarts each time, or cannot be reached there"
                ),
                hint=(
                    "check the gossip address that it advertises, and that UDP and TCP packets "
                    "reach it"
                ),
            )
