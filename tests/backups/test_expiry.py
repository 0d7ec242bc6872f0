"""A restore names the records that have expired in the backup, and its advice keeps them."""

import asyncio
import re
import shlex
import shutil

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemClock
from quorumlog.cli.main import run
from support.cluster_backups import at_a_site, restore_node

DAY_MS = 86_400_000


@pytest.fixture(scope="module")
def backups(tmp_path_factory):
    root = tmp_path_factory.mktemp("expiry")
    limits = {
        "orders": {"retention_ms": DAY_MS},
        "empty": {"retention_ms": DAY_MS},
        "young": {"retention_ms": 30 * DAY_MS},
        "prices": {"cleanup": "compact"},
    }
    with quorumlog.connect(root / "data", exclusive=True) as client:
        client.table("config").put("mode", b"fast")
        for name, config in limits.items():
            client.create_topic(name, config=config)
            with client.producer(name) as producer:
                producer.send_many([] if name == "empty" else [(b"key", b"value")])
    quorumlog.back_up_node(root / "data", root / "node")
    assert (
        run(["cluster", "backup", f"{root}/cluster", f"--server=file:{root}/data?exclusive=1"]) == 0
    )
    return root


def commands_in(text):
    return [shlex.split(each) for each in re.findall("`quorumlog (.*?)`", text)]


@pytest.mark.long
@pytest.mark.parametrize(
    "line",
    [
        "restore {}/node {}",
        "cluster restore {}/cluster {}",
        "topic restore orders {}/cluster --server file:{}?exclusive=1",
    ],
)
def test_the_advice_keeps_expired_records(backups, tmp_path, monkeypatch, capsys, line):
    assert run(line.format(backups, tmp_path / "at-once").split()) == 0
    assert "expired" not in capsys.readouterr().err
    wall_ms = SystemClock.wall_ms
    monkeypatch.setattr(SystemClock, "wall_ms", lambda clock: wall_ms(clock) + 2 * DAY_MS)
    target, is_topic = tmp_path / "new", line.startswith("topic")
    assert run(line.format(backups, target).split()) == 0
    printed = capsys.readouterr().err
    assert "orders: retention deletes its records from before" in printed
    assert re.findall(r"note: (\w+):", printed) == ["orders", "prices"][: 2 - is_topic]

    shutil.rmtree(target)
    assert run(*commands_in(printed)) == 0
    name = "orders-kept" if is_topic else "orders"
    with quorumlog.connect(target, exclusive=True) as client:
        assert client.describe_topic(name).config.retention_ms == -1
    for command in commands_in(capsys.readouterr().err):
        assert run([*command, f"--server=file:{target}?exclusive=1"]) == 0
    with quorumlog.connect(target, exclusive=True) as client:
        assert client.describe_topic(name).config.retention_ms == DAY_MS


@pytest.mark.long
@at_a_site(has_bucket=True)
async def test_records_from_object_storage_count_too(site):
    config = {"local_retention_ms": 200, "retention_ms": DAY_MS}
    await site.client.create_topic("orders", config=config)
    await site.send("orders", bytes(300))
    await site.cluster.until(lambda: all(it.origin.base_offset for it in site.logs("orders")))
    await site.back_up()
    await asyncio.sleep(1)
    assert (await site.restore_topic("orders", "copy")).expired == []
    for options in ({}, {"bucket": site.objects}):
        restored, _ = await restore_node(site.archive, **options)  # years later
        assert [each.partition(":")[0] for each in restored.expired] == ["orders"]
