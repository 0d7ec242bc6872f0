"""The service of ``examples/tickets`` moves from a directory to three nodes."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

import quorumlog
from examples.local_cluster import NodeProcess, free_address
from examples.tickets.sales import TOPIC
from support.shared_directories import released_afterwards
from support.waiting import wait_for
from support.web_services import call, running, serving

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

UVICORN = "uvicorn examples.tickets.service:app --workers 4 --timeout-worker-healthcheck 60 --fd {}"


def sell(directory, address, seats):
    """Four customers try to buy each seat at once. Returns the successful purchases."""
    purchases = [(seat, customer) for seat in range(seats) for customer in "abcd"]
    paths = [f"/shows/hamlet/seats/{seat}?customer={customer}" for seat, customer in purchases]
    with (
        running("examples.tickets.sales", directory, address),
        serving(UVICORN, directory, address) as port,
        ThreadPoolExecutor(8) as pool,
    ):
        statuses = list(pool.map(lambda path: call(port, "POST", path)[0], paths))
        assert set(statuses) == {201, 409}
        wait_for("the projection", lambda: call(port, "GET", "/sales")[1] == {"hamlet": seats}, 60)
    return [each for each, status in zip(purchases, statuses, strict=True) if status == 201]


@contextmanager
def three_nodes(directory):
    nodes = []
    with ExitStack() as stack:
        for name in ("first", "second", "third"):
            join = ["--join", nodes[0].gossip] if nodes else []
            node = NodeProcess(
                name, directory / name, listen=free_address(), gossip=free_address(), arguments=join
            )
            node.start()
            stack.callback(node.kill)
            node.wait_serving(60)
            nodes.append(node)
        yield "quorumlog://" + ",".join(node.listen for node in nodes)


def test_each_seat_is_sold_once_on_a_directory_and_then_on_its_cluster(tmp_path):
    data = tmp_path / "first" / "data"
    with released_afterwards(data):
        sold = sell(tmp_path, f"file:{data}", seats=50)
    with three_nodes(tmp_path) as address, quorumlog.connect(address) as client:
        sold += sell(tmp_path, address, seats=100)
        assert [seat for seat, _ in sold] == list(range(100))
        stored = [event.data for event in client.event_store(TOPIC).read_all()]
        assert sorted((int(each["seat"]), each["customer"]) for each in stored) == sold
        wait_for(
            "three replicas",
            lambda: len(client.describe_topic(TOPIC).partitions[0].replicas) == 3,
            60,
        )
