"""Records that have become old in a backup survive its opening, and its restore."""

import asyncio
import re
import shlex

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemClock
from quorumlog.cli.main import run
from quorumlog.eventstore import NewEvent
from quorumlog.local.node import due_work
from quorumlog.server.cleaning import lone_clock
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
        client.backup(root / "copy")
    quorumlog.back_up_node(root / "data", root / "node")
    assert (
        run(["cluster", "backup", f"{root}/cluster", f"--server=file:{root}/data?exclusive=1"]) == 0
    )
    return root


def commands_in(text):
    return [shlex.split(each) for each in re.findall("`quorumlog (.*?)`", text)]


@pytest.fixture
def pass_days(monkeypatch):
    """Let days pass, which the node of a directory believes as if its machine had kept running."""
    monkeypatch.setattr(lone_clock, "_gaps_until", lambda *_: [])

    def pass_days(days):
        wall_ms = SystemClock.wall_ms
        monkeypatch.setattr(SystemClock, "wall_ms", lambda it: wall_ms(it) + int(days * DAY_MS))

    return pass_days


def orders_after_a_run(path):
    """Count the orders before and after the retention with which a node ends."""
    counts = []
    for mode in ("rw", "ro"):
        with quorumlog.connect(path, mode=mode, exclusive=True) as client:
            counts.append(len(list(client.consumer("orders", follow=False))))
    return counts


def contents_of(directory):
    return {each: each.is_file() and each.read_bytes() for each in directory.rglob("*")}


RESTORES = ["restore {}/node {}", "restore {}/copy {}", "cluster restore {}/cluster {}"]


@pytest.mark.long
@pytest.mark.parametrize("line", RESTORES)
def test_the_age_of_restored_records_counts_from_the_first_start(
    backups, tmp_path, pass_days, capsys, monkeypatch, line
):
    monkeypatch.setattr(due_work, "TURNS_S", 600.0)
    pass_days(5)
    assert run(line.format(backups, tmp_path / "new").split()) == 0
    assert "orders: retention keeps its restored records at least until" in capsys.readouterr().err
    pass_days(5)
    assert orders_after_a_run(tmp_path / "new") == [1, 1]
    pass_days(0.9)
    assert orders_after_a_run(tmp_path / "new") == [1, 1]
    assert run(["cluster", "status", f"--server=file:{tmp_path}/new?exclusive=1"]) == 0
    assert "the age of restored records counts from the restore" in capsys.readouterr().out
    pass_days(0.2)
    assert orders_after_a_run(tmp_path / "new")[1] == 0


@pytest.mark.long
@pytest.mark.parametrize(
    "line", [*RESTORES[::2], "topic restore orders {}/cluster --server file:{}?exclusive=1"]
)
def test_keep_expired_turns_limits_off_until_the_printed_command(
    backups, tmp_path, pass_days, capsys, line
):
    assert run(line.format(backups, tmp_path / "at-once").split()) == 0
    assert "note" not in capsys.readouterr().err
    pass_days(2)
    target, is_topic = tmp_path / "new", line.startswith("topic")
    if is_topic:
        assert run(line.format(backups, target).split()) != 0
        assert "add --keep-expired" in capsys.readouterr().err
    assert run([*line.format(backups, target).split(), "--keep-expired"]) == 0
    printed = capsys.readouterr().err
    assert re.findall(r"note: (\w+):", printed) == ["orders", "prices"][: 2 - is_topic]
    with quorumlog.connect(target, exclusive=True) as client:
        assert client.describe_topic("orders").config.retention_ms == -1
    for command in commands_in(printed):
        assert run([*command, f"--server=file:{target}?exclusive=1"]) == 0
    with quorumlog.connect(target, exclusive=True) as client:
        assert client.describe_topic("orders").config.retention_ms == DAY_MS


@pytest.mark.parametrize("exclusive", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_opening_the_copy_of_a_directory_changes_nothing(backups, pass_days, exclusive):
    before = contents_of(backups / "copy")
    pass_days(5)
    with quorumlog.connect(backups / "copy", exclusive=exclusive) as client:
        assert len(list(client.consumer("orders", follow=False))) == 1
        assert client.table("config").get("mode").value == b"fast"
        with pytest.raises(quorumlog.PermissionDenied, match="quorumlog restore"):
            client.table("config").put("mode", b"slow")
    assert contents_of(backups / "copy") == before


@pytest.mark.parametrize("name", ["copy", "node"])
async def test_no_node_starts_in_a_backup(backups, name):
    before = contents_of(backups / name)
    addresses = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0"}
    with pytest.raises(quorumlog.UnusableDirectory, match=f"quorumlog restore {backups / name}"):
        async with quorumlog.Node(quorumlog.NodeConfig(data_dir=str(backups / name), **addresses)):
            pass
    assert contents_of(backups / name) == before


def test_the_backup_of_a_node_is_no_directory_and_no_log(backups):
    before = contents_of(backups / "node")
    with (
        pytest.raises(quorumlog.UnusableDirectory, match="quorumlog restore"),
        quorumlog.connect(backups / "node", exclusive=True) as client,
    ):
        client.list_topics()
    for opening in (quorumlog.open, quorumlog.open_tables):
        with pytest.raises(quorumlog.UnusableDirectory, match="quorumlog restore"):
            opening(backups / "node")
    assert contents_of(backups / "node") == before


@pytest.fixture
def log_backup(tmp_path):
    with quorumlog.open_event_store(tmp_path / "log", segment_bytes=1024) as store:
        for number in range(20):
            store.append("s", NewEvent("x" * 200 + str(number), "A"))
    quorumlog.backup(tmp_path / "log", tmp_path / "backup")
    return tmp_path / "backup"


def test_opening_the_backup_of_a_log_changes_nothing(log_backup, pass_days):
    before = contents_of(log_backup)
    pass_days(5)
    limits = {"retention_ms": 1, "retention_records": 1, "compaction": quorumlog.Compaction()}
    with quorumlog.open(log_backup, **limits) as log:
        log.housekeep()
        for write in (lambda: log.append(b"more"), lambda: log.delete_before(5)):
            with pytest.raises(quorumlog.PermissionDenied, match="quorumlog restore"):
                write()
        assert len(list(log.read())) == 20
    with quorumlog.open_event_store(log_backup) as store:
        for write in (lambda: store.append("s", NewEvent(1, "A")), store.scavenge):
            with pytest.raises(quorumlog.PermissionDenied):
                write()
        assert len(list(store.load("s"))) == 20
    with pytest.raises(quorumlog.UnusableDirectory, match="is a backup"):
        quorumlog.open_tables(log_backup)
    assert contents_of(log_backup) == before


async def test_asyncio_cannot_write_to_the_backup_of_a_log(log_backup):
    async with quorumlog.open_async(log_backup) as log:
        with pytest.raises(quorumlog.PermissionDenied):
            await log.append(b"more")
    async with quorumlog.open_event_store_async(log_backup) as store:
        with pytest.raises(quorumlog.PermissionDenied):
            await store.append("s", NewEvent(1, "A"))


def test_a_backup_that_has_become_a_log_stays_writable(log_backup):
    manifest = (log_backup / "backup.json").rename(log_backup.with_name("manifest"))
    with quorumlog.open(log_backup) as log:  # as earlier releases open it
        log.append(b"first")
    manifest.rename(log_backup / "backup.json")
    with quorumlog.open(log_backup) as log:
        assert log.append(b"second") == 21


def test_the_age_in_a_restored_log_counts_from_its_first_use(log_backup, pass_days):
    restored = log_backup.with_name("restored")
    quorumlog.restore(log_backup, restored)
    for days, is_kept in ((5, True), (0.01, True), (0.02, False)):
        pass_days(days)
        with quorumlog.open(restored, retention_ms=DAY_MS // 48) as log:
            assert (log.housekeep().start_offset == 0) == is_kept


@pytest.mark.parametrize("content", [b"\0" * 13, b"\xff", b"9" * 400, None])
def test_a_damaged_mark_of_a_restore_deletes_nothing(log_backup, pass_days, content):
    restored = log_backup.with_name("log-2")
    quorumlog.restore(log_backup, restored)
    if content is None:
        (restored / "restored").unlink()
        (restored / "restored").mkdir()  # so it can be neither read nor replaced
    else:
        (restored / "restored").write_bytes(content)
    pass_days(5)
    with quorumlog.open(restored, retention_ms=DAY_MS // 48) as log:
        assert log.housekeep().start_offset == 0


def test_the_draft_of_the_mark_is_no_foreign_file(log_backup, capsys):
    restored = log_backup.with_name("log-2")
    quorumlog.restore(log_backup, restored)
    (restored / "restored.new").touch()
    assert run(["log", "verify", str(restored)]) == 0
    assert "a temporary file that a crash left" in "".join(capsys.readouterr())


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
