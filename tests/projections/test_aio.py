"""The runner for asyncio behaves as that for threads."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from projections.read_models import counting_orders, orders_in
from quorumlog import Closed, ForeignReadModel, ProjectionFailed, open_event_store_async
from quorumlog.errors import TimedOut
from quorumlog.eventstore import AppendedEvents, Event, NewEvent
from quorumlog.eventstore.aio import AsyncEventStore
from quorumlog.projections import AsyncProjectionRunner, ReadModel
from support.waiting import until


@pytest.fixture
async def async_store() -> AsyncIterator[AsyncEventStore]:
    async with open_event_store_async(None) as opened:
        yield opened


async def place_order(store: AsyncEventStore, customer: str) -> AppendedEvents:
    return await store.append("orders", NewEvent({"customer": customer}, "order-placed"))


async def test_a_task_sees_its_own_write_after_wait_for(
    async_store: AsyncEventStore, path: Path
) -> None:
    async with AsyncProjectionRunner(counting_orders(), async_store, path) as runner:
        for number in range(1, 5):
            await runner.wait_for(await place_order(async_store, "Ada"))
            assert orders_in(path) == {"Ada": number}
        with pytest.raises(TimedOut, match="does not contain position 9"):
            await runner.wait_for(9, timeout_s=0)
        waiting = asyncio.create_task(runner.wait_for(9))
        await asyncio.sleep(0)
    with pytest.raises(Closed, match="was stopped"):
        await waiting


async def test_a_new_version_takes_over(async_store: AsyncEventStore, path: Path) -> None:
    await place_order(async_store, "Ada")
    await AsyncProjectionRunner(counting_orders(), async_store, path).catch_up()
    await place_order(async_store, "Ada")
    runner = AsyncProjectionRunner(counting_orders(2), async_store, path)
    await runner.catch_up()
    assert orders_in(path) == {"Ada": 2}
    assert runner.progress.lag == 0


async def test_a_runner_without_new_events_notices_that_its_version_was_dropped(
    async_store: AsyncEventStore, path: Path
) -> None:
    async with AsyncProjectionRunner(counting_orders(), async_store, path) as runner:
        await runner.wait_for(await place_order(async_store, "Ada"))
        with ReadModel(counting_orders(), path) as model:
            model.drop_version(1)
            await until(model.versions)
        await until(lambda: orders_in(path) == {"Ada": 1})


async def test_errors_reach_the_caller(async_store: AsyncEventStore, path: Path) -> None:
    def fail(event: Event, _: object) -> None:
        if event.data["customer"] == "Eve":
            raise ValueError

    await place_order(async_store, "Ada")
    async with AsyncProjectionRunner(counting_orders(before=fail), async_store, path) as runner:
        with pytest.raises(ProjectionFailed):
            await runner.wait_for(await place_order(async_store, "Eve"))
    with pytest.raises(ProjectionFailed):
        await AsyncProjectionRunner(counting_orders(before=fail), async_store, path).run()
    async with open_event_store_async(None) as other:
        with pytest.raises(ForeignReadModel):
            await AsyncProjectionRunner(counting_orders(), other, path).start()


@pytest.mark.parametrize("end", ["stop", "cancel", "close"])
async def test_run_ends_after_the_present_transaction(
    async_store: AsyncEventStore, path: Path, end: str
) -> None:
    runner = AsyncProjectionRunner(counting_orders(), async_store, path)
    running = asyncio.create_task(runner.run())
    await place_order(async_store, "Ada")
    while runner.progress.position == 0:
        await asyncio.sleep(0)
    if end == "stop":
        await runner.stop()
    elif end == "close":
        await async_store.close()
    else:
        running.cancel()
    if end == "cancel":
        with pytest.raises(asyncio.CancelledError):
            await running
    else:
        await running
    # The lock is released, and the state is complete.
    assert orders_in(path) == {"Ada": 1}
    assert runner.progress.state == "stopped"
