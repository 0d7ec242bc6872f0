"""Lets the brokers in this process make partitions that end in a hole."""

import pytest

from quorumlog.server.cleaning import compaction


def remove_last_tombstones(patch: pytest.MonkeyPatch) -> None:
    """As in release 0.3, compaction also removes a tombstone that is the last record."""
    patch.setattr(
        compaction, "_first_kept_offset", lambda partition: partition.replica.high_watermark.value
    )
