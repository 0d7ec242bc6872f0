"""How a node collects its metrics: once for many scrapes, in slices, and despite failures."""

import asyncio
import threading
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from quorumlog._base.runtime.metrics import Samples
from quorumlog._base.runtime.system import ThreadExecutor
from quorumlog.server.node.metrics import families, files
from quorumlog.server.node.metrics.scraper import REST_FACTOR, Scraper
from support.scrapes import Scrape
from support.steps import let_steps_take
from support.virtual_time import simulated


@simulated
async def test_scrapes_share_the_next_collection_and_the_node_rests_before_it():
    loop, began = asyncio.get_running_loop(), []

    async def part(samples):
        began.append(loop.time())
        samples.set(families.CPU, len(began))
        await asyncio.sleep(0.5)

    scraper = Scraper({"part": part})
    first = asyncio.create_task(scraper.scrape())
    await asyncio.sleep(0.1)
    later = [asyncio.create_task(scraper.scrape()) for _ in range(4)]
    await asyncio.sleep(0.1)
    later.pop().cancel()
    texts = await asyncio.gather(first, *later)
    assert [Scrape(each.decode())("process_cpu_seconds_total") for each in texts] == [1, 2, 2, 2]
    assert began[1] - began[0] == pytest.approx(0.5 * (1 + REST_FACTOR), abs=0.01)


async def test_a_part_that_fails_is_left_out_and_counted():
    async def broken(samples):
        samples.set(families.READY, 1)
        raise KeyError

    async def working(samples):
        samples.set(families.CPU, 7)

    scraper = Scraper({"broken": broken, "working": working})
    with capture_logs() as lines:
        await scraper.scrape()
        found = Scrape((await scraper.scrape()).decode())
    assert (found("node_ready"), found("process_cpu_seconds_total")) == (None, 7)
    assert found.by("part", "scrape_failures_total") == {"broken": 2, "working": 0}
    assert [each["event"] for each in lines] == ["metrics_incomplete"]


async def test_other_tasks_run_while_the_text_is_written():
    async def part(samples):
        for number in range(500):
            samples.set(families.TOPIC_SIZE, 1, f"\udcff{number}")

    let_steps_take(1)
    scraping, turns = asyncio.create_task(Scraper({"part": part}).scrape()), 0
    while not scraping.done():
        turns += 1
        await asyncio.sleep(0)
    assert turns > 500
    assert Scrape(scraping.result().decode())("topic_size_bytes") == 500


async def test_a_disk_that_hangs_takes_one_thread_and_does_not_hold_up_scrapes(monkeypatch):
    responds, calls, executor = threading.Event(), [], ThreadExecutor(4)
    disk = SimpleNamespace(space=lambda path: calls.append(responds.wait()))
    part = files.FileMetrics(SimpleNamespace(replicas={}), disk, "data", executor, dict)
    monkeypatch.setattr(files, "TIMEOUT_S", 0.01)
    try:
        for _ in range(3):
            with pytest.raises(TimeoutError):
                await part.collect(Samples())
    finally:
        responds.set()
        executor.close()
    assert calls == [True]
