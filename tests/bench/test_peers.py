"""The comparison with other systems: how it measures, what it survives, and what it publishes."""

import asyncio
import contextlib
import itertools
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from bench import readme
from bench.figures import Scale
from bench.peers import SYSTEMS, jetstream, measure, plot, processes, report_of, steps, table
from bench.peers import __main__ as command
from bench.peers.kafka import first_error, java_version
from bench.peers.measure import compare
from bench.peers.processes import servers_memory_bytes, wait_until_idle
from bench.peers.results import Comparison
from bench.peers.system import Client, Cluster, Done, Missing, System, Variant, is_steady
from bench.report import publish
from bench.servers import ServerFailed
from support.benchmark_pages import ROOT, copy_pages, number_in, section_of, tables_of

ROUNDS = 3
SCALE = Scale(repeats=ROUNDS, factor=0.001)
READS = {steps.REPLAY, steps.CONSUME_SMALL, steps.CONSUME_LARGE}
RATES = {steps.PRODUCE_EACH, steps.PRODUCE_LARGE, *READS}


@pytest.fixture(autouse=True)
def any_disk_will_do(monkeypatch):
    monkeypatch.setattr(steps, "_FREE_BYTES", 0)
    monkeypatch.setattr(measure.os, "sync", lambda: None)


class FakeCluster(Cluster):
    """Counts records. Each way reports the time that its rates, one for each call, imply."""

    def __init__(self, ways=None, loses_in="nothing"):
        self.records = Counter()
        self.reads = []
        self.signals = []
        self._ways = ways or {"": lambda topic: 1000}
        self._loses_in = loses_in

    def client(self, variant):
        def sender(rate):
            async def send(topic, value, count):
                seconds = count / rate(topic)
                self.records[topic] += count
                return Done(count, seconds)

            return send

        async def send_one(topic, value):
            self.records[topic] += 1
            return time.perf_counter()

        async def read(topic, value, count):
            self.reads.append((topic, count))
            return Done(min(count, self.records[topic]), count / 500_000)

        many = {name: sender(rate) for name, rate in self._ways.items()}
        return Client(
            send_many=many,
            send_each=many,
            send_one={"": send_one},
            read={"": read},
            read_each={"": read},
        )

    async def create(self, topic, variant):
        self.records[topic] = 0

    async def fill(self, topic, value, count, *, singly):
        self.records[topic] = count

    async def stored(self, topic):
        return self.records[topic] - topic.endswith(self._loses_in)

    async def leader(self, topic):
        return self.signals.append


def system_of(name, cluster, *, fails_at_start=(), on_disk=True):
    starts = itertools.count(1)

    @contextlib.asynccontextmanager
    async def run(directory):
        if next(starts) in fails_at_start:
            raise ServerFailed("n1 ended with 1:\nno memory")
        yield cluster

    variant = Variant(name, on_disk)
    return System(name, [], lambda: "1.0", [(run, [variant])], run)


def compared(directory, *systems):
    comparison = Comparison(ROUNDS)
    compare(systems, directory, SCALE, comparison)
    return comparison


def failures_of(comparison):
    return [it for it in comparison.problems if "still getting faster" not in it]


def test_each_figure_has_all_rounds_and_each_round_kills_a_leader(tmp_path):
    cluster = FakeCluster()
    comparison = compared(tmp_path, system_of("a", cluster))
    figures = comparison.figures[Variant("a")]
    assert set(figures) == set(steps.COLUMNS)
    assert {len(rounds) for rounds in figures.values()} == {ROUNDS}
    assert figures[steps.PRODUCE_EACH] == pytest.approx([1000] * ROUNDS)
    assert cluster.signals == [signal.SIGKILL] * ROUNDS + [signal.SIGSTOP] * ROUNDS
    assert not comparison.has_failures


def test_the_systems_alternate_within_each_kind_of_work(tmp_path, monkeypatch):
    runs = []
    monkeypatch.setattr(Comparison, "add", lambda _, it, column, figure: runs.append((column, it)))
    compared(tmp_path, system_of("a", FakeCluster()), system_of("b", FakeCluster()))
    orders = {
        column: "".join(variant.system for _, variant in adjacent)
        for column, adjacent in itertools.groupby(
            (run for run in runs if run[0] is not steps.SINGLE_P99), key=lambda run: run[0]
        )
    }
    assert {orders[column] for column in (steps.SINGLE_P50, *RATES)} == {"abbaab"}
    assert orders[steps.OUTAGE] == orders[steps.SILENCE] == "ababab"


async def test_a_reader_gets_its_whole_stock_again_until_the_time_is_over():
    cluster, stock = FakeCluster(), steps.LARGE_STOCK
    cluster.records[stock.topic] = stock.records
    [[step]] = steps.readers_of(cluster.client(None), [stock])
    assert await step.run(steps.RUN_S) == [pytest.approx(500_000)]
    assert cluster.reads == [(stock.topic, 400_000)] * 3


async def test_a_producer_sends_for_the_whole_time_even_if_it_becomes_faster():
    cluster = FakeCluster({"": rates_in_order(1000, 2000)})
    _, _, [step] = steps.writers_of(cluster.client(None), "v", steps.Ledger(ROOT))
    [rate] = await step.run(steps.RUN_S)
    calibration = 100
    assert (cluster.records[step.topic] - calibration) / rate >= steps.RUN_S


def test_readers_are_measured_only_on_disk(tmp_path):
    comparison = compared(tmp_path, system_of("a", FakeCluster(), on_disk=False))
    figures = comparison.figures[Variant("a", on_disk=False)]
    assert RATES & set(figures) == RATES - READS


def rates_in_order(*rates):
    """For each topic; the last one stays."""
    calls = Counter()

    def rate(topic):
        calls[topic] += 1
        return rates[min(calls[topic], len(rates)) - 1]

    return rate


def test_the_fastest_way_is_measured_when_it_is_steady_and_no_trial_is_published(tmp_path):
    ways = {"slow": rates_in_order(150), "fast": rates_in_order(100, 200, 400, 900, 800)}
    comparison = compared(tmp_path, system_of("a", FakeCluster(ways)))
    assert comparison.figures[Variant("a")][steps.PRODUCE_LARGE] == pytest.approx([800] * ROUNDS)
    assert comparison.chosen[Variant("a")][steps.PRODUCE_LARGE] == "fast"
    assert not any("produce" in problem for problem in comparison.problems)


def test_a_rate_that_does_not_become_steady_is_named(tmp_path):
    ways = {"": rates_in_order(*(2**power for power in range(12)))}
    comparison = compared(tmp_path, system_of("a", FakeCluster(ways)))
    assert "a, with fsync, produce 1 KiB: still getting faster" in comparison.problems


@pytest.mark.parametrize(
    ("speeds", "steady"),
    [([1, 1], False), ([10, 11, 9], True), ([10, 12, 9], False), ([5, 10, 12, 12, 13], True)],
)
def test_steady_means_that_two_runs_have_gained_little(speeds, steady):
    assert is_steady(speeds) == steady


def test_ways_that_fail_cost_only_their_own_figures(tmp_path):
    def fails_for_large(topic):
        if topic.endswith("large"):
            raise OSError("too large")
        return 1000

    ways = {f"way {number}": fails_for_large for number in range(5)}
    comparison = compared(tmp_path, system_of("a", FakeCluster(ways)))
    figures = comparison.figures[Variant("a")]
    assert RATES & set(figures) == RATES - {steps.PRODUCE_LARGE}
    assert len(figures[steps.SINGLE_P50]) == ROUNDS
    assert (
        failures_of(comparison)[-1]
        == "a, with fsync, produce 1 KiB way 4 failed: OSError: too large"
    )
    assert comparison.has_failures


def test_a_figure_that_fails_in_one_round_is_measured_in_the_next(tmp_path):
    system = system_of("a", FakeCluster({"": rates_in_order(100, 100, 100, 100, 0, 300)}))
    comparison = compared(tmp_path, system)
    row = "| produce 1 KiB | 200/s (100 to 300; 2 of 3 rounds) |"
    assert row in table.details(comparison, [system]).splitlines()


def test_a_cluster_that_hangs_is_given_up(tmp_path, monkeypatch):
    class Hanging(FakeCluster):
        def client(self, variant):
            return Client(send_many={"": lambda *_: asyncio.Event().wait()})

    monkeypatch.setattr(measure, "_RUN_LIMIT_S", 1e-9)
    monkeypatch.setattr(measure, "_MOST_LOST_S", 1e-9)
    system = system_of("a", Hanging())
    clusters = [(system.clusters[0][0], [Variant("a"), Variant("a", language="Go")])]
    comparison = compared(tmp_path, replace(system, clusters=clusters))
    assert comparison.figures == {}
    assert comparison.problems[:2] == [
        "a, with fsync, produce 1 KiB failed: TimeoutError:",
        "a, with fsync, Go: left out after these failures",
    ]


def test_figures_with_lost_records_are_left_out(tmp_path):
    comparison = compared(tmp_path, system_of("a", FakeCluster(loses_in="large")))
    assert RATES & set(comparison.figures[Variant("a")]) == RATES - {steps.PRODUCE_LARGE}
    assert failures_of(comparison) == [
        "a, with fsync: 600 records of v0-large were acknowledged, but 599 stored, so its "
        "figures are left out"
    ]


def test_systems_that_are_missing_or_do_not_start_are_named_and_the_rest_is_measured(tmp_path):
    def missing():
        raise Missing("there is no program a")

    systems = [
        replace(system_of("a", FakeCluster()), version=missing),
        system_of("b", FakeCluster(), fails_at_start=[1, 3]),
        system_of("c", FakeCluster()),
    ]
    comparison = compared(tmp_path, *systems)
    assert {it: len(rounds) for it, rounds in comparison.figures[Variant("b")].items()} == {
        steps.OUTAGE: ROUNDS - 1,
        steps.SILENCE: ROUNDS,
    }
    assert set(comparison.figures[Variant("c")]) >= RATES
    lines = table.render(comparison, systems).splitlines()
    failure = "failed: ServerFailed: n1 ended with 1: no memory"
    assert "- a is missing here: there is no program a." in lines
    for what in ("b, with fsync", "b, with fsync, leader killed, round 2"):
        assert f"- {what} failed." in lines
        assert f"{what} {failure}" in comparison.problems


def test_without_a_figure_there_is_no_table(tmp_path):
    system = system_of("a", FakeCluster(), fails_at_start=range(9))
    with pytest.raises(RuntimeError, match="no system could be measured: a, with fsync fai"):
        report_of(compared(tmp_path, system))


def test_each_round_is_in_the_file_before_the_next_begins(tmp_path):
    comparison, path, rounds = Comparison(ROUNDS), tmp_path / "peers.json", []

    def save():
        comparison.save(path)
        figures = Comparison.load(path).figures.get(Variant("a"), {})
        rounds.append([len(figures.get(it, [])) for it in (steps.PRODUCE_EACH, steps.OUTAGE)])

    compare([system_of("a", FakeCluster())], tmp_path, SCALE, comparison, save)
    assert all(it in rounds for it in ([1, 0], [2, 0], [3, 0], [3, 1], [3, 2], [3, 3]))
    assert Comparison.load(path) == comparison


def test_memory_is_that_of_the_children_that_name_the_directory(tmp_path):
    program = "held = b'x' * 50 * 2**20; print(flush=True); input()"
    arguments = [sys.executable, "-c", program, str(tmp_path / "nodes")]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        found = [servers_memory_bytes(tmp_path / name) / 2**20 for name in ("nodes", "other")]
        child.communicate(b"\n")
    assert 50 <= found[0] < 100
    assert found[1] == 0


def test_a_pause_before_a_merge_does_not_end_the_wait_for_an_idle_node(monkeypatch):
    """One idle second once let the CPU time of a merge count as that of a replay."""
    cores_in_each_second = [0.8, 0.04, 1.0, 1.0, 0.01, 0.01, 0.01, 0.01]
    slept = []
    monkeypatch.setattr(processes, "time", SimpleNamespace(sleep=slept.append))
    monkeypatch.setattr(processes, "cpu_s", lambda _: sum(cores_in_each_second[: sum(slept)]))
    wait_until_idle([1], for_s=3)
    assert sum(slept) == 7


@pytest.fixture
def comparison():
    """Kafka's best rate is in Java, and its best latency in Python."""
    kafka = Variant("Kafka")
    java = replace(kafka, language="Java")
    columns = (steps.PRODUCE_LARGE, steps.SINGLE_P50, steps.PRODUCE_EACH, steps.OUTAGE)
    figures = {
        Variant("quorumlog"): ([80_000, 83_058, 90_000], [1.5] * 3, [100] * 3, [0.4] * 3),
        kafka: ([16_000, 40_000, 99_000], [1.2] * 3, [200] * 3, [2.5] * 3),
        java: ([52_000] * 3, [5.0] * 3, [150] * 3, [9] * 3),
        replace(kafka, on_disk=False): ([95_000] * 3, [0.5] * 3, [300] * 3, [9] * 3),
    }
    return Comparison(
        ROUNDS,
        versions={"quorumlog": "1.0", "Kafka": "4.0"},
        packages={package: "1.2" for system in SYSTEMS for package in system.packages},
        figures={it: dict(zip(columns, each, strict=True)) for it, each in figures.items()},
    )


def test_the_first_table_has_the_best_median_of_each_system_and_durability(comparison):
    lines = table.render(comparison, SYSTEMS).splitlines()
    assert lines[2:7] == [
        "| best figure | quorumlog | Kafka | Kafka without fsync |",
        "|---|---|---|---|",
        "| one record, p50 | 1.50 ms | **1.20 ms** | 0.50 ms |",
        "| produce one by one | 100/s | **200/s** | 300/s |",
        "| produce 1 KiB | **83,100/s** | 52,000/s (Java; Python: 40,000/s) | 95,000/s |",
    ]
    assert "| produce 1 KiB | 83,100/s (80,000 to 90,000) |" in table.details(comparison, SYSTEMS)


def test_the_plot_has_a_bar_for_each_best_figure_in_both_colour_schemes(comparison):
    drawn = plot.draw(comparison)
    ElementTree.fromstring(drawn)
    legend = 2
    assert len(re.findall('<rect class="(disk|memory)"', drawn)) == 4 * 3 + legend
    assert "prefers-color-scheme: dark" in drawn


def check_readme(root):
    """Each cell of the README is one of the page, and the best of its system's own table.

    The README also names every row that a peer wins.
    """
    first = section_of(root / "docs/benchmarks.md", "peers")
    _, *sections = section_of(root / "bench/peers/RESULTS.md", "peers").split("## ")
    bests = dict(tables_of(first)).get(table.BEST_TITLE, {})
    summary = section_of(root / "README.md", "summary")
    assert summary == readme.summary((root / "docs/benchmarks.md").read_text())
    _, quoted = next(tables_of(summary.replace("**", "")))
    details = {section.split()[0]: next(tables_of(section))[1] for section in sections}
    for (row, title), cell in bests.items():
        system, _, place = title.partition(" ")
        medians = [
            number_in(it)
            for (what, variant), it in details[system].items()
            if it and what == row and variant.startswith(place or "with fsync")
        ]
        choose = max if "/s" in cell else min
        assert (number_in(cell) if cell else None) == choose(medians, default=None), (row, title)
        if row in readme.PEER_ROWS and (readme.PEER_ROWS[row], title) in quoted:
            shown = quoted[readme.PEER_ROWS[row], title]
            assert shown.partition(" (")[0] == cell.replace("**", "").partition(" (")[0]
        elif "**" in cell and "**" not in bests[row, "quorumlog"]:
            assert readme.ADVANTAGES[row] in summary, f"{system} leads in {row}"


def test_the_readme_quotes_the_best_figure_of_each_peer_also_where_it_leads():
    check_readme(ROOT)


@pytest.fixture
def pages(tmp_path):
    return copy_pages(tmp_path)


@pytest.mark.parametrize(
    ("page", "right", "wrong"),
    [
        ("README.md", "2.50 s", "8.00 s"),
        ("README.md", "**1.20 ms**", "12.0 ms"),
        ("bench/peers/RESULTS.md", "40,000/s (", "60,000/s ("),
    ],
)
def test_a_published_readme_passes_that_check_and_a_flattering_one_does_not(
    pages, comparison, page, right, wrong
):
    publish("peers", report_of(comparison), pages)
    check_readme(pages)
    (pages / page).write_text((pages / page).read_text().replace(right, wrong))
    with pytest.raises(AssertionError):
        check_readme(pages)


def test_the_readme_names_a_row_that_a_peer_wins_and_its_table_omits(pages, comparison):
    comparison.figures[Variant("quorumlog")][steps.SINGLE_P99] = [200] * 3
    comparison.figures[Variant("Kafka")][steps.SINGLE_P99] = [100] * 3
    publish("peers", report_of(comparison), pages)
    assert "Kafka has fewer slow writes and " in (pages / "README.md").read_text()


def test_the_readme_has_etcd_where_it_leads(pages, comparison):
    comparison.versions["etcd"] = "3.4"
    comparison.figures[Variant("etcd")] = {steps.OUTAGE: [0.3] * 3}
    publish("peers", report_of(comparison), pages)
    check_readme(pages)
    assert "etcd replaces a killed leader sooner." in (pages / "README.md").read_text()


def test_the_command_publishes_saved_figures(pages, comparison, monkeypatch):
    monkeypatch.chdir(pages)
    monkeypatch.setattr(sys, "argv", ["peers"])
    command.RESULTS.parent.mkdir()
    comparison.save(command.RESULTS)
    command.main()
    page = section_of(pages / "docs/benchmarks.md", "peers")
    assert "| produce 1 KiB | **83,100/s** | 52,000/s (Java;" in page
    check_readme(pages)


def test_the_rate_of_nats_bench_is_read_from_its_summary():
    output = "\nNATS JetStream asynchronous publisher stats: 30,013 msgs/sec ~ 2.9 MiB/sec"
    assert jetstream.load_generator_rate(output) == 30_013
    with pytest.raises(ValueError, match="no rate"):
        jetstream.load_generator_rate("")


def test_the_version_of_java_is_read_from_its_output():
    assert java_version('openjdk version "17.0.15" 2025-04-15\nOpenJDK Runtime') == "17.0.15"
    assert java_version("?") == "of unknown version"


def test_the_cause_of_a_failed_download_is_the_first_error_of_maven():
    assert (
        first_error("[WARNING] a\n\x1b[0m[ERROR] no such host\n[ERROR] -> [Help 1]\n")
        == "no such host"
    )
    assert first_error("Maven is needed\n") == "Maven is needed"
    assert first_error("") == "no output"


def test_the_readme_quotes_every_system_of_the_busy_store():
    page = (
        "<!-- busy -->\n| commands | 1 caller | 32 callers | at 1 | at 32 |\n|---|\n"
        "| quorumlog | 10/s; 1.00 x | 20/s; 1.00 x | 1; 2 µs | 3; 4 µs |\n"
        "| PostgreSQL | 30/s; 3.00 x | 40/s; 2.00 x | 5; 6 µs | 7; 8 µs |\n<!-- end of busy -->"
    )
    assert readme.summary(page).endswith(
        "| quorumlog | 10/s | 20/s | 3 µs |\n| PostgreSQL | 30/s | 40/s | 7 µs |\n"
    )
