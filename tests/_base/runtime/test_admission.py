"""When a node begins a call, and when it refuses one."""

import asyncio
from collections import Counter
from itertools import pairwise

import pytest

from quorumlog._base.runtime.admission import MAX_WAIT_S, PLACE_S, AdmissionControl, Ticket
from quorumlog._base.runtime.scheduler import CLIENT
from quorumlog._base.runtime.waiting_line import WaitingLine
from quorumlog.errors import Overloaded
from support.virtual_time import simulated

HEAVY = 2000
"""Four calls with this many items take all places."""


def now_s():
    return asyncio.get_running_loop().time()


async def call(admission, run_s=0.0, client=None, items=0, size=0, limit_s=MAX_WAIT_S, **options):
    """Returns how long the call has waited, or None if it is refused."""
    CLIENT.set(client)
    ticket, start_s = Ticket(size, items, **options), now_s()
    try:
        if not admission.try_begin(ticket):
            await admission.wait(ticket, limit_s)
    except Overloaded:
        return None
    try:
        return await asyncio.sleep(run_s, round(now_s() - start_s, 2))
    finally:
        admission.end(ticket)


def calls(count, *arguments, **options):
    return asyncio.gather(*(call(*arguments, **options) for _ in range(count)))


@simulated
async def test_an_iteration_of_the_loop_begins_few_calls():
    admission = AdmissionControl()
    burst = calls(1000, admission)
    waiting = [1000]
    while not burst.done():
        await asyncio.sleep(0)
        waiting.append(admission.waiting)
    assert burst.result() == [0] * 1000
    assert max(before - after for before, after in pairwise(waiting)) == 32


@simulated
async def test_calls_wait_for_a_place_by_their_work_and_their_size():
    assert Counter(await calls(600, AdmissionControl(), 0.5)) == {0: 512, 0.5: 88}
    assert await calls(5, AdmissionControl(), 0.5, items=HEAVY) == [0, 0, 0, 0, 0.5]
    assert await calls(2, AdmissionControl(2**20), 0.5, size=16 * 2**20) == [0, 0.5]


@simulated
async def test_long_waits_do_not_use_up_the_places():
    admission = AdmissionControl()
    assert await calls(1000, admission, 60, needs_place=False) == [0] * 1000
    assert await calls(5, admission, 60, items=HEAVY) == [0, 0, 0, 0, PLACE_S]


@simulated
async def test_a_flood_is_refused_in_time_and_leaves_room_for_another_client():
    admission = AdmissionControl(3 * 2**20)
    flood = calls(1000, admission, 0.3, "flood", HEAVY)
    await asyncio.sleep(0.1)
    assert admission.waiting == 996 - admission.refused <= 96
    assert await call(admission, client="other") == 0.2
    await asyncio.sleep(MAX_WAIT_S)
    assert admission.waiting == 0
    assert (await flood).count(None) == admission.refused > 900


@simulated
async def test_a_connection_that_stops_reading_is_never_refused():
    waits_s = await calls(200, AdmissionControl(2**20), 0.5, items=HEAVY, limit_s=None)
    assert None not in waits_s
    assert max(waits_s) > MAX_WAIT_S


@pytest.mark.parametrize("iterations", range(1, 9))
@simulated
async def test_cancelled_calls_leave_nothing_behind(iterations):
    admission = AdmissionControl()
    cancelled = calls(20, admission, items=HEAVY)
    for _ in range(iterations):
        await asyncio.sleep(0)
    cancelled.cancel()
    await asyncio.gather(cancelled, asyncio.sleep(0.01), return_exceptions=True)
    assert admission.waiting == 0
    assert await calls(5, admission, 0.5, items=HEAVY) == [0, 0, 0, 0, 0.5]


@pytest.mark.parametrize("clients", [1, 200, 10**6])
@simulated
async def test_impatient_callers_get_most_of_the_capacity_at_ten_times_the_load(clients):
    admission, tasks = AdmissionControl(), []
    for number in range(2000):  # for 5 s, in which 200 can finish
        attempt = call(admission, 0.1, number % clients, HEAVY)
        tasks.append(asyncio.create_task(asyncio.wait_for(attempt, 0.7)))
        await asyncio.sleep(0.0025)
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert sum(isinstance(each, float) for each in outcomes) >= 180


def test_the_line_takes_clients_in_turn_and_one_newest_call_for_each_that_gives_up():
    line = WaitingLine()
    for name in ["a1", "a2", "a3", "a4", "a5", "b1"]:
        line.add(name, name[0])
    assert [line.take(), line.take()] == ["a1", "b1"]
    line.give_up("a1", "a")
    line.give_up("a2", "a")
    assert [line.take(), line.take(), line.take()] == ["a5", "a3", "a4"]
    assert not line
