"""The steady loads and Kafka's tools: what counts, what is saved, and what is published."""

import contextlib
import sys
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from bench.figures import Scale
from bench.loads import __main__ as command
from bench.loads import steady, tables, tools, traffic
from bench.loads.measure import MAIN, measure
from bench.loads.results import Result, Results
from bench.loads.steady import SteadyFigures, SteadyLoad
from bench.loads.systems import JETSTREAM, KAFKA, KAFKA_DEFAULT, NATIVE, PORT, Nodes
from bench.loads.tools import ToolFigures
from bench.loads.traffic import PROBE, Schedule, Times, Traffic, TrafficFailed
from bench.peers import jetstream
from bench.servers import ServerFailed
from support.benchmark_pages import copy_pages, section_of

SCHEDULE = Schedule(["127.0.0.1:1"], ["t"], partitions=2, records_per_s=10, seconds=10)
ONCE = Scale(repeats=1, factor=1.0)


class Clock:
    """Takes the place of the modules ``time`` and ``asyncio``."""

    def __init__(self):
        self.now_s = 1000.0
        self.after_sleep = lambda: None

    def monotonic(self):
        return self.now_s

    async def sleep(self, seconds):
        self.now_s += max(seconds, 0.001)
        self.after_sleep()


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(traffic, "time", clock)
    monkeypatch.setattr(traffic, "asyncio", clock)
    monkeypatch.setattr(steady, "time", clock)
    return clock


@pytest.fixture
def started(clock):
    """Traffic without processes: the test acknowledges and delivers."""
    started = Traffic(SCHEDULE, Times(SCHEDULE), processes=[])
    started.start()
    return started


def test_a_stall_counts_in_all_records_that_were_due_meanwhile(clock, started):
    clock.now_s += 0.25
    for number in range(started.times.due_now()):
        started.times.acknowledge(number)
    assert started.times.to_acknowledgement_s(range(5)) == pytest.approx([0.25, 0.15, 0.05])


def test_no_record_is_due_during_a_pause_and_the_next_one_does_not_count_it(clock, started):
    clock.now_s += 0.25
    started.pause()
    clock.now_s += 60
    assert started.times.due_now() == 3
    started.start()
    clock.now_s += 0.05
    assert started.times.due_now() == 4
    started.times.acknowledge(3)
    assert started.times.to_acknowledgement_s(range(3, 5)) == pytest.approx([0.05])


async def test_a_record_that_arrives_twice_does_not_hide_one_that_is_lost(started):
    for number in range(SCHEDULE.records):
        started.times.acknowledge(number)
        started.times.deliver(max(1, number))
    with pytest.raises(TrafficFailed, match="of 100 records, 100 were acknowledged and 99 deliv"):
        await started.wait_for_all_records()
    started.times.deliver(0)
    await started.wait_for_all_records()


async def test_a_refused_record_ends_the_load(started):
    started.times.fail("too large" * 100)
    with pytest.raises(TrafficFailed, match="a record was refused: 'too large"):
        await started.wait(1)


def test_a_value_has_its_number_and_a_changed_one_is_refused():
    assert [traffic.number_in(traffic.value_of(it)) for it in (PROBE, 0, 7)] == [PROBE, 0, 7]
    assert len(traffic.value_of(7)) == 1024
    with pytest.raises(ValueError, match="another value"):
        traffic.number_in(traffic.value_of(7)[:-1])


@pytest.mark.parametrize(
    ("share", "is_carried", "seconds"), [(1, True, 21), (0.9, False, 23.3), (0.5, False, 10)]
)
async def test_a_load_is_carried_only_at_its_rate_and_ends_when_the_group_is_far_behind(
    clock, tmp_path, monkeypatch, share, is_carried, seconds
):
    class Idle(Nodes):
        async def create(self, topic, partitions, *, on_disk=True):
            return []

    @contextlib.asynccontextmanager
    async def connected(protocol, schedule):
        times = Times(schedule)

        def deliver_the_share():
            due = (clock.now_s - times.due_s(0)) * schedule.records_per_s
            for number in range(times.counts.delivered, min(int(share * due), schedule.records)):
                times.acknowledge(number)
                times.deliver(number)

        clock.after_sleep = deliver_the_share
        yield Traffic(schedule, times, processes=[])

    monkeypatch.setattr(steady, "connected", connected)
    monkeypatch.setattr(steady, "settle", AsyncMock())
    began_s = clock.now_s
    figures = await steady.measure(SteadyLoad(100, 1, seconds=20), Idle(tmp_path), NATIVE, None)
    assert figures.is_carried == is_carried
    assert clock.now_s - began_s == pytest.approx(seconds, abs=0.2)
    assert figures.delivered_per_s == pytest.approx(100 * share, abs=1)


async def test_each_system_gets_the_same_records_and_is_read_for_the_whole_time(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(tools, "settle", AsyncMock())
    fake, nodes = AsyncMock(), AsyncMock(directory=tmp_path)
    fake.produce.side_effect = [1, 30, 10, 20]
    fake.consume.return_value = 300_000
    figures = await tools.measure(tools.LOAD, nodes, KAFKA_DEFAULT, fake)
    assert figures == ToolFigures(300_000, produced_per_s=20, consumed_per_s=300_000)
    assert sum(call.args[-1] for call in fake.produce.await_args_list) == 300_000
    assert fake.consume.await_count == 1 + 3 * 3
    assert nodes.create.await_args.kwargs == {"on_disk": False}


def test_the_rate_of_the_producer_is_that_of_its_summary_if_all_records_were_sent():
    output = (
        "900 records sent, 180.0 records/sec (0.18 MB/sec), 3.0 ms avg latency, 9.0 ms max.\n"
        "1000 records sent, 190.5 records/sec (0.19 MB/sec), 3.00 ms avg latency, 9.00 ms max "
        "latency, 3 ms 50th, 5 ms 95th, 8 ms 99th, 9 ms 99.9th.\n"
    )
    assert tools.produced_per_s(output, 1000) == 190.5
    with pytest.raises(ValueError, match="has not sent 1,001 records"):
        tools.produced_per_s(output, 1001)


def test_the_rate_of_the_consumer_leaves_out_the_join_and_needs_all_records():
    output = (
        "start.time, end.time, data.consumed.in.nMsg, nMsg.sec, fetch.nMsg.sec\n"
        "a warning\n"
        "2026-01-01 10:00:00:000, 2026-01-01 10:00:04:000, 1000, 250.0, 2000.0\n"
    )
    assert tools.consumed_per_s(output, 1000) == 2000
    with pytest.raises(ValueError, match="has read 1,000 of 1,001 records"):
        tools.consumed_per_s(output, 1001)
    with pytest.raises(ValueError, match="no figures"):
        tools.consumed_per_s("", 1000)


def carried(p50_ms, p99_ms, cores=1.0):
    return SteadyFigures(2000, cores, 0.2, 300, True, p50_ms, p99_ms, p50_ms, p99_ms)


@pytest.fixture
def results(tmp_path):
    results = Results(tmp_path / "loads.json")
    overloaded = SteadyFigures(4321, 1.7, 0.2, 300, is_carried=False)
    for system, load, ended, outcome in [
        (NATIVE, steady.ONE_PARTITION, "10:00", {"steady": carried(4, 30, cores=0.5)}),
        (NATIVE, steady.MANY_PARTITIONS, "11:30", {"steady": carried(7, 40, cores=1.1)}),
        (NATIVE, steady.HIGH_RATE, "10:02", {"steady": overloaded}),
        (KAFKA, steady.ONE_PARTITION, "09:00", {"steady": carried(6, 20)}),
        (KAFKA, steady.HIGH_RATE, "09:02", {"problem": "TrafficFailed: a record was refused"}),
        (PORT, tools.LOAD, "10:05", {"tools": ToolFigures(9, 300, 500)}),
        (KAFKA, tools.LOAD, "09:05", {"tools": ToolFigures(9, 200, 1000)}),
    ]:
        when = {"ended": f"2026-01-01 {ended}", "machine": "a machine"}
        results.add(Result(system.name, load.name, "1.0", "client 2.0", **outcome, **when))
    return results


def test_the_page_says_what_was_measured_when(results):
    assert tables.reports(results, MAIN.place)["steady"].text.splitlines()[-5:] == [
        "a machine.",
        "",
        "- quorumlog: 1.0, with client 2.0; one run; 2026-01-01.",
        "- Kafka: 1.0, with client 2.0; one run; 2026-01-01.",
        "- Kafka failed under *10,000/s, 100 partitions*, 2026-01-01.",
    ]
    results.add(replace(results.get(NATIVE.name, steady.HIGH_RATE.name), version="1.1"))
    assert (
        "- quorumlog (10,000/s, 100 partitions): 1.1, "
        in tables.reports(results, MAIN.place)["steady"].text
    )


def test_a_table_with_a_failed_load_says_so(results):
    failures = {
        place: report.has_failures for place, report in tables.reports(results, MAIN.place).items()
    }
    assert failures == {"steady": True, "tools": False}


def test_saved_results_are_published_also_where_quorumlog_loses(tmp_path, results, monkeypatch):
    for system, memory_mib in ((KAFKA, 200), (KAFKA_DEFAULT, 100)):
        figures = replace(carried(3, 20), memory_mib=memory_mib)
        results.add(Result(system.name, steady.ONE_PARTITION.name, steady=figures))
    failed = results.get(KAFKA.name, steady.HIGH_RATE.name)
    results.add(replace(failed, load=steady.MANY_PARTITIONS.name))
    overloaded = results.get(NATIVE.name, steady.HIGH_RATE.name)
    results.add(replace(overloaded, load=steady.MANY_PARTITIONS.name))
    monkeypatch.chdir(copy_pages(tmp_path))
    monkeypatch.setattr(sys, "argv", ["loads", "--results", "loads.json"])
    command.main()
    quoted = section_of(tmp_path / "README.md", "summary")
    assert "2,000/s, 1 partition | 300 MiB | **200 MiB** | 100 MiB |" in quoted
    assert "2,000/s, 100 partitions | not carried: 4,320/s | failed |  |" in quoted
    table = section_of(tmp_path / "bench/RESULTS.md", "tools")
    assert "| 1 KiB, the tools' defaults | Kafka | 9 | 200/s | 1,000/s |" in table


def test_each_failure_is_saved_and_costs_only_its_own_figures(tmp_path, results):
    class Refusing(Nodes):
        async def create(self, topic, partitions, *, on_disk=True):
            raise ServerFailed(f"no {topic}")

    @contextlib.asynccontextmanager
    async def run(directory, launcher):
        yield Refusing(directory)

    def missing():
        raise ServerFailed("not\ninstalled")

    systems = [replace(JETSTREAM, version=missing), replace(NATIVE, run=run)]
    loads = [steady.HIGH_RATE, steady.LOW_RATE]
    measure([(system, load) for system in systems for load in loads], tmp_path, results)
    saved = Results(tmp_path / "loads.json")
    assert [saved.get(it.name, load.name).problem for it in systems for load in loads] == [
        *["ServerFailed: not installed"] * 2,
        "ServerFailed: no native-10000x100-0",
        "ServerFailed: no native-200x100-0",
    ]
    assert saved.get(NATIVE.name, steady.ONE_PARTITION.name).steady == carried(4, 30, cores=0.5)


def test_warm_nodes_start_once_take_turns_with_the_others_and_stop_after_their_last_load(
    tmp_path, results, monkeypatch
):
    events = []

    @contextlib.asynccontextmanager
    async def run(name, directory, launcher):
        events.append(f"start {name}")
        yield Mock(directory=directory)
        events.append(f"stop {name}")

    monkeypatch.setattr(steady, "measure", AsyncMock(return_value=carried(1, 2)))
    monkeypatch.setattr(steady, "warm_up", AsyncMock())
    monkeypatch.setattr(steady, "settle", AsyncMock())
    warm = replace(NATIVE, name="warm", run=partial(run, "warm"), needs_warm_up=True)
    new = replace(NATIVE, run=partial(run, "new"))
    cells = [(it, load) for load in (steady.LOW_RATE, steady.HIGH_RATE) for it in (warm, new)]
    measure(cells, tmp_path, results, ONCE)
    assert [(call.args[2], call.args[0]) for call in steady.measure.await_args_list] == cells
    assert events == ["start warm", "start new", "stop new", "stop warm", "start new", "stop new"]


def test_the_systems_take_turns_in_each_round_and_a_figure_is_the_median(
    tmp_path, results, monkeypatch
):
    @contextlib.asynccontextmanager
    async def run(directory, launcher):
        yield Mock(directory=directory)

    a, b, c = (replace(NATIVE, name=name, run=run) for name in "abc")
    outcomes = {
        a: [carried(1, 90), carried(70, 80), carried(2, 3)],
        b: [carried(4, 5), TrafficFailed("lost"), carried(4, 5)],
        c: [carried(6, 7)] * 3,
    }
    order = []

    async def one_run(load, nodes, system, disk, round_number):
        order.append(system.name)
        if isinstance(outcome := outcomes[system][round_number], Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(steady, "measure", one_run)
    measure([(system, steady.LOW_RATE) for system in outcomes], tmp_path, results)
    assert "".join(order) == "abccbaabc"
    first, failed = (results.get(name, steady.LOW_RATE.name) for name in "ab")
    assert (first.steady, first.runs) == (carried(2, 80), 3)
    assert (failed.steady, failed.problem) == (None, "TrafficFailed: lost")


def test_a_run_that_is_not_carried_counts_as_the_slowest():
    behind = SteadyFigures(900, 1.0, 0.2, 300, is_carried=False)
    assert steady.median_of([carried(1, 2), behind, carried(3, 4)]) == carried(3, 4)
    assert steady.median_of([carried(1, 2), behind, behind]) == behind


@pytest.mark.slow
async def test_jetstream_gets_a_replicated_log_for_each_partition(tmp_path):
    pytest.importorskip("nats")
    async with JETSTREAM.run(tmp_path, ()) as nodes:
        addresses = await nodes.create("t", 4)
        schedule = Schedule(addresses, ["t"], partitions=4, records_per_s=40, seconds=0.5)
        async with traffic.connected(JETSTREAM.protocol, schedule) as running:
            running.start()
            await running.wait_for_all_records()
        async with await jetstream.connect(addresses) as connection:
            streams = await connection.jetstream().streams_info()
    found = {it.config.name: (it.config.num_replicas, it.state.messages) for it in streams}
    assert found == {f"t-{partition}": (3, 1 + 5) for partition in range(4)}  # with the probe


@pytest.mark.slow
@pytest.mark.parametrize("system", [NATIVE, PORT], ids=lambda system: system.name)
def test_every_record_of_a_small_load_arrives_at_the_group(tmp_path, system):
    load = SteadyLoad(records_per_s=50, partitions=3, seconds=0.5, on_slow_disk=True)
    results = Results(tmp_path / "loads.json")
    measure([(system, load)], tmp_path, results, ONCE)
    result = results.get(system.name, load.name)
    assert result.problem == "", "a record that is refused or lost is a problem"
    assert result.steady is not None
