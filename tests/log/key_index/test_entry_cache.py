"""What a key index answers without a query of SQLite."""

import random
from contextlib import closing

import pytest

from quorumlog.log.key_index import entry_cache
from quorumlog.log.key_index.entry_cache import EntryCache
from quorumlog.log.key_index.sqlite_store import SqliteKeyStore
from quorumlog.log.key_index.store import Changes, Covered, Entry, MemoryKeyStore
from quorumlog.runtime.cached_reads import WouldBlock, cached
from quorumlog.types import MAX_VERSION

KEYS = b"a", b"b", b"c", b"d"
COVERED = Covered(1, b"")


@pytest.mark.parametrize("seed", range(5))
def test_the_cache_answers_as_its_store(seed, monkeypatch):
    monkeypatch.setattr(entry_cache, "_ENTRIES_PER_KEY", 3)
    monkeypatch.setattr(entry_cache, "MAX_BYTES", 2000)
    rng, store = random.Random(seed), MemoryKeyStore()
    cache, start = EntryCache(store), 0
    for offset in range(500):
        key, changes = rng.choice(KEYS), Changes()
        newest = store.newest(key, start)
        changes.add(key, Entry(newest.version + 1 if newest else 0, offset, rng.random() < 0.05))
        store.write(changes, COVERED)
        cache.newest(rng.choice(KEYS), start)  # as from another thread
        cache.add(changes)
        if rng.random() < 0.1:
            start = rng.randint(start, offset)
        key, first = rng.choice(KEYS), rng.choice([start, start, rng.randint(start, offset)])
        query = key, first, rng.choice([0, rng.randrange(12), MAX_VERSION]), rng.randint(1, 6)
        reverse = rng.random() < 0.5
        assert cache.entries(*query, reverse=reverse) == store.entries(*query, reverse=reverse)
        assert cache.newest(key, first) == store.newest(key, first)
        assert cache.size_bytes <= 2000


def test_an_answer_that_a_write_has_overtaken_is_not_kept():
    store, entry = MemoryKeyStore(), Entry(0, 0, False)
    cache, changes = EntryCache(store), Changes([(b"a", entry)])

    def overtaken(key, start_offset):
        del store.newest
        store.write(changes, COVERED)
        cache.add(changes)

    store.newest = overtaken
    assert cache.newest(b"a", 0) is None
    assert cache.newest(b"a", 0) == entry


def test_rising_ids_need_no_query_after_a_write(tmp_path):
    with closing(SqliteKeyStore(f"{tmp_path}/keys")) as store:
        store.write(Changes(record_ids=[(b"8", 0)]), COVERED)
        assert store.offset_of(b"1") is None
        store.write(Changes(record_ids=[(b"2", 1), (b"9", 2)]), COVERED)
        assert cached(lambda: store.offset_of(b"3")) is None
        for stored in (b"2", b"8", b"9"):
            with pytest.raises(WouldBlock):
                cached(lambda stored=stored: store.offset_of(stored))
