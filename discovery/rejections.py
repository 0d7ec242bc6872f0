"""Counts rejected messages by kind, and logs them at a limited rate."""

from collections import Counter
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog.errors import QuorumlogError

_log = get_logger(__name__)

_LOG_INTERVAL_S: Final = 10.0
_SUMMARY_INTERVAL_S: Final = 60.0
_BUG: Final = QuorumlogError.reason


class Rejections:
    """The counts of the messages that gossip has rejected. ``counts`` has the number of errors by
    their ``reason``.

    - PROTOCOL_ERROR: the message is malformed.
    - FOREIGN_PEER: it has another label or key.
    - REPLAYED_PACKET, OVERSIZED_MESSAGE.
    - INCOMPATIBLE_MEMBER: only the update of this member was ignored, not the whole message.
    - BROKEN_STREAM: a stream ended early or stalled.
    - INTERNAL: a bug of this program.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._limit = RateLimit(_LOG_INTERVAL_S)
        self._bug_limit = RateLimit(_LOG_INTERVAL_S)
        self._summary_limit = RateLimit(_SUMMARY_INTERVAL_S)
        self._logged: Counter[str] = Counter()

    def count(self, sender: object, error: Exception, now: float) -> None:
        """Count a rejected message, and log it.

        At most every ten seconds this logs one error at level debug, and one bug with its
        traceback. At most every minute it logs a warning with the new counts.
        """
        kind = _kind(error)
        self.counts[kind] += 1
        if self._summary_limit.allows(now):
            _log.warning("gossip_not_taken", **(self.counts - self._logged))
            self._logged = Counter(self.counts)
        if kind == _BUG and self._bug_limit.allows(now):
            _log.error("gossip_input_failed", sender=sender, exc_info=error)
        if self._limit.allows(now):
            _log.debug(
                "gossip_rejected",
                sender=sender,
                kind=kind,
                error=str(error) or type(error).__name__,
                not_logged=self._limit.take_suppressed(),
            )


def _kind(error: Exception) -> str:
    if isinstance(error, QuorumlogError):
        return error.reason
    return "BROKEN_STREAM" if isinstance(error, OSError) else _BUG
