"""What a node spends on the permissions of one request. This takes a few seconds.

The checks run in a loop inside a real gRPC call, because reading its metadata is a part of them.
"""

import asyncio
import statistics
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import grpc

from bench.figures import Figure, Scale, in_turns
from quorumlog import Rule, Tls
from quorumlog.api.serving.grpc_caller import CALL_DETAILS, GrpcCaller
from quorumlog.broker.access.call_rules import rule_of
from quorumlog.broker.access.checked_call import CheckedCall
from quorumlog.broker.access.gate import Gate
from quorumlog.broker.metadata.state import MetadataState
from quorumlog.net.channels import listen_at, open_channel
from quorumlog.net.tls.authority import Authority
from quorumlog.net.tls.certificates import Certificates, NodeCertificates
from quorumlog.permissions.policy import Policy
from quorumlog.permissions.tokens import Token, bearer, digest_of, new_secret
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol._pb import table_pb2

_CHECKS: Final = 20_000
_RULES: Final = 1000
_LIFETIME_MS: Final = 3_600_000
_LOG: Final = "/quorumlog.v1.Log/"
_TABLES: Final = "/quorumlog.tables.v1.Tables/"

Check = Callable[[Gate, Any], Callable[[], object]]
"""Takes the context of a call, and returns what a node does for each request."""


def _in_stream(method: str, request: Any) -> Check:
    def prepare(gate: Gate, context: Any) -> Callable[[], object]:
        check = CheckedCall(gate, method, rule_of(method), GrpcCaller(context, method)).check
        return lambda: check(request)

    return prepare


def _in_own_call(method: str, request: Any) -> Check:
    def prepare(gate: Gate, context: Any) -> Callable[[], object]:
        rule = rule_of(method)
        details = SimpleNamespace(method=method, invocation_metadata=context.invocation_metadata())

        def check() -> object:
            CALL_DETAILS.set(details)
            return CheckedCall(gate, method, rule, GrpcCaller(context, method)).check(request)

        return check

    return prepare


def measure_permissions(directory: Path, scale: Scale) -> list[Figure]:
    return asyncio.run(_measure(directory, scale))


async def _measure(directory: Path, scale: Scale) -> list[Figure]:
    authority, lifetime = Authority(directory), timedelta(milliseconds=_LIFETIME_MS)
    node = authority.issue("node", ("127.0.0.1",), lifetime)
    client = authority.issue("billing", (), lifetime)
    secret = new_secret()
    gates = _gate(secret), Gate()
    produce = pb.ProduceRequest(topic="orders")
    put = table_pb2.WriteRequest(table="settings")
    put.commands.add().transaction.changes.add(key="key", value=b"value")
    get = table_pb2.GetRequest(table="settings")
    rows = [
        ("A batch of a producer", secret, _in_stream(_LOG + "ProduceStream", produce)),
        ("A read of a table", secret, _in_stream(_TABLES + "GetStream", get)),
        ("A write to a table", secret, _in_stream(_TABLES + "WriteStream", put)),
        ("A call of its own, with a token", secret, _in_own_call(_LOG + "Produce", produce)),
        ("A call of its own, with a certificate", "", _in_own_call(_LOG + "Produce", produce)),
    ]
    figures = []
    for what, token, check in rows:
        on_us, off_us = await _in_call(
            node,
            client,
            token,
            partial(_costs_us, check, gates, scale),
        )
        figures.append(
            Figure(
                what,
                f"TLS, {_RULES:,} rules",
                f"{on_us:.2f} µs of CPU time",
                f"{off_us:.2f} µs with permissions off",
                "<= 2 µs",
            )
        )
    return figures


def _gate(secret: str) -> Gate:
    rules = [Rule(f"team-{number}", "read", f"topic:{number}.*") for number in range(_RULES - 2)]
    rules += [Rule("billing", "write", "topic:orders"), Rule("billing", "all", "table:set*")]
    now_ms = time.time_ns() // 1_000_000
    token = Token("billing", "billing", now_ms, now_ms + _LIFETIME_MS)
    metadata = MetadataState()
    metadata.policy = Policy(True, frozenset(rules), {digest_of(secret): token})
    return Gate(metadata)


def _costs_us(check: Check, gates: Sequence[Gate], scale: Scale, context: Any) -> list[float]:
    count = scale.count(_CHECKS)

    def cost_us(gate: Gate) -> float:
        once = check(gate, context)
        started_s = time.thread_time()
        for _ in range(count):
            once()
        return (time.thread_time() - started_s) * 1e6 / count

    costs_us = in_turns(scale.repeats, *(partial(cost_us, gate) for gate in gates))
    return [statistics.median(each) for each in costs_us]


async def _in_call(
    node: Tls, client: Tls, token: str, measure: Callable[[Any], list[float]]
) -> list[float]:
    """Return the result of ``measure`` for the context of a call with TLS."""
    results: list[float] = []

    async def answer(request: bytes, context: Any) -> bytes:
        results.extend(measure(context))
        return b""

    endpoint = listen_at("127.0.0.1:0", "listen", NodeCertificates(node))
    handler = {"Measure": grpc.unary_unary_rpc_method_handler(answer)}
    endpoint.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("b", handler)])
    await endpoint.start()
    try:
        address = f"127.0.0.1:{endpoint.port}"
        async with open_channel(address, certificates=Certificates(client)) as channel:
            await channel.unary_unary("/b/Measure")(b"", metadata=bearer(token))
    finally:
        await endpoint.stop(0)
    return results
