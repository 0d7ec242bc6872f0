"""Release 0.7 stores tags without knowing them. The index that it leaves must hide no event."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest
from structlog.testing import capture_logs

import quorumlog
from quorumlog import QueryConflict
from quorumlog.eventstore import NewEvent, Query
from quorumlog.log.key_index.index import KeyIndex
from upgrade.release import RELEASE_0_7, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

X = Query(tags=["x"])

_OLD_PROGRAM = """
import sys, quorumlog
from quorumlog.eventstore import NewEvent, translation
from quorumlog.log.key_index.runs.store import RunKeyStore
assert quorumlog.__version__.startswith("0.7")
path, *steps = sys.argv[1:]
add_options, close = translation.add_options, RunKeyStore.close

def add_tag(headers, event):
    add_options(headers, event)
    if event.type == "tagged":
        headers["quorumlog-tags"] = b'["x"]'

def purge_and_close(self):
    self.flush()
    self._layers.merge_some(of_all=True)
    while self._layers.needs_merge():
        self._layers.merge_some()
    close(self)

translation.add_options = add_tag
is_bare = path.startswith("/")
with quorumlog.open_event_store(path) if is_bare else quorumlog.connect(path) as owner:
    store = owner if is_bare else owner.event_store("s")
    for step in steps:
        if step == "purge":
            RunKeyStore.close = purge_and_close
        elif step == "show":
            print([(event.stream, event.type) for event in store.read_all()])
        else:
            store.append("old", NewEvent(0, step))
    print(list(store.list_streams()))  # which fills the index
"""


def run_0_7(path, *steps):
    command = [sys.executable, "-c", _OLD_PROGRAM, path, *steps]
    environment = os.environ | environment_of(RELEASE_0_7)
    return subprocess.check_output(command, env=environment, text=True).splitlines()


@pytest.fixture(params=["{}", "file:{}?exclusive=1"], ids=["bare", "directory"])
def path(request, tmp_path):
    return request.param.format(tmp_path)


@contextmanager
def opened(path):
    is_bare = path.startswith("/")
    with quorumlog.open_event_store(path) if is_bare else quorumlog.connect(path) as owner:
        store = owner if is_bare else owner.event_store("s")
        yield store
        list(store.list_streams())


def tagged():
    return NewEvent(0, "tagged", tags=["x"])


def rebuilds(logs):
    return sum(each["event"] == "key_index_discarded" for each in logs)


@pytest.mark.parametrize("steps", [["tagged", "plain"], ["plain", "tagged", "purge"]], ids="-".join)
def test_the_tags_that_it_has_indexed_count_after_each_upgrade(path, steps):
    run_0_7(path, *steps)
    first = steps.index("tagged")
    with opened(path) as store:
        with pytest.raises(QueryConflict):
            store.append(None, tagged(), unless=X)
        store.append(None, tagged(), unless=X, after=first)
    run_0_7(path, *steps)
    with opened(path) as store:
        store.append("new", NewEvent(0, "plain"))  # what is unchecked must outlast this
    with opened(path) as store:
        with pytest.raises(QueryConflict):
            store.append(None, tagged(), unless=X, after=2)
        assert [each.position for each in store.load(X)] == [first, 2, first + 3]


def test_old_batches_are_read_once_and_only_for_a_tag(path, monkeypatch):
    run_0_7(path, "plain", "plain")
    checks, check = [], KeyIndex._check_tags
    monkeypatch.setattr(KeyIndex, "_check_tags", lambda *it: checks.append(check(*it)))
    with capture_logs() as logs:
        with opened(path) as store:
            store.append("new", NewEvent(0, "other"), unless=store.load(Query(["plain"])))
        assert not checks
        with opened(path) as store:
            store.append(None, tagged(), unless=X)
        assert checks
        checks.clear()
        with opened(path) as store:
            assert len(store.load(X)) == 1
    assert (checks, rebuilds(logs)) == ([], 0)


def test_it_reads_events_without_a_stream_and_lists_their_empty_key(path):
    with opened(path) as store:
        store.append(None, tagged())
    assert run_0_7(path, "plain", "show") == ["[('', 'tagged'), ('old', 'plain')]", "['', 'old']"]
    with capture_logs() as logs, opened(path) as store:
        assert len(store.load(X)) == 1
    assert not rebuilds(logs)
