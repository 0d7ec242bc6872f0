"""An embedded log with a limit, on a disk that is smaller than what is appended."""

import time
from random import Random

import pytest

from quorumlog.embedded.log import EmbeddedLog
from quorumlog.embedded.options import Options
from quorumlog.errors import DiskFull
from quorumlog.log.config import LogConfig
from quorumlog.protocol.retention import Retention
from sim.disk import SimDisk
from sim.storage.batches import FixedClock

DISK_BYTES = 1 << 20
RECORD = bytes(20_000)


@pytest.mark.parametrize("segment_bytes", [64 * 1024, 64 << 20])
@pytest.mark.slow
def test_appends_continue_after_retention_has_freed_space(segment_bytes: int) -> None:
    disk = SimDisk(Random(1), DISK_BYTES)
    options = Options(retention=Retention(bytes=DISK_BYTES // 4), housekeeping_interval_s=86_400)
    log = EmbeddedLog(disk, "log", LogConfig(segment_bytes=segment_bytes), FixedClock(), options)
    refused = appended = 0
    deadline_s = time.monotonic() + 30
    while appended * len(RECORD) < 5 * DISK_BYTES:
        assert time.monotonic() < deadline_s, (appended, refused, log.last_housekeeping)
        try:
            assert log.append(RECORD) == appended
            appended += 1
        except DiskFull:
            refused += 1
            time.sleep(0.01)
    assert refused
    assert log.start_offset > 0
    log.close()
