"""Projections of a store whose last events compaction has removed."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from projections.read_models import counting_orders, orders_in, place_orders
from quorumlog import Client
from quorumlog.eventstore import EventStore
from quorumlog.projections import AsyncProjectionRunner, ProjectionRunner
from support.hooked_cluster import HookedCluster, client_of


@pytest.fixture
def cluster() -> HookedCluster:
    return HookedCluster()


@pytest.fixture
def store(cluster: HookedCluster, path: Path) -> Iterator[EventStore]:
    """Version 1 of the read model has three events. Then the last two were removed."""
    with Client(*cluster.addresses, connector=cluster) as client:
        store = client.event_store("t")
        for _ in range(3):
            place_orders(store, "Ada")
        ProjectionRunner(counting_orders(), store, path).catch_up()
        cluster.topics["t"][0].compact({1, 2})
        yield store


def test_a_runner_continues_after_its_last_event_was_removed(store: EventStore, path: Path) -> None:
    ProjectionRunner(counting_orders(), store, path).catch_up()
    assert orders_in(path) == {"Ada": 3}


def test_a_new_version_passes_removed_positions_and_takes_over(
    store: EventStore, path: Path
) -> None:
    with ProjectionRunner(counting_orders(2), store, path) as runner:
        runner.wait_for(2, timeout_s=30)
        assert runner.progress.lag == 0
    ProjectionRunner(counting_orders(3), store, path).catch_up()
    assert orders_in(path) == {"Ada": 1}


@pytest.mark.usefixtures("store")
async def test_the_runner_for_asyncio_does_the_same(cluster: HookedCluster, path: Path) -> None:
    async with client_of(cluster) as client:
        for version, orders in ((1, 3), (2, 1)):
            runner = AsyncProjectionRunner(counting_orders(version), client.event_store("t"), path)
            await runner.catch_up()
            assert (orders_in(path), runner.progress.position) == ({"Ada": orders}, 3)
