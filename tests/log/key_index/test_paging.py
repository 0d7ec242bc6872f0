"""The cursor and the reads of a key, against a list that changes between any two pages."""

from random import Random

import pytest

from quorumlog.log.key_index.key_reads import KeyReads
from quorumlog.log.key_index.paging import KeyCursor, Overtaken, RecordPage
from quorumlog.types import PAGE_BYTES


class Key:
    """The records of one key. ``states`` has all that it has had."""

    def __init__(self, count, *, page=3, value=b""):
        self.records, self.states, self.reads = [], [], []
        self.between = lambda: None
        self._page, self._value, self._offset = page, value, 0
        self.append(count)

    def append(self, count=1):
        for _ in range(count):
            version = self.records[-1][3] + 1 if self.records else 0
            self._offset += 2
            self.records.append((self._value, self._offset, 0, version))
        self.states.append(self.records[:])

    def remove(self, count):
        del self.records[:count]
        self.states.append(self.records[:])

    def read_page(self, read):
        self.reads.append(read)
        if read.reverse:
            found = [each for each in reversed(self.records) if each[3] <= read.version]
        else:
            found = [each for each in self.records if each[3] >= read.version]
        limit = min(read.max_records, self._page)
        has_more = len(found) >= limit
        has_end = has_more and not read.reverse
        page = RecordPage(found[:limit], has_more, self.records[-1][1] + 1 if has_end else 0)
        self.between()
        return page


def versions(key, cursor):
    found = []
    while records := KeyReads(key.read_page).next_records(cursor):
        found += [version for _, _, _, version in records]
    return found


def test_all_records_are_of_one_moment():
    def change():
        if len(key.states) < 5 and rng.random() < 0.4:
            key.remove(rng.choice([1, rng.randrange(12), 99]))  # 99: the versions begin again
            key.append(rng.randrange(9))

    for seed in range(2000):
        rng = Random(seed)
        key = Key(rng.randrange(12))
        key.between = change
        assert KeyReads(key.read_page).all_records(b"k") in key.states, seed


def test_each_page_takes_one_read():
    key = Key(9)
    assert versions(key, KeyCursor(b"k")) == list(range(9))
    assert len(key.reads) == 3


def test_a_window_that_slides_after_each_read_is_read_without_a_gap():
    key = Key(100, page=20)
    key.between = lambda: (key.append(), key.remove(1))
    found = versions(key, KeyCursor(b"k"))
    assert len(found) >= 100
    assert found == list(range(found[0], found[-1] + 1))


@pytest.mark.parametrize("lost", range(1, 8))
def test_a_record_that_a_repair_has_lost_is_no_deletion(lost):
    key = Key(9)
    del key.records[lost]
    assert versions(key, KeyCursor(b"k")) == [each for each in range(9) if each != lost]


def test_a_page_that_scavenging_has_torn_is_read_again():
    def read_page(read):
        torn = RecordPage([before[0], *key.records], has_more=False)
        pages.append(key.read_page(read) if pages else torn)
        return pages[-1]

    key, pages = Key(5), []
    before = key.records[:]
    key.remove(3)
    assert KeyReads(read_page).all_records(b"k") == before[3:]
    pages.clear()
    assert not KeyReads(read_page).tail(b"k", 9).is_whole


def test_only_a_whole_forward_read_is_overtaken():
    def after_first_page(**options):
        key, cursor = Key(9), KeyCursor(b"k", **options)
        cursor.take(key.read_page(cursor.next))
        key.remove(5)
        return versions(key, cursor)

    assert after_first_page(is_whole=False) == [5, 6, 7, 8]
    assert after_first_page(reverse=True) == [5]
    with pytest.raises(Overtaken) as raised:
        after_first_page()
    assert raised.value.last_offset == 6


def test_a_reverse_read_does_not_continue_in_a_key_that_has_begun_again():
    key, cursor = Key(9), KeyCursor(b"k", reverse=True)
    cursor.take(key.read_page(cursor.next))
    key.remove(9)
    key.append(9)
    assert versions(key, cursor) == []


def test_pages_grow_in_steps_up_to_their_size_in_bytes():
    small, large = Key(2000, page=1000), Key(20, page=1000, value=bytes(PAGE_BYTES * 2 // 9))
    for key in (small, large):
        versions(key, KeyCursor(b"k", first_count=4))
    assert [read.max_records for read in small.reads] == [4, 16, 64, 256, 1000, 1000]
    assert [read.max_records for read in large.reads] == [4, 5, 5, 5, 5]
