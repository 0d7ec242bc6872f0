"""A group's store shows the same keys in a table of its own and in the shared table."""

from types import SimpleNamespace

import pytest

from quorumlog.server.groups.stores import store as store_module
from quorumlog.server.groups.stores.store import GroupStore, Write, scopes_of
from support.bare_seats import BareReplica

KEYS = ["seat/a/owns/0", "seat/a/owns/1", "seat/alone", "seat/b/gives/0", "seats"]


def store_in(replica, scope):
    return GroupStore(SimpleNamespace(replica=replica), "g", "table", scope)


@pytest.mark.parametrize("scope", ["", "2/"])
def test_a_store_has_only_the_keys_of_its_group(scope):
    replica = BareReplica()
    neighbours = [store_in(replica, other) for other in ("1/", "3/") if scope]
    for neighbour in neighbours:
        neighbour.append([Write("seat/c/owns/0", b"other"), Write("unused", b"other")])
    store = store_in(replica, scope)
    store.append([*(Write(key, b"own") for key in KEYS), Write("unused", None)])

    rows = store.rows
    assert [key for key, _ in rows.under("")] == [key for key, _ in rows.in_pages("")] == KEYS
    assert list(rows.folders_under("seat/")) == ["a", "b"]
    assert (rows.count_under("seat/"), rows.has_under("seat/c")) == (4, False)
    assert (rows.value("seats"), rows.get("unused")) == (b"own", None)
    assert all(each.rows.value("unused") == b"other" for each in neighbours)


def test_the_scopes_omit_the_keys_of_the_whole_table():
    replica = BareReplica()
    store_in(replica, "").append([Write("2-index", b"")])
    for scope in ("1/", "2/", "3/"):
        store_in(replica, scope).append([Write("id", b""), Write("position/t/1/0", b"0")])
    assert list(scopes_of(replica.state)) == ["1/", "2/", "3/"]
    assert list(scopes_of(replica.state, after="1/")) == ["2/", "3/"]


@pytest.mark.parametrize(("is_atomic", "sizes"), [(False, [1] * len(KEYS)), (True, [len(KEYS)])])
def test_many_writes_take_several_batches_unless_they_are_atomic(monkeypatch, is_atomic, sizes):
    monkeypatch.setattr(store_module, "_BATCH_BYTES", 1)
    replica, batches = BareReplica(), []
    replica.append = batches.append
    store_in(replica, "").append([Write(key, b"") for key in KEYS], is_atomic=is_atomic)
    assert [len(batch) for batch in batches] == sizes
