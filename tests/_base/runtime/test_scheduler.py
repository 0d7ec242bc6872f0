import asyncio
from collections import Counter
from itertools import pairwise

import pytest
import uvloop

from quorumlog._base.runtime.scheduler import (
    CLIENT,
    SCHEDULERS,
    SLICE_S,
    Scheduler,
    Work,
    defer,
    defer_if_long,
)


class Machine:
    """An event loop in which only the work of the test takes time."""

    def __init__(self, runner):
        self.run, self._loop = runner.run, runner.get_loop()
        self.now_s, self.used_s, self.tasks = 0.0, Counter(), []
        self.scheduler = SCHEDULERS[self._loop] = Scheduler(lambda: self.now_s)

    def start(
        self, client, tasks=1, step_s=1.001 * SLICE_S, work=Work.READ, pause=defer, sends=False
    ):
        async def run():
            CLIENT.set(client)
            while True:
                await pause(work)
                self.now_s += step_s
                self.used_s[client] += step_s
                if sends:
                    await asyncio.sleep(0)

        self.tasks += [self._loop.create_task(run()) for _ in range(tasks)]

    def iterate(self, iterations, urgent_s=0.0):
        """Return the time at each iteration of the loop."""

        async def watch():
            times = []
            for _ in range(iterations):
                await asyncio.sleep(0)
                self.now_s += urgent_s
                times.append(self.now_s)
            return times

        return self.run(watch())


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def machine(request):
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield Machine(runner)


@pytest.mark.parametrize("pause", [defer, defer_if_long])
def test_a_write_meets_one_slice_however_many_tasks_work(machine, pause):
    for client in range(5):
        machine.start(client, tasks=48, step_s=0.0003, pause=pause)
    times = machine.iterate(1000)[5:]
    assert SLICE_S <= max(b - a for a, b in zip(times, times[6:], strict=False)) < 1.3 * SLICE_S


def test_steps_that_are_longer_than_usual_do_not_stretch_the_slice(machine):
    machine.start("quick", tasks=100, step_s=0.00001, sends=True)
    machine.start("slow", tasks=100)
    assert max(b - a for a, b in pairwise(machine.iterate(500))) < 2.01 * SLICE_S


def test_clients_get_about_the_same_time_with_any_number_of_tasks(machine):
    machine.start("wide", tasks=256)
    machine.start("narrow")
    machine.start("small steps", tasks=100, step_s=0.00005, sends=True)
    machine.start(None, work=Work.MAINTENANCE)
    machine.iterate(3000)
    assert len(machine.used_s) == 4
    assert min(machine.used_s.values()) > max(machine.used_s.values()) / 2
    assert {work for work, cpu_s in machine.scheduler.cpu_s.items() if cpu_s} == {
        "read",
        "maintenance",
    }


@pytest.mark.parametrize("urgent_s", [0.0003, 0.002, 0.02])
@pytest.mark.parametrize("step_s", [0.0001, SLICE_S])
def test_steps_do_not_starve_in_a_loop_that_is_never_idle(machine, urgent_s, step_s):
    machine.start("replay", tasks=200, step_s=step_s, sends=True)
    machine.iterate(200, urgent_s)
    assert 0.1 < machine.used_s["replay"] / machine.now_s < 0.5


def test_a_short_request_does_not_wait(machine):
    async def request():
        before_s = machine.used_s["replay"]
        for _ in range(4):
            await defer_if_long(Work.REQUEST)
            machine.now_s += 0.0001
        return machine.used_s["replay"] - before_s

    machine.start("replay", tasks=10)
    machine.iterate(20)
    assert [machine.run(request()) for _ in range(10)] == [0] * 10


@pytest.mark.parametrize("iterations", range(1, 12))
def test_cancelled_steps_do_not_hold_up_the_others(machine, iterations):
    machine.start("gone", tasks=3)
    machine.iterate(iterations)
    for task in machine.tasks:
        task.cancel()
    machine.start("stays")
    machine.iterate(50)
    assert machine.used_s["stays"] > 3 * SLICE_S


def test_a_loop_that_closes_with_a_waiting_step_is_released():
    loop = asyncio.new_event_loop()
    step = defer(Work.READ)
    loop.call_soon(step.send, None)
    loop.stop()
    loop.run_forever()
    loop.close()
    assert loop in SCHEDULERS
    asyncio.run(defer(Work.READ))
    assert loop not in SCHEDULERS
