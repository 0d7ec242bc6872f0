"""The audit log has each administrative call, and stays bounded under a flood of refusals."""

import asyncio
import json
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from quorumlog import AsyncClient, ConfigError, PermissionDenied, TopicExists
from quorumlog._shared.permissions.answers import Identity
from quorumlog._shared.permissions.tokens import digest_of
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.access import audit
from quorumlog.server.access.audit import MAX_DENIALS, MAX_DENIALS_OF_ONE, AuditLog
from quorumlog.testing import MemoryNode
from support.permissions import token_for, token_settings, turn_on


def records_in(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


class HeldWorker:
    def __init__(self):
        self.may_run = asyncio.Event()

    async def run(self, work):
        await self.may_run.wait()
        return work()


async def test_the_file_has_changes_and_refusals_without_secrets(tmp_path):
    path = tmp_path / "audit.log"
    async with MemoryNode(audit_log=path, **token_settings(tmp_path)) as node:
        async with AsyncClient(node.address) as first:
            secret = await turn_on(first)
        async with AsyncClient(node.address, token=secret) as operator:
            await operator.create_topic("orders")
            with suppress(TopicExists):
                await operator.create_topic("orders")
            await operator.list_topics()
            tokens = [await token_for(operator, "shop"), "qlt_unknown"]
        for token in tokens:
            async with AsyncClient(node.address, token=token) as client:
                with pytest.raises(PermissionDenied):
                    await client.create_topic("orders")
    records = records_in(path)
    assert [
        (each["call"].rpartition("/")[2], each.get("principal"), each["outcome"])
        for each in records
    ] == [
        ("CreateToken", "anonymous", "OK"),
        ("AddRules", "anonymous", "OK"),
        ("SetEnabled", "anonymous", "OK"),
        ("CreateTopic", "ops", "OK"),
        ("CreateTopic", "ops", "TOPIC_EXISTS"),
        ("CreateToken", "ops", "OK"),
        ("CreateTopic", "shop", "PERMISSION_DENIED"),
        ("CreateTopic", None, "UNAUTHENTICATED"),
    ]
    assert (records[3]["token"], records[3]["request"]["name"]) == ("ops", "orders")
    assert (records[6]["operation"], records[6]["resource"]) == ("create", "topic:orders")
    assert all("127.0.0.1" in each["address"] for each in records)
    for hidden in (secret, *tokens):
        assert hidden not in path.read_text()
        assert digest_of(hidden) not in path.read_text()
    assert path.stat().st_mode & 0o077 == 0


async def test_a_request_to_scavenge_has_one_record_however_long_it_waits(tmp_path):
    path = tmp_path / "audit.log"
    async with (
        MemoryNode(audit_log=path, **token_settings(tmp_path)) as node,
        AsyncClient(node.address) as client,
    ):
        await client.create_topic("prices", cleanup="compact")
        await client.scavenge_topic("prices")
    done = (each for each in records_in(path) if each["outcome"] == "OK")
    calls = [each["call"].rpartition("/")[2] for each in done]
    assert calls == ["CreateTopic", "Scavenge"]


async def test_without_permissions_or_a_file_only_changes_of_permissions_are_logged():
    async with MemoryNode() as node, AsyncClient(node.address) as client:
        with capture_logs() as logs:
            await client.create_topic("orders")
            await client.permissions.create_token("first")
    (line,) = [each for each in logs if each["event"].startswith("audit")]
    assert line["request"] == {"name": "first", "principal": "first", "ttl_ms": "7776000000"}


async def test_a_flood_of_refusals_is_counted_and_hides_nothing_else():
    log, error = AuditLog(), PermissionDenied("no")
    with capture_logs() as logs:
        for _ in range(5000):
            log.denied("/call", None, "here", error)
        for number in range(200):
            log.denied("/call", Identity(f"user-{number}", "token"), "here", error)
        log.called("/call", None, "here", pb.DeleteTopicRequest(name="orders"), "OK")
        await log.close()
    assert [each["event"] for each in logs] == [
        *["audit_denial"] * MAX_DENIALS,
        *("audit_call", "audit_records_omitted"),
    ]
    assert logs[MAX_DENIALS_OF_ONE]["principal"] == "user-0"
    assert logs[-1]["denials"] == 5200 - MAX_DENIALS


async def test_lines_that_a_disk_does_not_take_are_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(audit, "_MAX_UNWRITTEN", 10)
    path, worker = tmp_path / "later" / "audit.log", HeldWorker()
    log = AuditLog((str(path), worker))
    with capture_logs() as logs:
        for _ in range(25):
            log.called("/call", None, "here", pb.DeleteTopicRequest(), "OK")
        worker.may_run.set()
        await log._writing
    assert [each["event"] for each in logs] == ["audit_log_not_written"]
    path.parent.mkdir()
    await log.close()
    records = records_in(path)
    assert [sum(each.get(name, 0) for each in records) for name in ("calls", "unwritten")] == [
        15,
        10,
    ]


async def test_a_node_does_not_start_without_its_audit_log(tmp_path):
    with pytest.raises(ConfigError, match=r"audit_log .* cannot be written"):
        await MemoryNode(audit_log=tmp_path / "missing" / "audit.log").__aenter__()
