"""The figures, their statistics and where they are written."""

import re
from pathlib import Path

import pytest

from bench import parts
from bench.__main__ import run_parts
from bench.figures import (
    QUICK,
    Figure,
    Scale,
    in_turns,
    latency_percentiles,
    median_ratio,
    percentile,
)
from bench.report import FURTHER_PAGE, PAGE, PLACES_IN_PAGE, Report, publish, render
from support.benchmark_pages import ROOT, copy_pages, section_of


@pytest.mark.parametrize(
    ("percent", "expected"), [(0.1, 1), (50, 50), (90, 90), (99, 99), (99.9, 100), (100, 100)]
)
def test_percentile_is_the_nearest_rank(percent: float, expected: int) -> None:
    assert percentile(list(range(100, 0, -1)), percent) == expected


def test_percentiles_are_in_milliseconds() -> None:
    assert latency_percentiles([0.001] * 99 + [0.5]) == (
        "p50 1.00, p90 1.00, p99 1.00, p99.9 500.00 ms"
    )


def test_a_scaled_count_is_never_zero_and_stays_a_multiple() -> None:
    scale = Scale(repeats=1, factor=0.001)
    assert scale.count(100) == 1
    assert scale.count(100, multiple_of=64) == 64
    assert QUICK.count(1000) == 100


def test_rounds_run_in_turns_forwards_and_backwards() -> None:
    order: list[str] = []

    def measure(name: str, value: float) -> float:
        order.append(name)
        return value

    results = in_turns(3, lambda: measure("a", 1.0), lambda: measure("b", 2.0))
    assert order == ["a", "b", "b", "a", "a", "b"]
    assert results == [[1.0] * 3, [2.0] * 3]


def test_the_ratio_is_the_median_of_the_ratios_of_the_rounds() -> None:
    assert median_ratio([1, 10, 6], [2, 10, 2]) == 1


def test_the_table_of_a_part_replaces_only_its_own(tmp_path: Path) -> None:
    page = copy_pages(tmp_path) / FURTHER_PAGE
    other = "<!-- other -->\nkept\n<!-- end of other -->\n"
    page.write_text(f"{other}<!-- part -->\nold\n<!-- end of part -->\nafter\n")
    table = render([Figure("what", "how", "much", "of that")], QUICK).text
    publish("part", Report(table), tmp_path)
    assert page.read_text() == f"{other}<!-- part -->\n{table}<!-- end of part -->\nafter\n"


def test_a_plot_is_written_beside_the_page_that_shows_it(tmp_path: Path) -> None:
    page = copy_pages(tmp_path) / FURTHER_PAGE
    page.write_text("<!-- part -->\n<!-- end of part -->\n")
    publish("part", Report("table\n", plot="<svg/>"), tmp_path)
    assert page.with_name("part.svg").read_text() == "<svg/>"
    assert "table\n\n![The figures of the table as bars](part.svg)\n<!--" in page.read_text()


def test_goals_are_kept_apart_from_the_text_of_the_page() -> None:
    report = render([Figure("what", "how", "much", "of that", "80 %")], QUICK)
    assert report.text.endswith("| what | how | much | of that |\n")
    assert report.goals == "Goal of row 1 (what): 80 %\n"


def test_a_row_for_developers_is_only_on_the_terminal() -> None:
    twice = Figure("produce", "how", "625/s", goal="600/s", is_published=False)
    report = render([twice, Figure("replay", "how", "900/s")], QUICK)
    assert "625/s" not in report.text
    assert "| replay | how | 900/s |" in report.text
    assert "| produce | how | 625/s |" in report.goals
    assert report.goals.endswith("Goal of row 2 (produce): 600/s\n")


def test_settings_are_not_repeated_and_empty_columns_are_left_out() -> None:
    settings = ["3 nodes, TLS; 1,000 B", "3 nodes, TLS; 1,000 B", "3 nodes, TLS"]
    report = render([Figure("put", each, "1 ms") for each in settings], QUICK)
    assert report.text.splitlines()[2:] == [
        "All rows: 3 nodes, TLS.",
        "",
        "| what | configured | measured |",
        "|---|---|---|",
        "| put | 1,000 B | 1 ms |",
        "| put | as above | 1 ms |",
        "| put |  | 1 ms |",
    ]


def test_without_markers_nothing_is_written(tmp_path: Path) -> None:
    page = copy_pages(tmp_path) / FURTHER_PAGE
    page.write_text("no markers\n")
    with pytest.raises(ValueError, match="markers"):
        publish("part", Report("table\n"), tmp_path)
    assert page.read_text() == "no markers\n"


def test_the_pages_have_one_place_for_each_published_part_and_no_other() -> None:
    main, further = (
        re.findall(r"<!-- end of (\w+) -->", (ROOT / page).read_text())
        for page in (PAGE, FURTHER_PAGE)
    )
    assert tuple(main) == PLACES_IN_PAGE
    places = {*parts.PUBLISHED, "steady", "further_steady", "tools"} - {"loads", "further_loads"}
    assert sorted(main + further) == sorted(places)


@pytest.mark.parametrize("has_failures", [False, True])
def test_a_part_publishes_what_it_has_and_its_status_tells_of_failures(
    tmp_path, monkeypatch, has_failures
):
    reports = {"tools": Report("some\n", has_failures=has_failures), "log": Report("all\n")}
    monkeypatch.setitem(parts.PARTS, "loads", lambda directory, scale: reports)
    monkeypatch.chdir(copy_pages(tmp_path))
    with pytest.raises(SystemExit) as ended:
        parts.run_part("loads", QUICK, publishes=True)
    assert ended.value.code == has_failures
    assert [section_of(FURTHER_PAGE, place) for place in reports] == ["some\n", "all\n"]


@pytest.mark.slow
def test_a_part_that_crashes_does_not_stop_the_next(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(copy_pages(tmp_path))
    assert run_parts(["unknown", "log"], Scale(repeats=1, factor=0.001), publishes=True) == 1
    assert re.search(r"unknown FAILED after \d+ s; log took \d+ s", capfd.readouterr().err)
    assert "One run." in section_of(FURTHER_PAGE, "log")
