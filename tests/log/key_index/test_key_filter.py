"""The filter that saves the queries for new keys."""

import pytest

from quorumlog.log.key_index.buffered_store import BufferedKeyStore
from quorumlog.log.key_index.store import Changes, Covered, Entry, KeyStore, MemoryKeyStore
from quorumlog.types import Index, Offset

_ENTRY = Entry(0, Offset(0), is_tombstone=False)


class CountingStore(MemoryKeyStore):
    queries = listed = 0

    def newest(self, key: bytes, start_offset: int) -> Entry | None:
        self.queries += 1
        return super().newest(key, start_offset)

    def keys(self, prefix: bytes, after: bytes | None, limit: int) -> list[bytes]:
        found = super().keys(prefix, after, limit)
        self.listed += len(found)
        return found


@pytest.fixture(autouse=True)
def _small_filter(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"_FIRST_BYTES": 16, "_PAGE_KEYS": 32, "_MAX_PAGES": 2}.items():
        monkeypatch.setattr(f"quorumlog.log.key_index.key_filter.{name}", value)


def keys_of(begin: int, end: int) -> list[bytes]:
    """New keys are sorted between the old ones."""
    return [(b"%d" % number)[::-1] for number in range(begin, end)]


def write(store: KeyStore, keys: list[bytes]) -> None:
    store.write(Changes([(key, _ENTRY) for key in keys]), Covered(Index(1), b"id"))


def queries_for_new_keys(store: BufferedKeyStore, inner: CountingStore) -> int:
    """Of 1000 lookups."""
    before = inner.queries
    assert not any(store.newest(b"new %d" % number, 0) for number in range(1000))
    return inner.queries - before


@pytest.mark.parametrize("existing", [0, 500])
def test_every_key_is_found_while_the_filter_is_filled_and_grows(existing: int) -> None:
    inner = CountingStore()
    write(inner, keys_of(0, existing))
    store = BufferedKeyStore(inner)
    for end in range(existing + 10, existing + 600, 10):
        write(store, keys_of(end - 10, end))
        store.flush()
        queries_for_new_keys(store, inner)
        store.fill_filter()
        assert all(store.newest(key, 0) for key in keys_of(0, end))
    assert queries_for_new_keys(store, inner) < 300


def test_the_keys_are_not_read_unless_queries_find_nothing() -> None:
    inner = CountingStore()
    write(inner, keys_of(0, 500))
    store = BufferedKeyStore(inner)
    assert store.newest(b"1", 0)
    store.fill_filter()
    assert inner.listed == 0
    assert store.newest(b"new", 0) is None
    store.fill_filter()
    store.fill_filter()
    assert inner.listed == 32


def test_the_filter_does_not_grow_beyond_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.log.key_index.key_filter._MAX_BYTES", 64)
    inner = CountingStore()
    write(inner, keys_of(0, 2000))
    store = BufferedKeyStore(inner)
    for _ in range(50):
        queries_for_new_keys(store, inner)
        store.fill_filter()
    assert 2000 <= inner.listed < 2200
    assert queries_for_new_keys(store, inner) > 900
    assert all(store.newest(key, 0) for key in keys_of(0, 2000))
