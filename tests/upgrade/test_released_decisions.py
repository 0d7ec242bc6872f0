"""Tagged events of the library eventsourcing, with data of release 0.7 and programs of 0.8."""

import os
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice
from pathlib import Path

import pytest
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.persistence import IntegrityError

from examples.local_cluster import NodeProcess, free_address
from quorumlog.eventsourcing import QuorumlogFactory
from upgrade.make_decisions import EVENTS, TURNS, count
from upgrade.release import RELEASE_0_8, environment_of


def tagged(*tags):
    return DCBQuery([DCBQueryItem(tags=list(tags))])


@pytest.fixture
def stored(tmp_path):
    with tarfile.open(Path(__file__).with_name("decisions-0.7.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    with closing(QuorumlogFactory({"QUORUMLOG_PATH": str(tmp_path)})) as factory:
        yield factory.dcb_recorder()


def test_stored_events_are_found_by_each_tag(stored):
    assert [each.event for each in stored.read()] == EVENTS
    for tag in {tag for event in EVENTS for tag in event.tags}:
        wanted = [at for at, event in enumerate(EVENTS, 1) if tag in event.tags]
        assert [each.position for each in stored.read(tagged(tag))] == wanted


def test_stored_events_count_for_conditions(stored):
    new, query = [DCBEvent("Left", b"", ["course:1"])], tagged("student:é", "course:1")
    for after in (None, 2):
        with pytest.raises(IntegrityError, match="event 3 of type 'Enrolled'"):
            stored.append(new, DCBAppendCondition(query, after))
    assert stored.append(new, DCBAppendCondition(query, 3)) == 6


def test_a_subscription_finds_stored_events(stored):
    with stored.subscribe(tagged("student:é")) as events:
        assert [each.position for each in islice(events, 2)] == [3, 5]


@pytest.fixture
def server(request, tmp_path):
    listen = free_address()
    environment = environment_of(request.param)
    node = NodeProcess(
        "node", tmp_path / "node", listen=listen, gossip=free_address(), environment=environment
    )
    node.start()
    try:
        node.wait_serving()
        yield listen
    finally:
        node.kill()


@pytest.mark.slow
@pytest.mark.parametrize("server", [RELEASE_0_8, None], ids=["0.8", "present"], indirect=True)
def test_an_older_program_competes_with_this_one(server):
    program = f"from upgrade.make_decisions import compete; compete({server!r})"
    command = [sys.executable, "-P", "-c", program]
    source = environment_of(RELEASE_0_8)["PYTHONPATH"]
    environment = {**os.environ, "PYTHONPATH": f"{source}{os.pathsep}{Path(__file__).parents[1]}"}
    with closing(QuorumlogFactory({"QUORUMLOG_SERVER": server})) as factory:
        recorder = factory.dcb_recorder()
        assert recorder.read().head is None
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as older:
            assert older.stdout.readline() == b"0.8\n"
            with ThreadPoolExecutor(2) as pool:
                list(pool.map(count, [recorder] * 2, [TURNS] * 2))
        assert older.returncode == 0
        assert [int(each.event.data) for each in recorder.read()] == list(range(3 * TURNS + 1))
