"""Background threads continue after an outage that is longer than the timeout of their client."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from structlog.testing import capture_logs

from projections.read_models import counting_orders, orders_in, place_orders
from quorumlog import Client, Unavailable
from quorumlog.eventsourcing.subscription import Follower
from quorumlog.projections import ProjectionRunner
from quorumlog.testing import Cluster
from support.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_projection_and_a_subscription_of_eventsourcing_continue(tmp_path):
    path = tmp_path / "views.db"
    with (
        ThreadPoolExecutor(1) as thread,
        Cluster(nodes=1) as cluster,
        Client(*cluster.servers, request_timeout_s=5) as impatient,
        capture_logs() as logs,
    ):
        writing, store = cluster.client().event_store("shop"), impatient.event_store("shop")
        first = place_orders(writing, "Ada")
        event = thread.submit(next, Follower(store._log._open_reader("latest"), lambda it: it))
        with ProjectionRunner(counting_orders(), store, path) as runner:
            runner.wait_for(first)
            cluster.nodes[0].kill()
            wait_for("the error", lambda: isinstance(runner.progress.error, Unavailable))
            wait_for("the warning", lambda: "subscription_interrupted" in str(logs))
            cluster.nodes[0].restart()
            runner.wait_for(place_orders(writing, "Ada"))
        assert (orders_in(path), event.result().offset) == ({"Ada": 2}, 1)
