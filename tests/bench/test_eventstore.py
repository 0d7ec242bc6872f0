"""The benchmarks of event stores, at a thousandth of their size."""

import os
from pathlib import Path

import pytest

from bench.eventstore import measure_eventstore
from bench.figures import Scale
from bench.subscriptions import measure_subscriptions


@pytest.mark.cluster
@pytest.mark.slow
def test_every_figure_is_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    root = Path(__file__).parents[2]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(root), str(root / "src")]))
    figures = measure_eventstore(tmp_path, Scale(repeats=1, factor=0.001))
    assert [figure.what for figure in figures] == [
        "Append with an expected version",
        "Append with an expected version",
        "Load a stream of 10 events",
        "Load a stream of 10 events",
        "Key index",
        "200 writers, each to its own stream",
        "Projection into SQLite",
    ]
    assert all(figure.measured and figure.configured for figure in figures)


@pytest.mark.cluster
@pytest.mark.slow
def test_idle_subscriptions_are_measured(tmp_path: Path) -> None:
    figures = measure_subscriptions(tmp_path, Scale(repeats=1, factor=0.03))
    assert [figure.what for figure in figures] == ["An append beside 300 idle subscriptions"] * 3
    assert all(" x without subscriptions" in figure.compared for figure in figures)
