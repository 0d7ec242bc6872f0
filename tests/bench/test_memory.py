"""A real node with a total of 512 MiB stays below it."""

import asyncio
import resource
import sys

import pytest

from bench.memory import measure
from bench.memory.flood import flood

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
    pytest.mark.skipif(
        resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 8192, reason="too few connections"
    ),
]


@pytest.mark.timeout(600)
def test_beside_an_import_cold_replays_and_a_thousand_bad_readers(tmp_path):
    with measure.filled_node(tmp_path) as (node, target):
        outcome = asyncio.run(measure.beside_crowd(node, target))
    assert outcome.peak_bytes < measure.TOTAL_BYTES
    assert all(progress.bytes_s for progress in outcome.jobs.values()), outcome.jobs
    assert all(outcome.taken_bytes.values()), outcome.taken_bytes


def test_beside_many_producers_that_send_more_than_it_takes(tmp_path):
    with measure.filled_node(tmp_path, records=250) as (node, target):
        assert asyncio.run(flood(target, measure.PRODUCERS, 8.0))
        assert measure.peak_bytes(node) < measure.TOTAL_BYTES
