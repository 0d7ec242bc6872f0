"""This release finds the tags and the events without a stream that release 0.8 added.

``make_tags.py`` has written them with the code of that release.
"""

import pytest

import quorumlog
from quorumlog import Client, QueryConflict
from quorumlog.cli.main import run
from quorumlog.eventstore import NewEvent, Query
from upgrade.make_tags import EVENTS
from upgrade.opening import running_node
from upgrade.release import extract_data

pytestmark = pytest.mark.long

KEPT = {
    position: (stream, kind, set(tags))
    for position, (stream, kind, tags) in enumerate(EVENTS)
    if stream != "gone"
}


@pytest.fixture(params=["0.8"])
def data(request, tmp_path):
    extract_data(request.param, tmp_path)
    return tmp_path / "tags"


@pytest.fixture(params=["embedded", "stopped", "killed", "restored"])
def store(request, data):
    directory = data / request.param
    if request.param == "restored":
        assert run(["cluster", "restore", str(data / "backups"), str(directory)]) == 0
    if request.param == "embedded":
        with quorumlog.open_event_store(directory) as store:
            yield store
    else:
        with running_node(directory) as address, Client(address) as client:
            yield client.event_store("school")


@pytest.mark.parametrize("directory", ["embedded", "stopped", "killed"])
def test_the_archive_has_the_header_of_tags(data, directory):
    assert any(b"quorumlog-tags" in path.read_bytes() for path in (data / directory).rglob("*.log"))


def test_each_event_is_found_by_each_tag_and_counts_for_conditions(store):
    events = store.load(Query(["opened", "noted", "enrolled"]))
    assert {it.position: (it.stream or None, it.type, set(it.tags)) for it in events} == KEPT
    assert [each.data["number"] for each in events] == list(KEPT)
    for tag in {tag for _, _, tags in EVENTS for tag in tags}:
        wanted = [position for position, (_, _, tags) in KEPT.items() if tag in tags]
        assert [each.position for each in store.load(Query(tags=[tag]))] == wanted

    query = Query(tags=["course:1", "student:é"])
    left = NewEvent({}, "left", tags=["course:1", "student:é"])
    with pytest.raises(QueryConflict):
        store.append(None, left, unless=query, after=1)
    store.append(None, left, unless=query, after=2)
    assert [each.type for each in store.load(query)] == ["enrolled", "left"]
