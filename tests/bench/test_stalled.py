"""The growth of a real node for 100 clients that never read."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_stalled_stream_of_large_records_keeps_fewer_than_three_copies():
    command = [sys.executable, "-m", "bench.stalled", "read", "proglog"]
    output = subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True)
    read_mib, proglog_mib = (int(row.split("|")[2]) for row in output.splitlines()[2:])
    assert 100 < read_mib < 300
    assert 100 < proglog_mib < 300
