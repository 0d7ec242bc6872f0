"""Background tasks and shielded work behave in the same way in every release of Python."""

import asyncio

import pytest

from quorumlog._base.runtime.tasks import Tasks, shielded
from support.virtual_time import simulated


@simulated
async def test_close_returns_if_a_task_has_ended_in_the_same_turn() -> None:
    """Since Python 3.12, this blocked the event loop forever."""

    async def work() -> None:
        return

    tasks = Tasks()
    task = tasks.start(work(), "work")
    await asyncio.sleep(0)  # the task ends in this turn, and its callbacks run in the next
    assert task.done()
    await tasks.close()


@simulated
async def test_close_also_ends_tasks_that_cancelled_ones_start() -> None:
    tasks = Tasks()
    started = []

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            started.append(tasks.start(asyncio.sleep(60), "successor"))

    tasks.start(work(), "work")
    await asyncio.sleep(0)  # so that the task has entered its `try`
    await tasks.close()
    assert started[0].cancelled()


@simulated
async def test_shielded_work_continues_for_others_if_a_caller_is_cancelled() -> None:
    work = asyncio.create_task(asyncio.sleep(1, "result"))
    impatient, patient = shielded(work), shielded(work)
    impatient.cancel()
    assert await patient == "result"
    assert await shielded(work) == "result"


@pytest.mark.parametrize("turns", [0, 1])
@simulated
async def test_an_error_that_a_cancelled_caller_has_missed_is_not_logged(turns: int) -> None:
    """Python 3.14 passes it to the exception handler, which would fail this test."""
    work = asyncio.get_running_loop().create_future()
    impatient, patient = shielded(work), shielded(work)
    impatient.cancel()
    for _ in range(turns):
        await asyncio.sleep(0)  # runs the callbacks of the cancellation before the error
    work.set_exception(KeyError("handled"))
    with pytest.raises(KeyError, match="handled"):
        await patient


@simulated
async def test_a_caller_is_cancelled_with_the_shielded_work() -> None:
    work = asyncio.get_running_loop().create_future()
    caller = shielded(work)
    work.cancel()
    await asyncio.wait([caller])
    assert caller.cancelled()
