"""What the overload benchmark counts, and that each kind of call works."""

import asyncio

import pytest

from bench.figures import QUICK
from bench.markdown import first_table
from bench.overload.load import Failed, offer
from bench.overload.measure import KINDS, Plan, measure
from bench.overload.table import report_of
from quorumlog import Overloaded


async def test_calls_begin_while_none_is_answered_and_each_has_one_outcome():
    all_begun = asyncio.Barrier(40)

    async def call(number):
        await all_begun.wait()
        if error := (None, Overloaded("full"), Failed("HTTP 504"), TimeoutError())[number % 4]:
            raise error

    outcomes = await offer([call], rate=4000, seconds=0.01)
    assert (outcomes.begun, outcomes.completed, outcomes.refused) == (40, 10, 10)
    assert outcomes.errors == {"HTTP 504": 10, "TimeoutError": 10}


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("port", ["python", "stub", "http", "kafka"])
def test_every_kind_of_call_gets_its_curve(tmp_path, port):
    pytest.importorskip("confluent_kafka")
    kinds = [kind for kind in KINDS if kind.port == port]
    results = measure(tmp_path, Plan(kinds, clients=[2], multiples=[1, 2], offer_s=0.01))
    assert results.failures == []
    report = report_of(results, QUICK)
    [overview] = first_table(report.text)
    assert (overview["client"], overview["cases"]) == (port, str(len(kinds)))
    curves = first_table(report.details)
    assert [row["completed"] for row in curves] == [kind.name for kind in kinds]
