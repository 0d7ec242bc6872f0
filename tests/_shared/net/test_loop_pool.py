import asyncio

import pytest

from quorumlog._base.runtime.background_loop import BackgroundLoop
from quorumlog._shared.net import loop_pool


@pytest.fixture
def pool(monkeypatch):
    monkeypatch.setattr(loop_pool, "is_grpc_in_use", lambda: True)
    pool = loop_pool.GrpcLoopPool()
    yield pool
    pool.clear()


def started(pool):
    background = BackgroundLoop(pool=pool)
    return background, background.call(asyncio.get_running_loop)


def used_loop(pool):
    background, loop = started(pool)
    background.close(asyncio.sleep(0))
    return loop


def test_a_loop_is_reused_but_never_shared(pool):
    idle = used_loop(pool)
    background, loop = started(pool)
    assert loop is idle
    assert used_loop(pool) is not loop
    background.close(asyncio.sleep(0))


def test_the_generators_of_each_owner_are_closed(pool):
    closed = []

    async def items(owner):
        try:
            while True:
                yield
        finally:
            closed.append(owner)

    for owner in range(2):
        background, _ = started(pool)
        iterator = background.iterate(items(owner))
        next(iterator)
        background.close(asyncio.sleep(0))
        assert closed.pop() == owner


def test_a_loop_is_not_reused_after_a_failed_close(pool):
    async def fail():
        raise LookupError

    background, loop = started(pool)
    with pytest.raises(LookupError):
        background.close(fail())
    assert loop.is_closed()


def test_all_loops_close_when_grpc_is_no_longer_in_use(pool, monkeypatch):
    background, last = started(pool)
    idle = used_loop(pool)
    monkeypatch.setattr(loop_pool, "is_grpc_in_use", lambda: False)
    background.close(asyncio.sleep(0))
    assert idle.is_closed()
    assert last.is_closed()


def test_inherited_loops_are_neither_used_nor_closed(pool):
    inherited = used_loop(pool)
    pool.disown()
    assert used_loop(pool) is not inherited
    pool.clear()
    assert not inherited.is_closed()
    inherited.close()
