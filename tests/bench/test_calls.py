"""The count of calls and messages for a batch."""

from collections import Counter

import pytest

from bench.calls import LOADS, Counts, cost_of, measure_calls, report_of
from bench.figures import QUICK
from bench.markdown import first_table


def test_idle_work_is_subtracted_and_generated_calls_do_not_count_for_the_goal():
    idle = Counts(5, Counter({"a.py tick": 50}), Counter(messages=5, frames=5))
    calls = Counter({"a.py tick": 20, "a.py append": 2400, "generated __init__(term)": 300})
    cost = cost_of(Counts(2, calls, Counter(messages=42, frames=7)), idle, batches=10)
    report = report_of(dict.fromkeys(LOADS, cost), top=1)
    assert "| alone | 240 | 30 | 4.00 | 0.50 |" in report.text
    assert report.goals.splitlines()[:5] == [
        "- met: a batch alone: 240 calls (goal: at most 250)",
        "- MISSED: a batch among 96: 240 calls (goal: at most 100)",
        "",
        "A batch alone:",
        " 240.00 a.py append",
    ]


@pytest.mark.slow
def test_real_nodes_report_their_calls_and_messages(tmp_path):
    rows = first_table(measure_calls(tmp_path, QUICK).text)
    assert [row.pop("a batch") for row in rows] == [load.title for load in LOADS]
    assert all(float(row["calls"]) > 0 and float(row["frames"]) > 0 for row in rows)
