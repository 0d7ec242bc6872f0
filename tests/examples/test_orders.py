"""The example ``orders``: its HTTP API with a group in memory, and its demo and README with real
nodes."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path

import pytest

from docs.examples import ROOT, examples
from examples.local_cluster import free_address
from examples.orders.api import OrdersApi
from examples.orders.demo import run_demo
from examples.orders.http_server import Request, Response, serve_http
from examples.orders.node import Addresses, Plan, decode_plan, encode_plan
from examples.orders.orders import Orders
from examples.orders.processes import ask, local_plan, running
from quorumlog import InMemoryGroup
from quorumlog.errors import NotLeader

README = ROOT / "examples" / "orders" / "README.md"


class Status:
    node = "a"
    leader = "b"
    applied_index = 3


class Api:
    """The HTTP API of a node whose group is in memory."""

    def __init__(self) -> None:
        self.orders = Orders()
        self.group = InMemoryGroup(self.orders)
        self._api = OrdersApi(self.group, self.orders, Status(), {"b": "h:2"})

    async def ask(self, method: str, target: str, key: str = "") -> Response:
        path, _, query = target.partition("?")
        headers = {"idempotency-key": key} if key else {}
        pairs = dict([query.split("=")]) if query else {}
        return await self._api.answer(Request(method, path, pairs, headers))


@pytest.fixture
def api() -> Api:
    return Api()


async def test_an_event_that_the_state_of_the_order_forbids_is_refused(api: Api) -> None:
    for event, state in (("create", "new"), ("pay", "paid"), ("pack", "packed")):
        done = await api.ask("POST", f"/orders/7/{event}")
        assert (done.status, done.body["state"]) == (HTTPStatus.OK, state)
    refused = await api.ask("POST", "/orders/7/cancel")
    assert refused.status == HTTPStatus.CONFLICT
    assert refused.body == {"error": "an order that is packed cannot cancel"}
    assert (await api.ask("GET", "/orders/7")).body["state"] == "packed"


@pytest.mark.parametrize(
    ("method", "target", "status"),
    [
        ("GET", "/orders/8", HTTPStatus.NOT_FOUND),
        ("GET", "/elsewhere", HTTPStatus.NOT_FOUND),
        ("POST", "/orders/7/fly", HTTPStatus.METHOD_NOT_ALLOWED),
        ("DELETE", "/orders/7", HTTPStatus.METHOD_NOT_ALLOWED),
        ("POST", f"/orders/{'7' * 65}/create", HTTPStatus.NOT_FOUND),
    ],
)
async def test_an_invalid_request_returns_the_matching_status(
    api: Api, method: str, target: str, status: HTTPStatus
) -> None:
    assert (await api.ask(method, target)).status == status


async def test_an_idempotency_key_over_the_limit_returns_400(api: Api) -> None:
    assert (await api.ask("POST", "/orders/7/create", key="k" * 65)).status == 400


async def test_without_a_leader_only_stale_reads_are_answered(api: Api) -> None:
    await api.ask("POST", "/orders/7/create")
    api.group.set_available(False)
    for method, target in (("POST", "/orders/7/pay"), ("GET", "/orders/7")):
        answer = await api.ask(method, target)
        assert answer.status == HTTPStatus.SERVICE_UNAVAILABLE
        assert answer.headers["Retry-After"] == "1"
    assert (await api.ask("GET", "/orders/7?stale=1")).body["state"] == "new"


async def test_a_request_without_an_answer_can_be_repeated_with_the_same_key(api: Api) -> None:
    api.group.lose_next_answer()
    lost = await api.ask("POST", "/orders/7/create", key="k")
    assert lost.status == HTTPStatus.GATEWAY_TIMEOUT
    assert "same Idempotency-Key" in lost.body["hint"]
    assert (await api.ask("POST", "/orders/7/create", key="k")).body["state"] == "new"
    assert (await api.ask("POST", "/orders/7/create")).status == HTTPStatus.CONFLICT


async def test_with_redirect_a_follower_returns_the_address_of_the_leader(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def propose(command: bytes, *, forward: bool, **options: object) -> bytes:
        assert not forward
        raise NotLeader()

    monkeypatch.setattr(api.group, "propose", propose)
    answer = await api.ask("POST", "/orders/7/create?redirect=1")
    assert answer.status == HTTPStatus.TEMPORARY_REDIRECT
    assert answer.headers["Location"] == "http://h:2/orders/7/create"


async def test_a_restored_machine_has_the_same_state(api: Api) -> None:
    await api.ask("POST", "/orders/7/create")
    after = Orders()
    api.group.restart(after)
    assert after.snapshot() == api.orders.snapshot()


@pytest.mark.parametrize("raw", [b"nonsense\r\n\r\n", b"GET /\r\n\r\n", b"x" * 40_000])
async def test_a_malformed_request_returns_400(raw: bytes) -> None:
    async def handler(request: Request) -> Response:
        raise AssertionError("the handler was called")

    address = free_address()
    async with await serve_http(address, handler):
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(raw)
        assert (await reader.readline()).startswith(b"HTTP/1.1 400 ")
        writer.close()


def test_an_encoded_plan_decodes_to_the_same_plan() -> None:
    plan: Plan = {"a": Addresses("h:1", "h:2"), "b": Addresses("[::1]:3", "h:4")}
    assert decode_plan(encode_plan(plan)) == plan


@pytest.mark.cluster
@pytest.mark.slow
def test_the_demo_runs_with_real_nodes(tmp_path: Path) -> None:
    lines: list[str] = []
    run_demo(tmp_path, lines.append)
    assert any("409" in line for line in lines)
    assert "all three nodes have checksum" in lines[-1]


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plan]:
    plan = local_plan()
    with running(tmp_path_factory.mktemp("orders"), plan):
        yield plan


@pytest.mark.cluster
def test_the_commands_in_the_readme_print_what_it_shows(served: Plan) -> None:
    consoles = [example for example in examples(README) if example.language == "console"]
    assert len(consoles) == 3
    for command, shown in (step for console in consoles for step in console.commands):
        for number, each in enumerate(served.values(), start=1):
            command = command.replace(f"127.0.0.1:808{number}", each.http)
        result = subprocess.run(
            ["bash", "-c", command], env=os.environ, capture_output=True, text=True, timeout=60
        )
        assert result.returncode == 0, command
        if shown:
            assert result.stdout == shown, command


@pytest.mark.cluster
def test_a_follower_redirects_to_the_leader_on_request(served: Plan) -> None:
    leader = str(ask(served["a"].http, "GET", "/status").body["leader"])
    follower = next(name for name in served if name != leader)
    answer = ask(served[follower].http, "POST", "/orders/9/create?redirect=1")
    assert answer.status == HTTPStatus.TEMPORARY_REDIRECT
    assert answer.headers["Location"] == f"http://{served[leader].http}/orders/9/create"
    assert ask(served[leader].http, "POST", "/orders/9/create?redirect=1").status == 200
