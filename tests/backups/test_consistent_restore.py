"""A restore brings partitions that were copied at different times to a state of the cluster.

One node is backed up twice. Each test takes some partitions from the early backup and the others
from the late one, as if two nodes had them.
"""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from operator import methodcaller
from pathlib import Path
from typing import Any

import pytest

from quorumlog import AsyncClient
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog.backups import RestoredNode, back_up_node, restore_node
from quorumlog.backups.copying import copy_node
from quorumlog.backups.manifest import NodeManifest
from quorumlog.backups.selection import Backups
from quorumlog.errors import UnusableDirectory
from quorumlog.replication.commit_publisher import CommitPublisher
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.node import Node
from support.command_line import succeed
from support.waiting import until

COPIERS, READERS, MAIL = (
    "quorumlog-group.copiers",
    "quorumlog-group.readers",
    "quorumlog-queue.mail",
)
DEAD = "inputs.mail.dead-letters"


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[AsyncClient]:
    addresses = {"listen": "127.0.0.1:0", "gossip": "127.0.0.1:0"}
    config = NodeConfig(data_dir=str(directory), retention_interval_ms=100, **addresses)
    async with Node(config) as node, AsyncClient(node.address) as client:
        yield client


async def append(client: AsyncClient, topic: str, *values: bytes) -> None:
    async with client.producer(topic) as producer:
        await producer.send_many(values)


async def values_of(client: AsyncClient, topic: str) -> list[bytes | None]:
    async with client.consumer(topic, start="earliest", follow=False) as consumer:
        return [record.value async for record in consumer]


async def position_of(client: AsyncClient, group: str) -> int:
    return (await client.group(group).describe()).partitions[0].position


async def work(client: AsyncClient, *values: bytes) -> None:
    """Append ``values``, and let every kind of program process them."""
    await append(client, "inputs", *values)
    async with client.consumer("inputs", group="copiers", auto_commit_s=None) as consumer:
        for _ in values:
            async with consumer.transaction() as outputs:
                outputs.append("copies", (await anext(consumer)).value)
    async with client.consumer("inputs", group="readers", auto_commit_s=None) as consumer:
        for _ in values:
            record = await anext(consumer)
            await append(client, "plain", record.value or b"")
        await consumer.commit()
    await client.commit_checkpoint("inputs", "reader", {0: record.offset + 1})
    async with client.queue("inputs", group="mail") as queue:
        for _ in values:
            job = await anext(queue)
            await job.reject("no")

    async def has_all_dead_letters() -> bool:
        return (await values_of(client, DEAD))[-1:] == [values[-1]]

    await until(has_all_dead_letters)
    for value in values:
        await client.append_once("once", {value.decode(): value}, window_s=3600)
        transaction = client.table("accounts").transaction().put("last", value)
        await transaction.put_in(client.table("audit"), "last", value).commit()


async def make_backups(directory: Path) -> None:
    async with running(directory / "node") as client:
        for topic in ("inputs", "copies", "plain", "once"):
            await client.create_topic(topic, partitions=1)
        await client.create_topic("audit", config={"table": True})
        await work(client, b"a", b"b")
        await asyncio.to_thread(back_up_node, directory / "node", directory / "early")
        await work(client, b"c", b"d")
        await client.create_topic("later", partitions=1)
        await client.table("accounts").transaction().append("later", b"x").commit()
    # Tables write their clocks while the node runs, and a restore may leave such a record out.
    await asyncio.to_thread(back_up_node, directory / "node", directory / "late")


@pytest.fixture(scope="module")
def backups(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("backups")
    asyncio.run(make_backups(directory))
    return directory


def edit_manifest(backup: Path, edit: Callable[[dict[str, Any]], object]) -> None:
    manifest = json.loads((backup / "backup.json").read_text())
    edit(manifest)
    (backup / "backup.json").write_text(json.dumps(manifest))


def mixed(
    backups: Path, directory: Path, early: Collection[str], *, is_old: bool = False
) -> list[Path]:
    """Backups whose newest copies of the topics ``early`` are the early ones. ``is_old``: with
    only the fields that release 0.2 writes."""
    paths = [Path(shutil.copytree(backups / name, directory / name)) for name in ("early", "late")]

    def remove_early(manifest: dict[str, Any]) -> None:
        manifest["node_id"] = "other"
        for name in early:
            del manifest["logs"][str(manifest["partitions"].get(f"{name}/0", 0))]

    def make_old(manifest: dict[str, Any]) -> None:
        del manifest["started_ms"], manifest["point_ms"], manifest["skipped"]
        for log in manifest["logs"].values():
            del log["point_index"]

    edit_manifest(paths[1], remove_early)
    for path in paths if is_old else ():
        edit_manifest(path, make_old)
    return paths


def notes_of(restored: RestoredNode) -> str:
    return "\n".join(restored.notes)


async def delivered(client: AsyncClient, topic: str, expected: list[bytes]) -> None:
    async def is_complete() -> bool:
        return len(await values_of(client, topic)) >= len(expected)

    await until(is_complete)
    assert await values_of(client, topic) == expected


def test_the_backup_of_an_idle_node_is_restored_whole(backups: Path, tmp_path: Path) -> None:
    restored = restore_node([backups / "early", backups / "late"], tmp_path / "new")
    assert (restored.is_consistent, restored.notes) == (True, ())


@pytest.mark.long
@pytest.mark.parametrize("is_old", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_groups_and_their_outputs_go_back_to_the_end_of_their_topic(
    backups: Path, tmp_path: Path, is_old: bool
) -> None:
    restored = restore_node(mixed(backups, tmp_path, ["inputs"], is_old=is_old), tmp_path / "new")
    assert restored.is_consistent
    assert "copies/0: left out offsets [2, 4)" in notes_of(restored)
    async with running(tmp_path / "new") as client:
        for group in ("copiers", "readers", "mail"):
            assert await position_of(client, group) == 2
        assert await values_of(client, "copies") == await values_of(client, DEAD) == [b"a", b"b"]
        assert await values_of(client, "plain") == [b"a", b"b", b"c", b"d"]


@pytest.mark.slow
async def test_a_cluster_that_was_cut_processes_each_new_record_once(
    backups: Path, tmp_path: Path
) -> None:
    restore_node(mixed(backups, tmp_path, ["inputs"]), tmp_path / "new")
    async with running(tmp_path / "new") as client:
        await work(client, b"e", b"f", b"g")
        for topic in ("copies", DEAD):
            await delivered(client, topic, [b"a", b"b", b"e", b"f", b"g"])


@pytest.mark.long
async def test_a_group_goes_back_before_the_dead_letters_that_are_lost(tmp_path: Path) -> None:
    async def fail(record: object) -> None:
        raise ValueError

    async def fail_all(client: AsyncClient) -> None:
        async with client.consumer("inputs", group="g", follow=False) as consumer:
            await consumer.work(fail, dead_letter_topic="bad")
            # Without the reference, this would keep the restore from going back by time.
            await client.table("quorumlog-group.g").transaction().append("out", b"").commit()

    async with running(tmp_path / "node") as client:
        for topic in ("inputs", "out"):
            await client.create_topic(topic, partitions=1)
        for name in ("early", "late"):
            await append(client, "inputs", name.encode())
            await fail_all(client)
            await asyncio.to_thread(back_up_node, tmp_path / "node", tmp_path / name)
    restore_node(mixed(tmp_path, tmp_path / "mixed", ["bad"]), tmp_path / "new")
    async with running(tmp_path / "new") as client:
        await fail_all(client)
        assert await values_of(client, "bad") == [b"early", b"late"]
        assert (await client.group("g").describe()).dead_letters == {"inputs": 2}


@pytest.mark.long
async def test_parts_that_a_target_lacks_are_delivered_again(backups: Path, tmp_path: Path) -> None:
    targets = ["copies", DEAD, "once", "audit"]
    restored = restore_node(mixed(backups, tmp_path, targets), tmp_path / "new")
    assert restored.is_consistent
    async with running(tmp_path / "new") as client:
        for topic in targets[:3]:
            await delivered(client, topic, [b"a", b"b", b"c", b"d"])

        async def has_last() -> bool:
            entry = await client.table("audit").get("last")
            return entry is not None and entry.value == b"d"

        await until(has_last)


@pytest.mark.slow
async def test_parts_without_their_transaction_are_left_out(backups: Path, tmp_path: Path) -> None:
    sources = [COPIERS, MAIL, "quorumlog-ids.once", "accounts"]
    restored = restore_node(mixed(backups, tmp_path, sources), tmp_path / "new")
    assert restored.is_consistent
    async with running(tmp_path / "new") as client:
        for topic in ("copies", DEAD, "once"):
            assert await values_of(client, topic) == [b"a", b"b"]
        assert [each.value for each in await client.table("audit").list()] == [b"b"]
        assert await values_of(client, "later") == []
        again = await client.append_once("once", {"b": b"b", "c": b"c"}, window_s=3600)
        assert (again.duplicates, again.appended) == (("b",), ("c",))
        assert await values_of(client, "once") == [b"a", b"b", b"c"]


@pytest.mark.slow
async def test_a_plain_program_repeats_the_inputs_whose_outputs_were_not_copied(
    backups: Path, tmp_path: Path
) -> None:
    restored = restore_node(mixed(backups, tmp_path, ["plain"]), tmp_path / "new")
    assert "inputs/0: moved checkpoint 'reader' back from 4 to 2" in notes_of(restored)
    async with running(tmp_path / "new") as client:
        assert await values_of(client, "inputs") == [b"a", b"b", b"c", b"d"]
        assert await position_of(client, "readers") == 2
        assert await client.checkpoints("inputs") == {"reader": {0: 2}}


@pytest.mark.long
def test_a_transaction_for_a_topic_that_the_metadata_lacks_is_left_out(
    backups: Path, tmp_path: Path
) -> None:
    paths = mixed(backups, tmp_path, ["the metadata"])
    restored = restore_node(paths, tmp_path / "new")
    assert restored.is_consistent
    note, _advice = restored.notes
    assert note.startswith("accounts: left out offsets")
    kept = restore_node(paths, tmp_path / "all", keep_all=True)
    assert not kept.is_consistent
    assert "accounts: has transactions with parts for partitions that" in notes_of(kept)


def test_a_partition_that_is_newer_than_the_backup_of_its_node_is_not_missing(
    backups: Path, tmp_path: Path
) -> None:
    restored = restore_node(mixed(backups, tmp_path, ["later"]), tmp_path / "new")
    assert (restored.missing, restored.is_consistent) == ((), True)
    assert "later/0: is empty" in notes_of(restored)
    with pytest.raises(UnusableDirectory, match="later/0"):
        restore_node([tmp_path / "late"], tmp_path / "other")


def test_an_older_partition_that_its_node_lacks_is_missing(backups: Path, tmp_path: Path) -> None:
    late = Path(shutil.copytree(backups / "late", tmp_path / "late"))
    edit_manifest(late, lambda each: each["logs"].pop(str(each["partitions"]["plain/0"])))
    with pytest.raises(UnusableDirectory, match="plain/0"):
        restore_node([late], tmp_path / "new")


def test_a_manifest_without_a_required_field_is_damaged(backups: Path, tmp_path: Path) -> None:
    late = Path(shutil.copytree(backups / "late", tmp_path / "late"))
    edit_manifest(late, lambda each: each["logs"]["0"].pop("last_index"))
    with pytest.raises(UnusableDirectory, match=r"backup\.json is damaged.*last_index"):
        restore_node([late], tmp_path / "new")


def test_a_tail_that_no_majority_of_the_backups_has_is_not_trusted(tmp_path: Path) -> None:
    for node, end in zip("abc", (5, 9, 7), strict=True):
        (tmp_path / node).mkdir()
        log = {"last_term": 1, "last_index": end, "end_offset": end}
        manifest = {"format": 1, "kind": "node", "cluster_id": "c", "created_ms": 1}
        text = json.dumps(manifest | {"node_id": node, "logs": {"1": log}})
        (tmp_path / node / "backup.json").write_text(text)
    partition = PartitionInfo(0, 1, ("a", "b", "c"))
    for nodes, end in (("abc", 7), ("ab", 9)):
        paths = [str(tmp_path / node) for node in nodes]
        manifests = {path: NodeManifest.read(SystemDisk(), path) for path in paths}
        assert Backups(manifests).majority_end(partition) == end


@pytest.mark.long
@pytest.mark.parametrize("has_commit_file", [False, True])
async def test_old_backups_of_other_replicas_do_not_discredit_an_idle_partition(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_commit_file: bool
) -> None:
    """No later batch of the inputs records that the last one is committed. Only the commit file
    does, which earlier releases do not write."""
    if not has_commit_file:
        monkeypatch.setattr(CommitPublisher, "start", lambda self: None)
    old = tmp_path / "old"
    async with running(old / "node") as client:
        for topic in ("inputs", "copies"):
            await client.create_topic(topic, partitions=1)
        await asyncio.to_thread(back_up_node, old / "node", old / "early")
        await append(client, "inputs", b"a")
        async with (
            client.consumer("inputs", group="copiers", auto_commit_s=None) as consumer,
            consumer.transaction() as outputs,
        ):
            outputs.append("copies", (await anext(consumer)).value)
        await delivered(client, "copies", [b"a"])
        await asyncio.to_thread(back_up_node, old / "node", old / "late")
    early, late = mixed(old, tmp_path, [])
    written_ms = json.loads((early / "backup.json").read_text())["created_ms"]
    for idle_ms, is_trusted in ((1, has_commit_file), (3_600_000, True)):
        edit_manifest(late, methodcaller("update", point_ms=written_ms + idle_ms))
        restored = restore_node([early, late], tmp_path / str(idle_ms))
        assert ("copies/0: left out" not in notes_of(restored)) == is_trusted


def test_a_restore_that_leaves_out_records_names_the_first_backup_and_the_way_to_keep_them(
    backups: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    early, late = mixed(backups, tmp_path, ["inputs"])
    ended_ms = json.loads((early / "backup.json").read_text())["created_ms"]
    edit_manifest(late, lambda each: each.update(created_ms=ended_ms + 7_200_000))
    advice = restore_node([late, early], tmp_path / "new").notes[-1]
    assert f"{early} is 120 min older than {late}" in advice
    assert "--keep-all" in advice
    assert "restore_went_back" in caplog.text


def test_with_keep_all_no_checkpoint_moves_back(backups: Path, tmp_path: Path) -> None:
    paths = mixed(backups, tmp_path, ["plain"])
    assert restore_node(paths, tmp_path / "new", keep_all=True).notes == ()


@pytest.mark.slow
async def test_clients_are_told_the_time_of_the_oldest_backup_in_use(
    backups: Path, tmp_path: Path
) -> None:
    restore_node([backups / "early", backups / "late"], tmp_path / "new")
    async with running(tmp_path / "new") as client:
        restored = (await client.cluster_status()).restored
    assert (
        restored.backup_ms == json.loads((backups / "late/backup.json").read_text())["created_ms"]
    )


@pytest.mark.slow
async def test_with_keep_all_positions_move_back_and_records_stay(
    backups: Path, tmp_path: Path
) -> None:
    paths = mixed(backups, tmp_path, ["inputs", "accounts"])
    printed = succeed([], "restore", *map(str, paths), str(tmp_path / "new"), "--keep-all")
    assert f"{MAIL}: moved the position in inputs/0 back from 4 to 2" in printed
    assert "audit: has parts of transactions that accounts lacks" in printed
    assert "warning: the cluster may never have had this state" in printed
    async with running(tmp_path / "new") as client:
        for group in ("copiers", "readers", "mail"):
            assert await position_of(client, group) == 2
        assert await values_of(client, "copies") == [b"a", b"b", b"c", b"d"]
        # The target has seen a later revision of this table than the backup has.
        transaction = client.table("accounts").transaction()
        await transaction.put_in(client.table("audit"), "last", b"new").commit()
        assert [each.value for each in await client.table("audit").list()] == [b"new"]


def test_no_record_from_before_the_first_backup_is_left_out(backups: Path, tmp_path: Path) -> None:
    early, late = mixed(backups, tmp_path, ["inputs"])
    started_ms = json.loads((late / "backup.json").read_text())["started_ms"]
    edit_manifest(early, lambda each: each.update(started_ms=started_ms, point_ms=started_ms))
    with pytest.raises(UnusableDirectory, match=f"{COPIERS}: moved the position.*--allow-missing"):
        restore_node([early, late], tmp_path / "new")
    restored = restore_node([early, late], tmp_path / "new", allow_missing=True)
    assert not restored.is_consistent
    assert "left out" not in notes_of(restored)
    assert f"{COPIERS}: moved the position in inputs/0 back from 4 to 2" in notes_of(restored)


def test_groups_begin_again_in_a_partition_that_is_missing(backups: Path, tmp_path: Path) -> None:
    _, late = mixed(backups, tmp_path, ["inputs"])
    restored = restore_node([late], tmp_path / "new", allow_missing=True)
    assert (restored.missing, restored.is_consistent) == (("inputs/0",), False)
    assert [note.partition(":")[0] for note in restored.notes] == [COPIERS, READERS, MAIL]
    assert all("back from 4 to 0" in note for note in restored.notes)


async def commit_before_compaction(client: AsyncClient, offset: int) -> None:
    table = "quorumlog-group.g"
    async with client.consumer("inputs", group="g", auto_commit_s=None) as consumer:
        await anext(consumer)
        await consumer.commit()
    if offset > 1:
        for value in (b"old", b"new"):
            await client.table(table).put("key", value)
        lags = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 0}
        await client.alter_topic(table, config=lags)

        async def is_compacted() -> bool:
            return b"old" not in await values_of(client, table)

        await until(is_compacted)


async def commit_first_checkpoint(client: AsyncClient, offset: int) -> None:
    if offset > 1:
        await client.commit_checkpoint("inputs", "reader", {0: offset})


async def commit_before_a_transaction(client: AsyncClient, offset: int) -> None:
    async with client.consumer("inputs", group="g", auto_commit_s=None) as consumer:
        await anext(consumer)
        await consumer.commit()
    await client.table("quorumlog-group.g").transaction().append("other", b"").commit()


async def finish_a_job_before_a_transaction(client: AsyncClient, offset: int) -> None:
    async with client.queue("inputs", group="mail") as queue:
        await (await anext(queue)).accept()
    await client.table(MAIL).transaction().append("other", b"").commit()


@pytest.mark.long
@pytest.mark.parametrize(
    ("finish", "subject"),
    [
        (commit_before_compaction, "quorumlog-group.g: the committed offset in inputs/0"),
        (commit_first_checkpoint, "inputs/0: checkpoint 'reader'"),
        (commit_before_a_transaction, "quorumlog-group.g: the committed offset in inputs/0"),
        (finish_a_job_before_a_transaction, f"{MAIL}: the state of its jobs"),
    ],
)
async def test_progress_that_cannot_go_back_to_its_outputs_is_refused(
    tmp_path: Path, finish: Callable[[AsyncClient, int], Any], subject: str
) -> None:
    async with running(tmp_path / "node") as client:
        for topic in ("inputs", "plain", "other"):
            await client.create_topic(topic, partitions=1)
        for offset, name in enumerate(("early", "late"), start=1):
            await append(client, "inputs", name.encode())
            await append(client, "plain", name.encode())
            await finish(client, offset)
            await asyncio.to_thread(back_up_node, tmp_path / "node", tmp_path / name)
    paths = mixed(tmp_path, tmp_path / "mixed", ["plain"])
    fault = f"{subject} cannot go back to the earlier copies of plain/0"
    with pytest.raises(UnusableDirectory, match=f"{fault}.*move it to earliest"):
        restore_node(paths, tmp_path / "new")
    assert not (tmp_path / "new").exists()
    accepted = restore_node(paths, tmp_path / "new", allow_missing=True)
    assert not accepted.is_consistent
    assert fault in notes_of(accepted)
    assert restore_node([tmp_path / "late"], tmp_path / "whole").is_consistent


async def transfer(client: AsyncClient, *values: bytes) -> None:
    for value in values:
        await (
            client.table("accounts").transaction().put("last", value).append("log", value).commit()
        )


@pytest.mark.slow
async def test_a_deletion_of_records_stays_if_the_log_is_cut_before_it(tmp_path: Path) -> None:
    old = tmp_path / "old"
    async with running(old / "node") as client:
        await client.create_topic("log", partitions=1)
        await transfer(client, b"a", b"b")
        await asyncio.to_thread(back_up_node, old / "node", old / "early")
        await transfer(client, b"c")
        await client.delete_before("log", 0, 1)
        await asyncio.to_thread(back_up_node, old / "node", old / "late")
    assert restore_node(mixed(old, tmp_path, ["accounts"]), tmp_path / "new").is_consistent
    for expected in ([b"b"], [b"b", b"d"]):
        async with running(tmp_path / "new") as client:
            assert await values_of(client, "log") == expected
            await transfer(client, b"d")


@pytest.mark.slow
async def test_transactions_that_compaction_has_removed_are_reported(tmp_path: Path) -> None:
    old = tmp_path / "old"
    async with running(old / "node") as client:
        await client.create_topic("log", partitions=1)
        await transfer(client, b"a")
        await asyncio.to_thread(back_up_node, old / "node", old / "early")
        await transfer(client, b"b", b"c")
        lags = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 0}
        await client.alter_topic("accounts", config=lags)

        async def is_compacted() -> bool:
            return b"b" not in await values_of(client, "accounts")

        await until(is_compacted)
        await asyncio.to_thread(back_up_node, old / "node", old / "late")
    with pytest.raises(UnusableDirectory, match="log/0: may lack parts of transactions"):
        restore_node(mixed(old, tmp_path, ["log"]), tmp_path / "new")


class BusyDisk(SystemDisk):
    """Lets the cluster work each time the backup turns to a log."""

    def __init__(self, act: Callable[[], None]) -> None:
        super().__init__()
        self._act = act
        self._directory = ""

    def list_directory(self, path: str) -> list[str]:
        if "/node/groups/" in path and path != self._directory:
            self._directory = path
            self._act()
        return super().list_directory(path)


@pytest.mark.long
async def test_the_backup_of_one_node_is_restored_to_one_moment(tmp_path: Path) -> None:
    """A program writes each number to the first topic, and then to the second. No log shows that
    these records belong together."""
    loop, count = asyncio.get_running_loop(), 0
    async with running(tmp_path / "node") as client:

        async def write() -> None:
            nonlocal count
            await asyncio.sleep(0.002)  # the times of batches are in milliseconds
            count += 1
            for topic in ("first", "second"):
                await append(client, topic, b"%d" % count)

        for topic in ("first", "second"):
            await client.create_topic(topic, partitions=1)
        await write()
        disk = BusyDisk(lambda: asyncio.run_coroutine_threadsafe(write(), loop).result())
        paths = str(tmp_path / "node"), str(tmp_path / "backup")
        await asyncio.to_thread(copy_node, disk, *paths, SystemClock())
    assert restore_node([tmp_path / "backup"], tmp_path / "new").is_consistent
    async with running(tmp_path / "new") as client:
        first = await values_of(client, "first")
        assert first == await values_of(client, "second")
        assert len(first) > 1
