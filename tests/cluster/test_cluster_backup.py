"""The commands for backups of a cluster, with real processes and a real S3 server."""

import json
import os
import time
from contextlib import ExitStack
from datetime import UTC, datetime
from itertools import count

import obstore
import pytest

from quorumlog import Client, PermissionDenied, Rule
from support.command_line import run, start, succeed, succeed_json
from support.machines import Machine
from support.permissions import token_settings
from support.s3_server import running_s3
from support.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ORDERS = [b"secret %d " % number + os.urandom(20_000) for number in range(1000)]


def machines_in(directory, stack, expect, settings):
    directory.mkdir()
    machines = [Machine(directory, f"node-{number}") for number in (1, 2, 3)]
    for each in machines:
        stack.callback(each.kill)
        each.configure(machines, expect, **settings)
    return machines, [each.listen for each in machines]


def start_all(machines):
    for each in machines:
        each.start()
    for each in machines:
        each.wait_serving()


def records_of(client, topic):
    with client.consumer(topic, start=0, follow=False) as consumer:
        return [(each.offset, each.timestamp_ms, each.value) for each in consumer]


def test_an_encrypted_cluster_is_backed_up_to_s3_and_restored_onto_three_nodes(
    tmp_path, monkeypatch
):
    keys, audit = str(tmp_path / "keys.toml"), tmp_path / "audit.jsonl"
    succeed([], "log", "new-key", keys)
    settings = {"keys": keys, "audit_log": str(audit), **token_settings(tmp_path)}
    with ExitStack() as stack:
        s3 = stack.enter_context(running_s3())
        proxy, url, requests = stack.enter_context(s3.proxy()), s3.new_url(), count()
        proxy.fault = lambda method, path: {3: 503, 7: "lose"}.get(next(requests) % 10)
        for name, value in s3.environment(proxy.port).items():
            monkeypatch.setenv(name, value)
        old, servers = machines_in(tmp_path / "old", stack, 3, settings)
        start_all(old)
        with Client(*servers, token="") as client:
            token, of_shop = map(client.permissions.create_token, ("ops", "shop"))
            client.permissions.add(*Rule.operator("ops"))
            client.permissions.enable()
        for name, secret in (("ops", token), ("shop", of_shop)):
            (tmp_path / name).write_text(secret)
        as_operator = "--token-file", str(tmp_path / "ops")
        backup = "cluster", "backup", url, "--keys", keys

        client = stack.enter_context(Client(*servers, token=token))
        client.create_topic("orders")
        client.table("settings").put("colour", b"red")
        with client.producer("orders") as producer:
            producer.send_many(ORDERS)
        refused = run(servers, *backup, "--token-file", str(tmp_path / "shop"))
        assert "shop may not manage cluster" in refused.stderr
        assert "must be encrypted too" in run(servers, *backup[:3], *as_operator).stderr

        with start(servers, *backup, *as_operator, "--every", "1s", "--json") as schedule:
            try:
                first = json.loads(schedule.stdout.readline())
                old[0].kill()
                with client.producer("orders") as producer:
                    producer.send(b"last")
                expected, at = records_of(client, "orders"), datetime.now(UTC)
                client.delete_topic("orders")
                deleted_ms = time.time() * 1000
                while (last := json.loads(schedule.stdout.readline()))["time_ms"] < deleted_ms:
                    pass
            finally:
                schedule.kill()
        assert first["copied_bytes"] > 20_000_000 > 100_000 > last["copied_bytes"]
        assert "Backups/NoteBackup" in audit.read_text()
        wait_for("the problem", lambda: "BackupTooOld" in repr(client.cluster_status().problems))
        for each in old:
            each.lose()

        listed = succeed_json([], "cluster", "backups", url, "--verify")["backups"]
        assert {first["backup"], last["backup"]} <= {each["backup"] for each in listed}
        store = s3.store(url)
        for each in obstore.list(store).collect():
            assert b"secret" not in obstore.get(store, each["path"]).bytes().to_bytes()

        new, servers = machines_in(tmp_path / "new", stack, 0, settings)
        restore, arguments = ("cluster", "restore", url), ("--keys", keys)
        results = [
            succeed_json([], *restore, str(new[0].data), *arguments, "--nodes=3", f"--at={at}")
        ]
        for machine, plan in zip(new[1:], results[0]["plans"], strict=True):
            results += [succeed_json([], *restore, str(machine.data), *arguments, "--plan", plan)]
        assert len({each["cluster_id"] for each in results}) == 1

        # Two nodes have everything without the first one.
        start_all(new[1:])
        client = stack.enter_context(Client(*servers[1:], token=token))
        assert records_of(client, "orders") == expected
        assert client.table("settings").get("colour").value == b"red"
        with Client(*servers[1:], token=of_shop) as shop, pytest.raises(PermissionDenied):
            shop.delete_topic("orders")
        start_all(new[:1])
        wait_for("no problems", lambda: not client.cluster_status().problems)
        succeed(servers, "topic", "restore", "orders", url, "--as=copy", *arguments, *as_operator)
        assert records_of(client, "copy") == expected
        assert "name another folder" in run(servers, *backup, *as_operator).stderr
