"""The command line of backups of a cluster."""

import asyncio
import json
from datetime import UTC, datetime

import pytest

from backups.cluster.test_golden import save
from quorumlog.backups.cluster.taking.backup import Options
from quorumlog.cli.backups import cluster_backup
from quorumlog.cli.connect import CliContext
from quorumlog.cli.main import run
from quorumlog.errors import Unavailable, WrongCluster
from support.cluster_backups import at_a_site
from support.virtual_time import simulated


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("cluster backup no/mount", 2, "is not a folder"),
        ("cluster backup here --every 5", 2, "is not a duration"),
        ("cluster backup here --keep 0d", 2, "is not a duration"),
        ("cluster backup ftp://host/x", 2, "must be a folder, or begin with"),
        ("cluster backups missing", 2, "is not a folder"),
        ("cluster restore here new", 1, "has no complete cluster backup"),
        ("cluster restore here . ", 1, "is not empty"),
        ("cluster restore here new --plan x", 2, "plan is not valid"),
        ("cluster restore here new --plan x --nodes 3", 2, "--plan excludes"),
        ("cluster restore here new --at noon", 2, "is not a time"),
        ("topic restore orders here --backup x", 1, "has no backup x"),
    ],
)
def test_a_wrong_command_says_why_and_leaves_nothing(
    tmp_path, monkeypatch, capsys, line, code, text
):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path)
    assert run(line.split()) == code
    assert text in capsys.readouterr().err
    assert [each.name for each in tmp_path.rglob("*")] == ["here"]


def test_the_list_names_a_damaged_manifest_and_fails(tmp_path, capsys):
    (tmp_path / "backups").mkdir()
    (tmp_path / "backups" / "20261228T084950Z-77cefc.json.gz").write_bytes(b"damage")
    (tmp_path / "backups" / "20269999T999999Z-77cefc.json.gz").write_bytes(b"not of a backup")
    assert run(["cluster", "backups", str(tmp_path)]) == 1
    assert capsys.readouterr().out.splitlines()[1].endswith("damaged")
    assert run(["cluster", "backups", str(tmp_path), "--json"]) == 1
    assert len(json.loads(capsys.readouterr().out)["backups"]) == 1


@simulated
async def test_a_schedule_repeats_a_failed_backup_soon_and_ends_at_a_wrong_location(monkeypatch):
    outcomes, calls = [Unavailable("away"), None, None, WrongCluster("another")], []

    async def back_up(context, archive, options):
        calls.append((round(asyncio.get_running_loop().time()), options.is_full))
        await asyncio.sleep(10)
        if error := outcomes.pop(0):
            raise error

    monkeypatch.setattr(cluster_backup, "_back_up", back_up)
    with pytest.raises(WrongCluster):
        await cluster_backup._back_up_every(900, CliContext(), None, Options(is_full=True))
    assert calls == [(0, True), (70, True), (970, False), (1870, False)]


@at_a_site
async def write_backups_around_a_purge(site, folder, moments):
    await site.client.create_topic("orders")
    await site.send("orders", b"one")
    await site.back_up()
    await site.send("orders", b"two")
    moments.append(await site.moment())
    await site.client.alter_cluster(keep_deleted_s=0)
    await site.client.delete_topic("orders")
    await site.back_up()
    save(site, folder)


def test_a_restore_that_goes_back_says_so_first_and_is_no_plain_success(tmp_path, capsys):
    moments = []
    write_backups_around_a_purge(folder=tmp_path / "b", moments=moments)
    at = f"--at={datetime.fromtimestamp(moments[0] / 1000, UTC).isoformat()}"
    restore = ["cluster", "restore", str(tmp_path / "b"), at, "--json"]
    assert run([*restore, str(tmp_path / "first")]) == 1
    printed = capsys.readouterr()
    assert "orders/0: goes back to" in printed.err
    assert json.loads(printed.out)["complete"] is False
    assert (tmp_path / "first" / "node.json").exists()
    assert run([*restore, str(tmp_path / "second"), "--allow-missing"]) == 0
