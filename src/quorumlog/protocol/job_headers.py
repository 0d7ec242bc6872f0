"""The headers of delayed jobs and of dead letters. Their values are text."""

from datetime import datetime
from math import ceil
from typing import Final, NamedTuple

from quorumlog._base.scalars import argument, real_number
from quorumlog.errors import InvalidArgument

DELAY_MS: Final = "quorumlog-delay-ms"
"""A queue delivers the record this long after it was appended."""
DELIVER_AT_MS: Final = "quorumlog-deliver-at-ms"
"""A queue delivers the record at this time, in milliseconds since the Unix epoch."""

# Those of a dead letter, which `dead_letter_headers` makes.
ORIGIN_TOPIC: Final = "quorumlog-origin-topic"
ORIGIN_PARTITION: Final = "quorumlog-origin-partition"
ORIGIN_OFFSET: Final = "quorumlog-origin-offset"
ORIGIN_TIMESTAMP_MS: Final = "quorumlog-origin-timestamp-ms"
ORIGIN_VERSION: Final = "quorumlog-origin-version"
ATTEMPTS: Final = "quorumlog-attempts"
REASON: Final = "quorumlog-reason"
GROUP: Final = "quorumlog-group"
"""It is missing in the dead letters of ``work`` before release 0.7, and of queues before 0.9."""
COMMIT: Final = "quorumlog-commit"
"""In a dead letter of a consumer group: :class:`~quorumlog.protocol.group_letters.Stamp`."""

MAX_DELAY_S: Final = 10 * 366 * 86_400


class Origin(NamedTuple):
    """Where and when the record of a dead letter was first appended.

    Attributes:
        version: that of the record within its key, if it is known.
    """

    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    version: int | None


def dead_letter_headers(
    origin: Origin | None, group: str, attempts: int, reason: str
) -> dict[str, bytes]:
    """Return the headers that make a copy of a record a dead letter, of ``work`` or of a queue.

    Args:
        origin: None for a redriven dead letter, which has these headers already.
        group: the consumer group or the queue. Empty for a consumer without a group.
    """
    values: dict[str, object] = {}
    if origin is not None:
        values[ORIGIN_TOPIC] = origin.topic
        values[ORIGIN_PARTITION] = origin.partition
        values[ORIGIN_OFFSET] = origin.offset
        values[ORIGIN_TIMESTAMP_MS] = origin.timestamp_ms
        if origin.version is not None:
            values[ORIGIN_VERSION] = origin.version
    values |= {ATTEMPTS: attempts, REASON: reason, GROUP: group}
    return {name: str(value).encode(errors="replace") for name, value in values.items()}


def delay_ms(name: str, delay_s: float) -> int:
    """Raises InvalidArgument."""
    seconds = real_number(delay_s)
    if seconds is None or isinstance(seconds, bool) or not 0 <= seconds <= MAX_DELAY_S:
        raise InvalidArgument(f"{name} must be 0 seconds to ten years, not {delay_s!r:.80}")
    return ceil(seconds * 1000)


def deliver_after(delay_s: float) -> dict[str, bytes]:
    """Return the headers of a record that queues deliver ``delay_s`` after it was appended.

    Pass them as ``headers`` to ``producer.send``. For a fixed time, use ``deliver_at``. Consumers
    other than queues get the record at once.

    After a clock was ahead, new records have timestamps in the future. Their delay counts from when
    the queue reads them. A job that a queue had already scheduled by the wrong clock keeps that
    time: send it again.
    """
    return {DELAY_MS: b"%d" % delay_ms("delay_s", delay_s)}


def deliver_at(time: datetime) -> dict[str, bytes]:
    """Return the headers of a record that queues deliver at ``time``, which needs a time zone.

    Pass them as ``headers`` to ``producer.send``. For a delay, use ``deliver_after``. Consumers
    other than queues get the record at once.
    """
    time = argument(time)
    if not isinstance(time, datetime) or time.tzinfo is None or time.utcoffset() is None:
        raise InvalidArgument(f"time must be a datetime with a time zone, not {time!r:.80}")
    return {DELIVER_AT_MS: b"%d" % max(ceil(time.timestamp() * 1000), 0)}
