"""``start`` and ``close``: repeated, cancelled, concurrent, and in any order."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from quorumlog._base.runtime.cancellation import finish
from quorumlog.errors import Closed, DiskFull, WrongContext
from quorumlog.server.node.lifecycle import Lifecycle


class Service:
    """Acquires a lock in a "thread", which cannot be cancelled, then waits for the test."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.thread_done = asyncio.Event()
        self.may_start = asyncio.Event()
        self.may_end = asyncio.Event()
        self.error: Exception | None = None
        self.life = Lifecycle(
            "this service",
            acquire=self._acquire,
            begin=self._begin,
            hand_over=self._hand_over,
            closed=lambda: self.events.append("closed"),
        )

    async def _acquire(self, stack: AsyncExitStack) -> None:
        self.events.append("locked")
        await finish(self.thread_done.wait(), lambda _: stack.callback(self._release))
        if self.error is not None:
            raise self.error
        await self.may_start.wait()

    def _release(self) -> None:
        self.events.append("released")

    def _begin(self) -> list[asyncio.Task[None]]:
        self.events.append("began")
        return [asyncio.create_task(self._work())]

    async def _work(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            self.events.append("cancelled")

    async def _hand_over(self) -> None:
        self.events.append("ending")
        await self.may_end.wait()

    def set_all(self) -> None:
        for event in (self.thread_done, self.may_start, self.may_end):
            event.set()


async def run_tasks() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


async def test_an_error_of_completed_work_does_not_hide_the_cancellation() -> None:
    thread_done = asyncio.Event()

    async def work() -> None:
        await thread_done.wait()
        raise DiskFull("no space left")

    waiting = asyncio.create_task(finish(work()))
    await run_tasks()
    waiting.cancel()
    await run_tasks()
    assert not waiting.done()
    thread_done.set()
    with pytest.raises(asyncio.CancelledError) as caught:
        await waiting
    assert isinstance(caught.value.__cause__, DiskFull)


async def test_a_repeated_start_waits_for_the_first_and_does_nothing() -> None:
    service = Service()
    starts = [asyncio.create_task(service.life.start()) for _ in range(2)]
    await run_tasks()
    service.set_all()
    await asyncio.gather(*starts)
    await service.life.start()
    assert service.events == ["locked", "began"]
    await service.life.close()
    await service.life.close()
    assert service.events == ["locked", "began", "cancelled", "ending", "released", "closed"]


@pytest.mark.parametrize("cancels", [1, 2])
async def test_a_cancelled_start_releases_what_a_thread_has_acquired(cancels: int) -> None:
    service = Service()
    starting = asyncio.create_task(service.life.start())
    for _ in range(cancels):
        await run_tasks()
        starting.cancel()
    await run_tasks()
    assert not starting.done()
    service.set_all()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert service.events == ["locked", "released"]
    await service.life.start()
    assert service.events[2:] == ["locked", "began"]


async def test_a_failed_start_can_be_repeated() -> None:
    service = Service()
    service.set_all()
    service.error = DiskFull("full")
    with pytest.raises(DiskFull):
        await service.life.start()
    with pytest.raises(Closed, match="this service is not started"):
        service.life.check()
    service.error = None
    await service.life.start()
    service.life.check()
    assert service.events == ["locked", "released", "locked", "began"]


async def test_a_second_start_succeeds_if_the_first_is_cancelled() -> None:
    service = Service()
    first, second = (asyncio.create_task(service.life.start()) for _ in range(2))
    await run_tasks()
    first.cancel()
    service.set_all()
    await second
    assert first.cancelled()
    assert service.events == ["locked", "released", "locked", "began"]


async def test_a_close_during_a_start_raises_closed_in_it() -> None:
    service = Service()
    service.thread_done.set()
    starting = asyncio.create_task(service.life.start())
    await run_tasks()
    await service.life.close()
    with pytest.raises(Closed):
        await starting
    assert service.events == ["locked", "released"]


async def test_a_cancelled_close_continues_and_the_next_one_waits_for_it() -> None:
    service = Service()
    service.thread_done.set()
    service.may_start.set()
    await service.life.start()
    first = asyncio.create_task(service.life.close())
    await run_tasks()
    first.cancel()
    second = asyncio.create_task(service.life.close())
    await run_tasks()
    assert (first.cancelled(), second.done()) == (True, False)
    service.may_end.set()
    await second
    assert service.events == ["locked", "began", "cancelled", "ending", "released", "closed"]


async def test_there_is_no_start_after_a_close() -> None:
    service = Service()
    service.set_all()
    await service.life.close()
    with pytest.raises(Closed, match="create a new one"):
        await service.life.start()
    assert service.events == []


def test_a_start_in_another_event_loop_is_refused() -> None:
    service = Service()
    service.set_all()
    asyncio.run(service.life.start())
    for call in (service.life.start, service.life.close):
        with pytest.raises(WrongContext, match="this service belongs to another event loop"):
            asyncio.run(call())
