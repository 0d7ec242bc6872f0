"""Decides how much a partition remembers of the batches whose records leave its log.

Every command that deletes, uploads or compacts repeats these batches. So their
number is limited where large commands would do harm.

A partition recognises a producer's repeated batch by its sequence number, which it reads from the
log. When the batch leaves the log, the command has to carry that knowledge instead. Otherwise a
late retry could be appended a second time.
"""

from typing import Final

from quorumlog.log.cleaning.retention import ROLLS_PER_LIMIT
from quorumlog.protocol.topic_config import TopicConfig

MOST_BATCHES: Final = 5000
"""About 70 KB in a command, and 20 ms for making it."""
BATCHES_ON_FULL_DISK: Final = 500
"""The commands of all partitions have to fit into the reserve."""
FEWEST_BATCHES: Final = 50
"""A partition remembers this many, however small its segments are."""

_SEGMENT_BYTES_PER_BATCH: Final = 1024
"""Commands count against a limit of bytes, and there are two for each deleted segment. If they
filled a segment themselves, each deletion would cause the next one, until no record is left. This
keeps them at a few percent."""


def remembered_batches(config: TopicConfig, segment_bytes: int, *, is_disk_full: bool) -> int:
    """The number of the newest such batches that a partition of this topic remembers."""
    count = BATCHES_ON_FULL_DISK if is_disk_full else MOST_BATCHES
    for limit_bytes in (config.retention.bytes, config._local_retention.bytes):
        if limit_bytes is not None:
            rolled_at_bytes = min(segment_bytes, limit_bytes // ROLLS_PER_LIMIT)
            count = min(count, rolled_at_bytes // _SEGMENT_BYTES_PER_BATCH)
    return max(count, FEWEST_BATCHES)
