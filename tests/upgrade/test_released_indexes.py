"""This release uses the runs of key indexes and the position files that release 0.7 added.

``make_indexes.py`` has written them with the code of that release. Both are rebuilt if they cannot
be read, so correct results alone would prove nothing.
"""

from contextlib import closing, contextmanager

import pytest

import quorumlog
from quorumlog import Client, KeyRing
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch
from quorumlog.log.key_index.reading import EncodedRecords
from quorumlog.log.key_index.runs import rows
from quorumlog.log.key_index.runs.blocks import BlockReader
from quorumlog.log.key_index.runs.run import LongValue, Run, numbers_of
from quorumlog.log.log import Log
from quorumlog.log.positions.file import HEAD_BYTES, ROW_BYTES
from quorumlog.log.segments.paths import flushes_of
from support.events import logged
from upgrade.make_indexes import BATCH_EVENTS, EVENTS, KEYED, STREAMS, stream_of
from upgrade.opening import running_node
from upgrade.release import extract_data


@pytest.fixture(params=[pytest.param("0.7", marks=pytest.mark.slow), "0.8"])
def release(request):
    return request.param


@pytest.fixture
def data(release, tmp_path):
    extract_data(release, tmp_path)
    (tmp_path / "indexes/keys.toml").chmod(0o600)
    return tmp_path / "indexes"


def keys_of(data, name):
    return KeyRing.load(data / "keys.toml") if name == "encrypted" else None


def rows_in(path, keys):
    """All rows of a run. Reading a block or a page verifies it."""
    run = Run(BlockReader(SystemDisk(), str(path), keys), flushes_of(path.name))
    found = dict(run.rows(b"", b"\xff"))
    assert len(found) == run.row_count
    for name, value in found.items():
        (looked_up,) = Run.values_in([run], name)
        assert numbers_of(looked_up)[:] == numbers_of(value)[:]
    return found


@contextmanager
def without_rebuild(directory):
    def runs():
        return {path: path.read_bytes() for path in directory.rglob("*.run")}

    stored = runs()
    with logged("key_index_discarded") as discards:
        yield
    assert discards.empty()
    assert runs() == stored


def test_the_archive_has_each_format_that_the_release_added(data):
    for name in ("plain", "encrypted", "compacted", "stopped", "killed"):
        for pattern, magic in (("*.run", b"QLR\x01"), ("*.positions", b"QLX\x01")):
            assert {path.read_bytes()[:4] for path in (data / name).rglob(pattern)} == {magic}
    assert not list(data.parent.rglob("*.sqlite"))
    for name, is_plain in (("plain", True), ("encrypted", False)):
        first, _ = sorted((data / name).glob("*.run"))
        assert (STREAMS[0].encode() in first.read_bytes()) == is_plain


def test_every_row_of_every_run_is_read(data, release):
    kinds, has_pages = set(), False
    for directory in [each for each in data.iterdir() if each.is_dir()]:
        for path in directory.rglob("*.run"):
            found = rows_in(path, keys_of(data, directory.name))
            kinds |= {name[:1] for name in found}
            has_pages |= any(isinstance(value, LongValue) for value in found.values())
    later = set() if release == "0.7" else {rows.CHECKED}
    assert kinds == {rows.KEY, rows.ID, rows.LABEL, rows.REMOVED, *later}
    assert has_pages


@pytest.mark.parametrize("name", ["plain", "encrypted", "compacted", "stopped/groups/1"])
def test_every_row_of_the_position_files_leads_to_its_record(data, name):
    directory, config = data / name, LogConfig(keys=keys_of(data, name))
    with closing(Log.open(SystemDisk(), str(directory), config, SystemClock())) as log:
        log.advance_commit_floor(log.last_index)
        checked = 0
        for path in directory.glob("*.positions"):
            batches = [each for each in log.batches(int(path.stem)) if not each.header.kind]
            base_offset = log.slice(int(path.stem), 1)[0].header.base_offset
            end = base_offset + (path.stat().st_size - HEAD_BYTES) // ROW_BYTES
            for batch in (each for each in batches if each.header.base_offset < end):
                records = EncodedRecords()
                records.add(batch.header, batch.body, 0)
                for record in records.encoded:
                    offset = record[1]
                    found = log.positions.records_at([offset])[offset]
                    assert isinstance(found, Batch) == (name == "encrypted")
                    assert found == (batch if name == "encrypted" else record)
                    checked += 1
        # Compaction has kept one record of each key. The last few batches of a log have no rows.
        assert checked >= (3 if name == "compacted" else len(EVENTS) // 2)
        assert not log.positions.suspects


def check_events(store):
    assert list(store.list_streams()) == STREAMS
    for stream in STREAMS:
        expected = list(enumerate(at for at in range(len(EVENTS)) if stream_of(at) == stream))
        kept = expected[BATCH_EVENTS:] if stream == STREAMS[0] else expected
        assert [(each.version, each.data) for each in store.load(stream)] == kept
    events = EVENTS[BATCH_EVENTS:]
    for kind in ("paid", "refunded"):
        found = [each.id for each in store.read_all(BATCH_EVENTS, types=[kind])]
        assert found == [each.id for each in events if each.type == kind]
    for correlation_id in {each.correlation_id for each in events}:
        found = [each.id for each in store.read_all(BATCH_EVENTS, correlation_id=correlation_id)]
        assert found == [each.id for each in events if each.correlation_id == correlation_id]
    for first in range(BATCH_EVENTS, len(EVENTS), BATCH_EVENTS):
        assert store.append(stream_of(first), *EVENTS[first : first + BATCH_EVENTS]).is_duplicate


@pytest.mark.parametrize("name", ["plain", "encrypted"])
def test_an_embedded_store_uses_its_index(data, name):
    with (
        without_rebuild(data / name),
        quorumlog.open_event_store(data / name, keys=keys_of(data, name)) as store,
    ):
        check_events(store)


@pytest.mark.long
@pytest.mark.parametrize("name", ["stopped", "killed"])
def test_a_node_uses_its_index(data, name):
    with (
        logged("key_index_discarded") as discards,
        running_node(data / name) as address,
        Client(address) as client,
    ):
        check_events(client.event_store("shop"))
    assert discards.empty()


def test_the_index_of_a_compacted_log_hides_the_removed_records(data):
    with (
        logged("key_index_discarded") as discards,
        quorumlog.open(data / "compacted", key_index=True) as log,
    ):
        kept = list(log.read())
        assert 0 < len(kept) < len(KEYED)
        for key in (b"0", b"1", b"2"):
            expected = [(each.offset // 3, each.value) for each in kept if each.key == key]
            assert [(each.version, each.value) for each in log.read_key(key)] == expected
        assert log.append_keyed([KEYED[-1]]).is_duplicate
        assert not log.append_keyed([KEYED[0]]).is_duplicate
    assert discards.empty()
