"""When the loop of a reconciler calls it."""

import asyncio

from quorumlog.server.control.loop import ReconcileLoop
from support.virtual_time import simulated


@simulated
async def test_a_wait_that_is_only_a_rounding_error_lets_time_pass():
    loop = asyncio.get_running_loop()
    await asyncio.sleep(30)
    began_s = loop.time()
    is_due = asyncio.Event()

    class AlmostDue:
        async def reconcile(self):
            if loop.time() == began_s:
                return 1e-16
            is_due.set()
            return None

    reconciling = ReconcileLoop()
    reconciling.trigger()
    task = asyncio.create_task(reconciling.run(AlmostDue()))
    await is_due.wait()
    task.cancel()
    assert loop.time() - began_s < 0.001


@simulated
async def test_a_lazy_reconciler_is_created_once_when_its_first_call_is_due():
    created = []

    class Counting:
        def __init__(self):
            self.calls = 0
            created.append(self)

        async def reconcile(self):
            self.calls += 1

    task = asyncio.create_task(ReconcileLoop(interval_s=10).run_lazily(Counting))
    await asyncio.sleep(5)
    assert created == []
    await asyncio.sleep(20)
    task.cancel()
    assert [each.calls for each in created] == [2]
