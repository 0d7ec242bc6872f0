"""Repairs in partitions that are compacted, purged, trimmed and uploaded."""

import pytest

from quorumlog.errors import Corrupt
from quorumlog.log.format.batch import HEADER_SIZE, Draft, decode_header
from quorumlog.log.format.records import encode_body
from quorumlog.log.format.transaction_end import Outcome
from quorumlog.log.key_index.paging import KeyRead
from quorumlog.log.segments.paths import index_path_of
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.state_snapshot import snapshot_name
from quorumlog.replication.catch_up.resync import quarantined_directories
from quorumlog.replication.repair.damage import BUCKET, NO_COPY, Outlook
from quorumlog.server.cleaning import aborted
from quorumlog.server.partition.key_reads import read_page
from quorumlog.types import RecordData
from support.cleaned_transactions import COMPACTED, Cleaned, values_of
from support.virtual_time import simulated

pytestmark = pytest.mark.long


class Damaged(Cleaned):
    async def write(self, *batches):
        """Each batch is a list of keys and values."""
        for batch in batches:
            records = [RecordData(value, key) for key, value in batch]
            await self.replica().propose(Draft.of(encode_body(records), len(records)))
        await self.wait(11)  # for the journal

    def pause_cleaning(self, name):
        """Returns the function that lets the node compact and purge again."""
        trimmer = self.replica(name).trimmer

        async def do_nothing(*arguments):
            return None

        trimmer.compact = do_nothing
        return lambda: vars(trimmer).pop("compact")

    def destroy(self, name, offset, *, with_header):
        """Put zeros over the batch with ``offset``, and report it as the scrubber would."""
        replica, disk = self.replica(name), self.nodes[name].host.disk
        replica.log.maintenance.drop_cache()
        info = next(each for each in replica.log.segments() if each.next_offset > offset)
        content, at = disk.content(info.path), DATA_START
        while (header := decode_header(content, at)).next_offset <= offset:
            at += header.size_bytes
        kept = 0 if with_header else HEADER_SIZE
        disk.zero(info.path, at + kept, header.size_bytes - kept)
        return lambda: self.nodes[name].host.report_damage(
            replica.group, Corrupt(info.path, at, "", "")
        )

    def repairs(self, name):
        return self.nodes[name].host.repairs

    def damage(self, name):
        return self.repairs(name).damage().get(self.group("t"), [])

    def has_on_disk(self, name, value):
        disk = self.nodes[name].host.disk
        return any(value in disk.content(each.path) for each in self.replica(name).log.segments())


HISTORY = (
    [(b"a", b"old a"), (b"b", b"only b")],
    [(b"c", b"old c")],
    [(b"c", b"older c")],
    [(b"a", b"new a"), (b"c", b"new c")],
    [(None, b"last")],
)
NEWEST = [b"only b", b"new a", b"new c", b"last"]


@pytest.mark.parametrize("with_header", [False, True])
@pytest.mark.parametrize("offset", [0, 2, 3])
@simulated
async def test_a_replica_takes_the_batch_of_one_that_has_compacted_further(offset, with_header):
    async with Damaged() as cluster:
        await cluster.writers(key_index=True)
        await cluster.write(*HISTORY)
        cluster.pause_cleaning("c")
        await cluster.configure(**COMPACTED)
        await cluster.wait(4)
        assert values_of(cluster.stored("a")) == NEWEST
        assert len(cluster.stored("c")) == 7
        index = cluster.nodes["c"].controller.key_indexes[cluster.group("t")]
        cluster.destroy("c", offset, with_header=with_header)()
        await cluster.wait(5)
        assert cluster.repairs("c").counts.batches == 1
        assert values_of(cluster.stored("c")) == NEWEST
        assert not cluster.replica("c").core.recovering
        rebuilt = cluster.nodes["c"].controller.key_indexes[cluster.group("t")]
        assert rebuilt is not index
        await rebuilt.catch_up()
        assert len((await read_page(rebuilt, KeyRead(b"c"))).records) == 1


@simulated
async def test_a_replica_that_gives_up_its_log_gives_up_its_key_index():
    async with Damaged() as cluster:
        await cluster.writers(key_index=True)
        await cluster.write(*HISTORY)
        cluster.pause_cleaning("c")
        await cluster.configure(**COMPACTED)
        await cluster.wait(4)
        replica = cluster.replica("c")
        error = Corrupt(replica.log.directory, 0, "", "")
        cluster.nodes["c"].host.restore_or_resync(replica, error)
        await cluster.wait(5)
        assert values_of(cluster.stored("c")) == NEWEST
        index = cluster.nodes["c"].controller.key_indexes[replica.group]
        await index.catch_up()
        assert index.recent.index.truncation(b"c", 2) is None  # it has no entries of older records


async def with_many_segments(cluster, **config):
    await cluster.writers(**config)
    values = [b"%d" % number + bytes(3000) for number in range(40)]
    await cluster.write(*([(value[:4], value)] for value in values))
    return values


@pytest.mark.parametrize("is_running", [False, True])
@simulated
async def test_each_replica_loses_other_segments_with_their_index_files(is_running):
    async with Damaged() as cluster:
        values = await with_many_segments(cluster)
        for name, lost in {"a": slice(0, 1), "b": slice(1, 3), "c": slice(-2, -1)}.items():
            paths = [each.path for each in cluster.replica(name).log.segments()[lost]]
            if not is_running:
                await cluster.power_off(name)
            for path in paths:
                cluster._disks[name].remove(path)
                cluster._disks[name].remove(index_path_of(path))
        for name in "abc":
            if is_running:
                cluster.nodes[name].host.file_watch.start()
            else:
                await cluster.power_on(name)
        await cluster.wait(40)
        for name in "abc":
            assert values_of(cluster.stored(name)) == values
            assert not quarantined_directories(
                cluster._disks[name], cluster.replica(name).log.directory
            )


@simulated
async def test_a_damaged_snapshot_is_saved_again():
    async with Damaged() as cluster:
        await with_many_segments(cluster)
        host, replica, disk = cluster.nodes["a"].host, cluster.replica(), cluster._disks["a"]
        await replica.trimmer.save_state()
        assert await host.replace_damaged_state(replica.group) is None
        path = f"{replica.log.directory}/{snapshot_name(replica.applied_index)}"
        intact = disk.content(path)
        disk.flip_bit(path, 30, 0)
        assert path in str(await host.replace_damaged_state(replica.group))
        assert (disk.content(path), host.counts.corruptions) == (intact, 1)


@pytest.mark.parametrize("with_header", [False, True])
@simulated
async def test_a_compacted_replica_waits_until_its_peer_has_compacted_too(with_header):
    async with Damaged() as cluster:
        await cluster.writers()
        await cluster.write(*HISTORY)
        resume = cluster.pause_cleaning("c")
        await cluster.configure(**COMPACTED)
        await cluster.wait(4)
        await cluster.power_off("b")
        cluster.destroy("a", 0, with_header=with_header)()
        await cluster.wait(5)
        assert [each.outlook for each in cluster.damage("a")] == [Outlook.DELAYED]
        assert not cluster.has_on_disk("a", b"old a")
        assert cluster.replica("c").serving, "the one that can read it does not lead"
        resume()
        await cluster.wait(15)
        assert values_of(cluster.stored("a")) == NEWEST


@simulated
async def test_a_purged_replica_takes_no_aborted_batch(monkeypatch):
    monkeypatch.setattr(aborted, "PURGE_AT", 1)
    monkeypatch.setattr(aborted, "SEAL_AT", 1)
    async with Damaged() as cluster:
        writer, _ = await cluster.writers()
        resume = cluster.pause_cleaning("c")
        for value in (b"aborted", b"committed"):
            await writer.send(value)
            await writer.end(Outcome.ABORT if value == b"aborted" else Outcome.COMMIT)
        await cluster.wait(15)
        assert [cluster.has_on_disk(name, b"aborted") for name in "abc"] == [False, False, True]
        await cluster.power_off("b")
        cluster.destroy("a", 0, with_header=True)()
        await cluster.wait(5)
        assert not cluster.has_on_disk("a", b"aborted")
        resume()
        await cluster.wait(15)
        assert cluster.damage("a") == []
        assert values_of(cluster.stored("a")) == [b"committed"]


def batches(count):
    return [[(None, b"value %d" % number + bytes(1000))] for number in range(count)]


@pytest.mark.parametrize("with_header", [False, True])
@simulated
async def test_the_bucket_supplies_a_batch_that_no_replica_has(with_header):
    async with Damaged() as cluster:
        await cluster.writers()
        await cluster.write(*batches(5))
        # The segments stay for the replica that lags.
        cluster.hold("c", cluster.group("t"))
        await cluster.write(*batches(40))
        for name in "ab":
            cluster.replica(name).trimmer.remove_deleted = lambda index: cluster.wait(0)
        await cluster.configure(local_retention_ms=1)
        await cluster.wait(3)
        assert cluster.replica().log.start_offset > 10
        reports = [cluster.destroy(name, 10, with_header=with_header) for name in "ab"]
        reports[0]()
        await cluster.wait(3)
        assert [each.sources for each in cluster.repairs("a").recent] == [(BUCKET,)]
        assert cluster.has_on_disk("a", b"value 5\0")
        cluster.release()


@simulated
async def test_deleted_records_need_no_copy_and_no_operator():
    async with Damaged() as cluster:
        await cluster.writers()
        await cluster.write(*batches(5))
        replica = cluster.replica()
        await replica.propose(replica.state_machine.start_draft(3, 0))
        await cluster.wait(1)
        for report in [cluster.destroy(name, 1, with_header=False) for name in "abc"]:
            report()
        await cluster.wait(5)
        assert [cluster.damage(name) for name in "abc"] == [[], [], []]
        assert any(NO_COPY in it.sources for name in "abc" for it in cluster.repairs(name).recent)
        assert [record.offset for record in cluster.stored()] == [3, 4]


@simulated
async def test_a_replica_gets_a_state_if_the_others_have_deleted_a_batch_that_it_has_to_apply():
    async with Damaged() as cluster:
        await cluster.writers()
        await cluster.write(*batches(40))
        cluster.destroy("c", 1, with_header=True)
        await cluster.power_off("c")
        replica = cluster.replica()
        await replica.propose(replica.state_machine.start_draft(38, replica.log.last_index))
        await cluster.wait(3)
        assert all(cluster.replica(name).log.start_index > 10 for name in "ab")
        await cluster.power_on("c")
        await cluster.wait(15)
        assert cluster.damage("c") == []
        assert cluster.replica("c").applied_index == replica.applied_index
        assert [record.offset for record in cluster.stored("c")] == [38, 39]
