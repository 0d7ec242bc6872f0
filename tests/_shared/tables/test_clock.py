"""Everything that goes by the clock of a table, against restarts, pauses and new leaders."""

import asyncio
import shutil
from dataclasses import replace

import pytest

import quorumlog
from quorumlog._shared.tables.clock import TICK_MS
from quorumlog.coordination import embedded
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.config import RaftConfig
from sim.clock import SimClock
from support.coordinators import dead_holder, new_client, use_virtual_time
from support.group_members import Reader, fill, in_process
from support.moving_cluster import SETTINGS, MovingCluster
from support.virtual_time import simulated
from support.waiting import until

TIME_S = 30.0
MARGIN_S = 1.1
SLACK_S = 1.5
"""For one election, and for the client to find the new leader."""
DOWN_S = 4.0
PAUSE_S = 7.0
HOUR_MS = 3_600_000

QUIET = replace(
    SETTINGS,
    replication=ReplicationConfig(
        raft=RaftConfig(election_timeout_s=0.3, heartbeat_s=0.1), quiesce_after_s=0.2
    ),
)


def now_s():
    return asyncio.get_running_loop().time()


# Each timer starts TIME_S, and returns a function that waits for its end.


async def time_to_live(cluster, client):
    revision = await client.table("keys").put("k", b"", ttl_s=TIME_S)
    return lambda: anext(client.table("keys").watch(start_revision=revision + 1))


async def lock_of_a_dead_holder(cluster, client):
    await dead_holder(client.table("locks"), TIME_S, "l")
    return client.table("locks").lock("l", ttl_s=600).acquire


async def window_of_an_id(cluster, client):
    async def is_appended():
        return (await client.append_once("ids", {"id": b""}, window_s=TIME_S)).appended

    await fill(client, "ids", 1)
    assert await is_appended()
    return lambda: until(is_appended, timeout_s=60)


async def delay_of_a_job(cluster, client):
    async def get():
        async with client.queue("jobs", "q") as queue:
            await queue.get()

    await fill(client, "jobs", 1, 1)
    async with client.queue("jobs", "q") as queue:
        await (await queue.get()).release(TIME_S)
    return get


async def seat_of_a_static_member(cluster, client):
    async def take_over():
        async with Reader(client, "seats") as reader:
            await until(lambda: reader.count, timeout_s=60)

    await fill(client, "seats", 1)
    async with Reader(client, "seats", instance="a", rejoin_s=TIME_S) as reader:
        await until(lambda: reader.count)
    await asyncio.sleep(0.05)  # the time starts when the leader has seen that the member has left
    return take_over


async def session_of_a_dead_consumer(cluster, client):
    async def work(other):
        queue = other.queue("held", "w", ttl_s=TIME_S * 1.1)
        await queue.open()
        held.append((other, queue, await queue.get()))

    async def get():
        async with client.queue("held", "w") as queue:
            assert (await queue.get()).attempt == held[0][2].attempt + 1

    held = []
    await fill(client, "held", 1, 1)
    async with in_process(cluster, work):
        await until(lambda: held)
    return get


TIMERS = (
    time_to_live,
    lock_of_a_dead_holder,
    window_of_an_id,
    delay_of_a_job,
    seat_of_a_static_member,
    session_of_a_dead_consumer,
)


async def restart(cluster, nodes, down_s=DOWN_S, meanwhile=lambda node: None):
    for node in nodes:
        cluster.crash(node)
    await asyncio.sleep(down_s)
    for node in nodes:
        meanwhile(node)
        cluster.restart(node)
    await asyncio.sleep(0.01)


async def kill_all(cluster, nodes):
    await asyncio.sleep(18)
    await restart(cluster, nodes)


async def stop_all(cluster, nodes):
    await asyncio.sleep(18)
    await asyncio.gather(*(node.stop() for node in nodes))
    await restart(cluster, nodes)


async def kill_all_again_and_again(cluster, nodes):
    for _ in range(6):
        await restart(cluster, nodes, 2.0)
        await asyncio.sleep(2.0)


async def kill_one_after_the_other(cluster, nodes):
    for node in 2 * nodes:
        await restart(cluster, [node], 1.5)
        await asyncio.sleep(2.5)


async def pause_all(cluster, nodes):
    await asyncio.sleep(12)
    for node in nodes:
        node.pause()
    await asyncio.sleep(12)
    for node in nodes:
        node.resume()


async def pause_one_after_the_other(cluster, nodes):
    for node in nodes:
        node.pause()
        await asyncio.sleep(PAUSE_S)
        node.resume()
        await asyncio.sleep(0.5)


async def reboot_all(cluster, nodes):
    await asyncio.sleep(18)
    await restart(cluster, nodes, meanwhile=lambda node: node.clock.boot(uptime_s=1.0))


async def move_all_to_machines_with_later_clocks(cluster, nodes):
    def move(node):
        node.clock.boot(uptime_s=100_000.0)
        node.clock.skew_ms += HOUR_MS

    await restart(cluster, nodes, meanwhile=move)


async def set_all_wall_clocks_forward(cluster, nodes):
    def set_forward(node):
        node.clock.skew_ms += HOUR_MS

    await restart(cluster, nodes, meanwhile=set_forward)


LOST_S = DOWN_S + TICK_MS / 1000


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.long
@pytest.mark.parametrize(
    ("size", "fault", "lost_s"),
    [
        (1, kill_all, 0),
        (1, reboot_all, LOST_S),
        slow(1, set_all_wall_clocks_forward, LOST_S),
        slow(1, stop_all, 0),
        slow(1, kill_all_again_and_again, 0),
        slow(1, pause_all, 0),
        slow(1, move_all_to_machines_with_later_clocks, LOST_S),
        (3, kill_all, 0),
        slow(3, stop_all, 0),
        slow(3, kill_all_again_and_again, 0),
        slow(3, kill_one_after_the_other, 0),
        slow(3, pause_all, 0),
        # The documented exception: a new leader was paused during the last write, whose writer is
        # paused now. It loses at most the length of its own pause.
        slow(3, pause_one_after_the_other, PAUSE_S),
        slow(3, reboot_all, LOST_S),
    ],
)
def test_no_time_ends_early_or_later_than_its_bound(size, fault, lost_s):
    async def age_at_the_end(wait, began_s):
        await wait()
        return now_s() - began_s

    async def start(timer, client):
        wait = await timer(cluster, client)
        return wait, now_s()

    async def scenario(cluster):
        await cluster.start(*cluster.names)
        async with new_client(cluster, "client") as client:
            started = await asyncio.gather(*(start(timer, client) for timer in TIMERS))
            began_s = now_s()
            await fault(cluster, list(cluster.nodes.values()))
            await asyncio.sleep(began_s + TIME_S - 2 - now_s())
            ages_s = await asyncio.gather(*(age_at_the_end(*each) for each in started))
        # A timer has started a moment before its call has returned.
        earliest_s, latest_s = TIME_S - 0.1, TIME_S + MARGIN_S + SLACK_S + lost_s
        ages = {timer.__name__: age_s for timer, age_s in zip(TIMERS, ages_s, strict=True)}
        assert {name: age for name, age in ages.items() if not earliest_s <= age <= latest_s} == {}

    cluster = MovingCluster(size, QUIET)
    cluster.loop.after_turn = None  # its checks need a different value in each record
    cluster.run(scenario)


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize(
    ("uptime_s", "step_ms", "remaining_s"),
    [(None, 0, 31), (1.0, 0, 91), (100_000.0, 0, 91), (None, HOUR_MS, 91), (None, -HOUR_MS, 91)],
    ids=["restart", "reboot", "other machine", "clock set forward", "clock set back"],
)
@simulated
async def test_embedded_tables_count_the_time_while_closed_if_both_clocks_confirm_it(
    tmp_path, monkeypatch, is_killed, uptime_s, step_ms, remaining_s
):
    clock = SimClock(asyncio.get_running_loop())
    use_virtual_time(monkeypatch)
    monkeypatch.setattr(embedded, "SystemClock", lambda: clock)
    async with quorumlog.open_tables_async(tmp_path / "closed", fsync="never") as tables:
        await tables.table("t").put("k", b"", ttl_s=90)
        shutil.copytree(tmp_path / "closed", tmp_path / "killed")
    await asyncio.sleep(60)
    clock.skew_ms += step_ms
    if uptime_s is not None:
        clock.boot(uptime_s)
    path = tmp_path / ("killed" if is_killed else "closed")
    async with quorumlog.open_tables_async(path, fsync="never") as tables:
        assert round((await tables.table("t").get("k")).expires_in_s) == remaining_s
