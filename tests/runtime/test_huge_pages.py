"""A busy node moves its memory into huge pages, and nothing else changes."""

import asyncio
import mmap
import re
import sys
from pathlib import Path

import pytest

from quorumlog.runtime import huge_pages
from quorumlog.runtime.huge_pages import BUSY_CPU_S, HUGE_BYTES, collapse, dense_pages
from support.skips import not_applicable
from support.virtual_time import simulated

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has these pages")

MAPPINGS = """\
00100000-00700000 rw-p 00000000 00:00 0      [heap]
Size:   6144 kB
Rss:    6000 kB
VmFlags: rd wr mr mw me ac
01000000-01200000 rw-p 00000000 00:00 0
Rss:    2048 kB
02000000-02800000 rw-p 00000000 00:00 0
Rss:      16 kB
03000000-03400000 rw-p 00000000 fe:00 17     /data/a file
Rss:    4096 kB
04000000-04400000 rw-s 00000000 00:00 0
Rss:    4096 kB
05100000-05300000 rw-p 00000000 00:00 0
Rss:    2048 kB
"""


def test_only_whole_pages_of_private_memory_that_is_in_use_are_moved() -> None:
    assert list(dense_pages(MAPPINGS.splitlines())) == [0x200000, 0x400000, 0x1000000]


def huge_bytes() -> int:
    found = re.search(r"AnonHugePages: *(\d+)", Path("/proc/self/smaps_rollup").read_text())
    return 1024 * int(found[1])


@pytest.mark.slow
def test_moved_memory_keeps_its_contents() -> None:
    contents = bytes(range(256)) * (4 * HUGE_BYTES // 256)
    with mmap.mmap(-1, len(contents), flags=mmap.MAP_PRIVATE) as memory:
        memory.write(contents)
        count = collapse()
        if not count:
            pytest.skip(not_applicable("this system has no huge pages"))
        assert huge_bytes() >= HUGE_BYTES
        assert memory[:] == contents


@pytest.mark.parametrize("setting", ["always madvise [never]\n", None])
def test_nothing_is_moved_if_huge_pages_are_off_or_missing(
    setting: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if setting is not None:
        (tmp_path / "enabled").write_text(setting)
    monkeypatch.setattr(huge_pages, "_SETTING", str(tmp_path / "enabled"))
    assert collapse() == 0


@simulated
async def test_memory_is_moved_once_and_only_when_the_process_is_busy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started = []
    monkeypatch.setattr(huge_pages.threading.Thread, "start", lambda self: started.append(self))
    loop, busy_s = asyncio.get_running_loop(), 0.0
    huge_pages.use_huge_pages_when_busy(lambda: loop.time() * BUSY_CPU_S / 2 + busy_s)
    await asyncio.sleep(10)
    assert not started
    for _ in range(3):
        busy_s += BUSY_CPU_S
        await asyncio.sleep(2)
        assert [thread._target for thread in started] == [collapse]
