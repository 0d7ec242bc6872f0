"""The node of a directory does not depend on which program has come first."""

import os
import resource
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from subprocess import check_output
from threading import Event

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent
from quorumlog.protocol.shared_directory import signature
from quorumlog.protocol.surroundings import CLOUD_LIBRARY, WORST, Surroundings, Terms
from support.shared_directories import is_served, program_on, released_afterwards
from support.waiting import wait_for
from upgrade.release import (
    RELEASE_0_4,
    RELEASE_0_5,
    RELEASE_0_6,
    RELEASE_0_7,
    RELEASE_0_8,
    environment_of,
)

pytestmark = pytest.mark.cluster

_PRINT = "from quorumlog.protocol.surroundings import *; print(Surroundings.here().encode())"
_USE = "table.put('k', b'') > 0"
_LATER_RELEASE = "setattr(quorumlog, '__version__', '99.0.0')"


@pytest.fixture
def path(tmp_path):
    with released_afterwards(tmp_path / "data"):
        yield tmp_path / "data"


def node_of(path):
    return signature(path).process


def installed_copy(directory):
    """Return the environment of a program that has its own copy of the package."""
    shutil.copytree(Path(quorumlog.__file__).parent, directory / "quorumlog")
    return {"PYTHONPATH": str(directory)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrapper",
    [
        "nice -n 19",
        "ionice -c 3",
        "ionice -c 2 -n 7",
        "chrt --idle 0",
        "prlimit --nofile=200",
        "prlimit --fsize=1000000",
        "prlimit --as=4000000000",
        "prlimit --cpu=1000",
    ],
)
def test_a_lower_priority_or_limit_is_a_lower_rank(wrapper):
    if not shutil.which(wrapper.split()[0]):
        pytest.skip(f"needs {wrapper}")
    lower = Surroundings.decode(
        check_output([*wrapper.split(), sys.executable, "-c", _PRINT], text=True)
    )
    own = Surroundings.here()
    assert own.outranks(lower)
    assert not lower.outranks(own)
    assert not lower.can_stand_in_for(own)


def test_a_program_that_lacks_what_the_settings_need_cannot_take_over(tmp_path):
    assert Terms(WORST, ("json",), (__file__,)).are_met()
    assert not Terms(WORST, ("json", "no_such_module")).are_met()
    assert not Terms(WORST, files=(str(tmp_path / "keys"),)).are_met()


@pytest.mark.slow
def test_a_better_program_takes_over_and_an_equal_or_worse_one_does_not(path):
    limits = "prlimit", "--nofile=300", "--fsize=100000000:unlimited"
    with program_on(path, "nice", "-n", "19", *limits) as first, quorumlog.connect(path) as second:
        assert first(_USE) == "True"
        assert os.getpriority(os.PRIO_PROCESS, node_of(path)) == 19
        assert resource.prlimit(node_of(path), resource.RLIMIT_FSIZE)[0] == resource.RLIM_INFINITY
        second.list_topics()
        node = node_of(path)
        assert os.getpriority(os.PRIO_PROCESS, node) == os.getpriority(os.PRIO_PROCESS, 0)
        assert resource.prlimit(node, resource.RLIMIT_NOFILE)[0] > 300
        assert first(_USE) == "True"
        with quorumlog.connect(path) as third:
            third.list_topics()
        assert node_of(path) == node


@pytest.mark.slow
def test_a_program_with_an_extra_uses_it_beside_a_first_one_without(path, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(
        "import sys; sys.modules['backports.zstd'] = sys.modules['_zstd'] = None"
    )
    with program_on(path, PYTHONPATH=str(tmp_path)) as lean, quorumlog.connect(path) as client:
        assert lean("client.producer('t', compression='zstd')").startswith("CodecUnavailable")
        assert lean(_USE) == "True"
        client.create_topic("orders")
        with client.producer("orders", compression="zstd") as producer:
            producer.send(bytes(5000))
        assert [each.value for each in client.consumer("orders", follow=False)] == [bytes(5000)]


@pytest.mark.slow
def test_a_node_ends_with_the_last_program_of_its_installation(path, tmp_path):
    with quorumlog.connect(path) as new:
        with program_on(path, **installed_copy(tmp_path / "old")) as old:
            assert old(_USE) == "True"
            node = node_of(path)
            new.list_topics()
            assert node_of(path) == node
        assert new.table("t").get("k")
        assert node_of(path) != node


@pytest.mark.slow
@pytest.mark.parametrize("change", ["removed", "upgraded"])
def test_a_node_imports_nothing_from_an_installation_that_has_changed(path, tmp_path, change):
    package = tmp_path / "old" / "quorumlog"
    with program_on(path, **installed_copy(package.parent)) as old, quorumlog.connect(path) as new:
        assert old(_USE) == "True"
        node = node_of(path)
        new.list_topics()
        if change == "removed":
            shutil.rmtree(package)
        else:
            (package / "__init__.py").touch()
        assert new.cluster_status().nodes  # which a node imports at its first use
        assert node_of(path) != node
        assert old(_USE) == "True"


@pytest.mark.slow
def test_a_program_whose_node_does_not_start_uses_the_one_that_runs(path, tmp_path):
    environment = installed_copy(tmp_path / "broken")
    (tmp_path / "broken/quorumlog/local/node/lone_node.py").write_text("raise ImportError")
    with program_on(path, "nice", "-n", "19") as first, program_on(path, **environment) as second:
        assert first(_USE) == "True"
        node = node_of(path)
        assert second(_USE) == "True"
        assert node_of(path) == node


@pytest.mark.slow
def test_a_program_whose_nodes_are_killed_uses_the_one_that_runs(path, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys\nif 'quorumlog.local.process' in sys.orig_argv: os.kill(os.getpid(), 9)"
    )
    with program_on(path) as first, program_on(path, PYTHONPATH=str(tmp_path)) as second:
        assert first(_USE) == "True"
        second(_LATER_RELEASE)
        assert second(_USE) == "True"


@pytest.fixture
def no_credentials(monkeypatch):
    for name in list(os.environ):
        if name.startswith(("AWS_", "AZURE_", "GOOGLE_")):
            monkeypatch.delenv(name)


def test_credentials_count_only_for_a_node_with_a_bucket(no_credentials, monkeypatch):
    none = Surroundings.here()
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "made-up")
    some = Surroundings.here()
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "also-made-up")
    others = Surroundings.here()
    with_bucket, plain = Terms(WORST, (CLOUD_LIBRARY,)), Terms(WORST)
    assert with_bucket.relevant(some).outranks(with_bucket.relevant(none))
    assert not with_bucket.relevant(some).can_stand_in_for(with_bucket.relevant(others))
    assert plain.relevant(none) == plain.relevant(some) == plain.relevant(others)


@pytest.mark.slow
def test_credentials_that_no_node_needs_do_not_make_up_for_a_lower_priority(path, no_credentials):
    with (
        quorumlog.connect(path) as client,
        program_on(path, "nice", "-n", "19", GOOGLE_API_KEY="made-up") as other,
    ):
        client.list_topics()
        node = node_of(path)
        assert other(_USE) == "True"
        assert node_of(path) == node


@pytest.mark.slow
def test_no_call_fails_or_is_doubled_while_the_directory_changes_hands(path):
    done = Event()

    def append(client, stream):
        store, count = client.event_store("events"), 0
        while not done.is_set():
            store.append(stream, NewEvent(count, "counted"))
            count += 1
        assert [each.data for each in store.load(stream)] == list(range(count))

    def create_and_delete(client):
        while not done.is_set():
            client.create_topic("passing")
            client.delete_topic("passing")

    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(3))
        client = stack.enter_context(quorumlog.connect(path))
        stack.callback(done.set)
        client.event_store("events").append("first", NewEvent(0, "counted"))
        work = [pool.submit(append, client, name) for name in "ab"]
        work.append(pool.submit(create_and_delete, client))
        for _ in range(2):
            before = node_of(path)
            with program_on(path) as visitor:
                visitor(_LATER_RELEASE)
                assert visitor(_USE) == "True"
                visiting = node_of(path)
                assert visiting != before
                client.table("t").put("k", b"")
            wait_for("the way back", lambda visiting=visiting: node_of(path) != visiting, 60)
            client.table("t").put("k", b"")
        done.set()
        for each in work:
            each.result()


@pytest.mark.slow
@pytest.mark.parametrize("first", [RELEASE_0_8, None], ids=["0.8 first", "0.8 second"])
def test_programs_of_release_0_8_and_of_this_one_share_one_node(path, first):
    path.mkdir()
    second = None if first else RELEASE_0_8
    with (
        program_on(path, **environment_of(first)) as one,
        program_on(path, **environment_of(second)) as other,
    ):
        assert one("table.put('a', b'1', if_absent=True) > 0") == "True"
        node = node_of(path)
        assert other("table.get('a').value") == "b'1'"
        # The later release takes the directory over, and keeps it.
        assert (node_of(path) == node) == (first is None)
        assert one("table.get('a').value") == "b'1'"
        with quorumlog.connect(path, exclusive=True) as alone, pytest.raises(quorumlog.LogLocked):
            alone.list_topics()
    wait_for("the end of the node", lambda: not is_served(path), 60)
    with (
        quorumlog.connect(path, exclusive=True) as alone,
        program_on(path, **environment_of(RELEASE_0_8)) as old,
    ):
        alone.list_topics()
        assert old("client.list_topics()").startswith("LogLocked")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "commit"),
    [
        ("0.4.0", RELEASE_0_4),
        ("0.5.0", RELEASE_0_5),
        ("0.6.0", RELEASE_0_6),
        ("0.7.0", RELEASE_0_7),
        ("0.8.0", RELEASE_0_8),
    ],
)
def test_a_node_of_an_earlier_release_hands_over_to_this_one(path, release, commit):
    version = "client.cluster_status().nodes[0].version"
    with program_on(path, **environment_of(commit)) as old:
        assert old("table.put('a', b'1') > 0") == "True"
        assert release in old(version)
        with program_on(path) as new:
            assert new("table.get('a').value") == "b'1'"
            wait_for("the hand-over", lambda: quorumlog.__version__ in old(version), 60)
            assert old("table.get('a').value") == "b'1'"
