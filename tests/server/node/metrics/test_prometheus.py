"""The metrics, the alert rules and the dashboard, checked by a real Prometheus."""

import asyncio
import json
import math
import os
import re
import shutil
import subprocess
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from urllib.parse import urlencode

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from quorumlog import AsyncClient, ClientMetrics, UnknownTopic
from quorumlog._base.runtime.budgets import Budgets
from quorumlog.protocol import wire_errors
from quorumlog.server.node import memory_total
from quorumlog.server.node.metrics.families import CATALOG
from quorumlog.testing.ports import reserve_port, text_of
from support.certificates import Issuer, settings_of
from support.command_line import succeed
from support.partition_transactions import Writer
from support.scrapes import get, node_in, scrape, three_nodes
from support.waiting import until

MONITORING = Path(__file__).parents[4] / "monitoring"
RULES, RULE_TESTS = MONITORING / "alerts.yml", Path(__file__).with_name("alerts_test.yml")
ALERTS = re.findall(r"- alert: (\w+)", RULES.read_text())
QUERIES = [
    target["expr"]
    for panel in json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    for target in panel.get("targets", ())
]
SELECTOR = r"\b((?:quorumlog|process)_\w+)(\{[^}]*\})?"

needs_prometheus = pytest.mark.skipif(
    not (shutil.which("promtool") and shutil.which("prometheus")),
    reason="needs the package prometheus",
)


def promtool(*arguments, stdin=""):
    done = subprocess.run(["promtool", *arguments], input=stdin, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


async def use_everything(client):
    await client.create_topic("t", partitions=3, exist_ok=True)
    async with client.producer("t") as producer:
        await producer.send_many([b"value"] * 10)
    async with (
        client.consumer("t", group="g", auto_commit_s=None) as consumer,
        client.queue("t", "q") as queue,
    ):
        await consumer.commit(await anext(consumer))
        await (await anext(queue)).reject("bad")
    await client.commit_checkpoint("t", "c", {0: 0})
    async with client.lock("lock"):
        with suppress(UnknownTopic):
            await client.describe_topic("missing")


async def leave_erasure_stuck(client):
    """That metric has a series only while a partition is stuck."""
    config = {"local_retention_bytes": 65_536, "segment_bytes": 65_536}
    await client.create_topic("uploaded", config=config)

    async def has_objects():
        async with client.producer("uploaded") as producer:
            await producer.send(os.urandom(20_000), key=b"key")
        return (await client.describe_topic("uploaded", usage=True)).object_bytes

    await until(has_objects)
    compacted = {"cleanup": "compact", "local_retention_bytes": -1}
    await client.alter_topic("uploaded", config=compacted, force=True)


async def leave_transaction_open(client, nodes):
    """Only a topic that has had a transaction has the metrics about them."""
    await client.create_topic("transactional", replicas=1)
    await client.fetch("transactional", 0)
    [partition] = (await client.describe_topic("transactional")).partitions
    [leader] = [node._broker for node in nodes if node._broker.node_id == partition.replicas[0]]
    await Writer(leader, 1, "transactional").send(b"open")


def test_rules_and_dashboard_name_only_metrics_labels_and_reasons_that_exist():
    labels = {}
    for family in CATALOG:
        for suffix in ("_bucket", "_count") if family.kind == "histogram" else ("",):
            labels[family.name + suffix] = {*family.labels, "job", "instance"}
        if family.kind == "histogram":
            labels[family.name + "_bucket"].add("le")
    for name, matchers in re.findall(SELECTOR, "\n".join([RULES.read_text(), *QUERIES])):
        assert set(re.findall(r'(\w+)[=!]~?"', matchers)) <= labels[name], name
    (reasons,) = re.findall(r'reason=~"(.*?)"', RULES.read_text())
    assert set(reasons.split("|")) <= set(wire_errors._BY_REASON)


@needs_prometheus
@pytest.mark.slow
def test_each_alert_fires_when_it_should_and_not_otherwise():
    promtool("check", "rules", "--lint=all", "--lint-fatal", RULES)
    promtool("test", "rules", RULE_TESTS)
    cases = set(re.findall(r"alertname: (\w+)\s+exp_alerts:( \[\])?", RULE_TESTS.read_text()))
    assert cases == {(alert, silent) for alert in ALERTS for silent in ("", " []")}


@pytest.mark.long
@needs_prometheus
async def test_promtool_accepts_the_metrics_of_a_node_and_of_a_client(tmp_path):
    registry = CollectorRegistry()
    registry.register(metrics := ClientMetrics())
    async with (
        node_in(tmp_path, name='a"\\\n') as node,
        AsyncClient(node.address, metrics=metrics) as client,
    ):
        await use_everything(client)
        promtool("check", "metrics", stdin=(await scrape(node)).text)
    promtool("check", "metrics", stdin=generate_latest(registry).decode())


@asynccontextmanager
async def prometheus_for(nodes, directory):
    """Run a Prometheus that scrapes ``nodes``. Returns a function that calls its API."""
    targets = [{"targets": [node.http_address for node in nodes]}]
    configuration = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "quorumlog", "static_configs": targets}],
    }
    (directory / "prometheus.yml").write_text(json.dumps(configuration))
    with reserve_port() as reserved:
        address = text_of(reserved.getsockname())
        process = await asyncio.create_subprocess_exec(
            "prometheus",
            f"--config.file={directory / 'prometheus.yml'}",
            f"--storage.tsdb.path={directory / 'series'}",
            f"--web.listen-address={address}",
            "--log.level=warn",
        )

        async def is_ready():
            with suppress(OSError):
                return (await get(address, "/-/ready"))[0] == 200

        async def call(path, **parameters):
            status, body = await get(address, f"/api/v1/{path}?{urlencode(parameters)}")
            assert status == 200, (parameters, body)
            return json.loads(body)["data"]

        try:
            await until(is_ready)
            yield call
        finally:
            process.kill()
            await process.wait()


@needs_prometheus
@pytest.mark.cluster
@pytest.mark.slow
async def test_every_query_has_data_from_a_real_cluster(tmp_path, monkeypatch):
    # Only a node with a process of its own has a memory limit.
    monkeypatch.setattr(memory_total, "Budgets", lambda total_bytes, _: Budgets(total_bytes, 2**40))
    tls = settings_of(Issuer(tmp_path / "certs").node)
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    async with (
        three_nodes(tmp_path, tls_mode="accept", object_storage=str(bucket), **tls) as nodes,
        AsyncClient(*(node.address for node in nodes)) as client,
        prometheus_for(nodes, tmp_path) as call,
    ):

        async def has_data(query):
            for name, value in (
                ("$job", "quorumlog"),
                ("$instance", ".+"),
                ("$__rate_interval", "1m"),
            ):
                query = query.replace(name, value)
            found = (await call("query", query=query))["result"]
            return any(not math.isnan(float(each["value"][1])) for each in found)

        async def rules():
            return (await call("rules"))["groups"][0]["rules"]

        async def active():
            return {rule["name"] for rule in await rules() if rule["alerts"]}

        await client.permissions.create_token("shop")
        await leave_erasure_stuck(client)
        await client.create_topic("guarded", config={"loss_guard": True})
        await leave_transaction_open(client, nodes)
        backup = "cluster", "backup", str(tmp_path / "backups")
        await asyncio.to_thread(succeed, [nodes[0].address], *backup)
        # A healthy cluster has none of the errors that the rule selects.
        selectors = re.findall(SELECTOR, RULES.read_text())
        missing = [*QUERIES, *(name + rest * ("reason" not in rest) for name, rest in selectors)]
        for _ in range(40):
            await use_everything(client)
            if not (missing := [query for query in missing if not await has_data(query)]):
                break
            await asyncio.sleep(1)
        assert missing == []
        assert [rule["health"] for rule in await rules()] == ["ok"] * len(ALERTS)

        async def has_noticed():
            expected = {"QuorumlogNodeDown", "QuorumlogUnderReplicated", "QuorumlogDeadLetters"}
            return expected <= await active()

        async def are_all_up():
            return "QuorumlogNodeDown" not in await active()

        await until(are_all_up)  # a scrape that takes over a second makes the alert pending
        await nodes[2].close()
        await until(has_noticed)
