"""The handlers and event readers of a gossip member."""

import weakref
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from quorumlog._base.ports import Member
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog.discovery.core.output import EventReceived, NameConflicted
from quorumlog.discovery.member_events import MemberEvents
from quorumlog.errors import DuplicateNode, QuorumlogError

T = TypeVar("T")

_log = get_logger(__name__)

_LOG_INTERVAL_S: Final = 10.0


class Subscribers:
    """Calls the handlers in the event loop, in the order in which they were added.

    An exception in a handler is a bug of the program that added it. It is logged, and stops neither
    the other handlers nor the protocol.
    """

    def __init__(self) -> None:
        self.on_change: list[Callable[[Member], None]] = []
        self.on_conflict: list[Callable[[DuplicateNode], None]] = []
        self.on_event: list[Callable[[EventReceived], None]] = []
        self.on_failure: list[Callable[[QuorumlogError], None]] = []
        # Weak references, so that an abandoned reader and its events are freed.
        self.readers: weakref.WeakSet[MemberEvents] = weakref.WeakSet()
        self._conflict_limit = RateLimit(_LOG_INTERVAL_S)

    def member_changed(self, member: Member) -> None:
        for reader in self.readers:
            reader.note(member)
        _call(self.on_change, member)

    def name_conflicted(self, conflict: NameConflicted, now: float) -> None:
        """Log the conflict, at most every ten seconds, and call the handlers if it is about this
        node's own name."""
        member, (host, port) = conflict.member, conflict.other_address
        error = DuplicateNode(
            f"the node at {host}:{port} has the same name, {member.name!r}, as the node at "
            f"{member.address}:{member.port}: rename or stop one of them"
        )
        if self._conflict_limit.allows(now):
            _log.warning(
                "name_conflicted",
                error=str(error),
                not_logged=self._conflict_limit.take_suppressed(),
            )
        if conflict.ours:
            _call(self.on_conflict, error)

    def event_received(self, event: EventReceived) -> None:
        _call(self.on_event, event)

    def end(self, failure: QuorumlogError | None) -> None:
        """End all readers. ``failure`` is the reason if gossip did not end by ``close``."""
        for reader in self.readers:
            reader.end(failure)
        if failure is not None:
            _call(self.on_failure, failure)


def _call(handlers: Sequence[Callable[[T], None]], value: T) -> None:
    for handler in handlers:
        try:
            handler(value)
        except Exception:
            _log.exception("gossip_handler_failed")
