import asyncio
import errno
import os
import threading
from contextlib import closing

import pytest

from quorumlog._base.runtime.cached_reads import WouldBlock, cached, may_block
from quorumlog._base.runtime.disk_reads import READ_THREADS, DiskReads
from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._base.runtime.system import SystemDisk, ThreadExecutor

DATA = bytes(range(251)) * 4000


@pytest.fixture
def reads():
    with closing(ThreadExecutor(READ_THREADS)) as executor:
        yield DiskReads(executor)


@pytest.fixture
def path(tmp_path):
    (tmp_path / "data").write_bytes(DATA)
    return str(tmp_path / "data")


@pytest.mark.parametrize("evicted_from", [0, 512 * 1024, len(DATA)])
async def test_the_loop_makes_no_blocking_read(reads, path, monkeypatch, evicted_from):
    def pread(*arguments, real=os.pread):
        assert threading.current_thread() is not threading.main_thread()
        return real(*arguments)

    monkeypatch.setattr(os, "pread", pread)
    with closing(SystemDisk().open(path)) as file:
        file.sync()
        os.posix_fadvise(file._descriptor, evicted_from, 0, os.POSIX_FADV_DONTNEED)
        whole = await reads.run(lambda: file.read_at(0, len(DATA) + 10))
        assert await reads.run(lambda: file.read_at(7, 100)) == DATA[7:107]
        assert await reads.run(lambda: file.read_at(len(DATA), 100)) == b""
        assert whole == DATA


@pytest.mark.parametrize("outcome", [0, 10, OSError(errno.EAGAIN, ""), OSError(errno.ENOTSUP, "")])
async def test_what_the_page_cache_does_not_return_comes_from_a_thread(
    reads, path, monkeypatch, outcome
):
    def preadv(*_):
        if isinstance(outcome, OSError):
            raise outcome
        return outcome

    monkeypatch.setattr(os, "preadv", preadv)
    with closing(SystemDisk().open_readonly(path)) as file:
        assert await reads.run(lambda: file.read_at(0, 100)) == DATA[:100]
    assert (reads.completed, reads.waiting) == (1, 0)


def test_opening_a_file_may_need_the_disk(path):
    with pytest.raises(WouldBlock):
        cached(lambda: SystemDisk().open_readonly(path))
    assert may_block()


async def test_the_reads_of_one_client_leave_threads_for_others(reads):
    disk = threading.Event()
    CLIENT.set("replay")
    replay = asyncio.gather(*(reads.in_thread(disk.wait) for _ in range(100)))
    try:
        await asyncio.sleep(0)
        CLIENT.set("service")
        assert await reads.in_thread(lambda: "event") == "event"
        assert reads.waiting == 100
    finally:
        disk.set()
        await replay
