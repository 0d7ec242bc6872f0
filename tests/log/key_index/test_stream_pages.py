"""The records of one key are found, checked and split many batches at a time."""

from random import Random

import pytest

import quorumlog
from quorumlog.errors import Corrupt
from quorumlog.log.key_index import reading
from quorumlog.log.key_index.page_read import PageRead
from quorumlog.log.reading.lookup import Lookup
from support.direct_calls import counted

OPTIONS = {"key_index": True, "fsync": "never"}
VALUES = [b"value %03d" % number for number in range(30)]


@pytest.fixture
def log(tmp_path):
    """It has ``VALUES`` only in its file, each in a batch of its own."""
    with quorumlog.open(tmp_path, **OPTIONS) as log:
        for value in VALUES:
            log.append_keyed([(b"key", value)])
            log.append_keyed([(b"other", b"")])
    with quorumlog.open(tmp_path, **OPTIONS) as log:
        log.newest(b"other")
        yield log


@pytest.mark.parametrize("step", [1, -1])
def test_near_batches_take_one_walk_and_one_parse(log, monkeypatch, step):
    walks = counted(monkeypatch, Lookup, "batches_at")
    parses = counted(monkeypatch, reading, "parse_body_as")
    assert [each.value for each in log.read_key(b"key", reverse=step < 0)] == VALUES[::step]
    assert (len(walks), len(parses)) == (1, 1)


def test_a_page_does_not_join_a_later_start_of_the_log_with_an_earlier_end(log, monkeypatch):
    query, values = PageRead.query, [b"%d" % number for number in range(5)]

    def replace_records_first(self):
        if values:
            log.delete_before(log.append_keyed([(b"key", values.pop())]).offset)
        return query(self)

    monkeypatch.setattr(PageRead, "query", replace_records_first)
    assert [each.value for each in log.read_key(b"key")] == [b"0"]


@pytest.mark.parametrize(("reverse", "intact"), [(False, VALUES[:20]), (True, VALUES[:20:-1])])
def test_the_records_before_a_corrupt_one_are_returned(log, tmp_path, reverse, intact):
    (path,) = tmp_path.glob("*.log")
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(VALUES[20]))
        file.write(b"V")
    read = []
    with pytest.raises(Corrupt, match=path.name):
        read.extend(each.value for each in log.read_key(b"key", reverse=reverse))
    assert read == intact


@pytest.mark.parametrize(
    "options", [{}, {"compression": "zstd"}, {"keys": quorumlog.KeyRing.generate("one")}]
)
def test_a_read_by_key_equals_a_scan_across_segments_and_memory(tmp_path, options):
    rng, keys = Random(1), (b"a", b"b", b"c")
    for _ in range(2):
        with quorumlog.open(tmp_path, segment_bytes=200_000, **OPTIONS, **options) as log:
            for _ in range(150):
                count, size = rng.choice([(1, 50)] * 20 + [(3, 700), (1, 40_000), (250, 1)])
                log.append_keyed([(rng.choice(keys), rng.randbytes(size)) for _ in range(count)])
            scanned = list(log.read())
            for key in keys:
                expected = [(each.offset, each.value) for each in scanned if each.key == key]
                for step in (1, -1):
                    found = log.read_key(key, reverse=step < 0)
                    assert [(each.offset, each.value) for each in found] == expected[::step]
