"""Errors of ``file:`` and ``memory:`` make sense without leaders, nodes or clusters. Only a
sentence that begins with "In a cluster" may speak of them."""

import ast
import json
import re
import shutil
from functools import cache
from pathlib import Path

import pytest

import quorumlog
from cli.runner import invoke
from quorumlog._base.ports import Space
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.errors import ConditionFailed, FailedCondition, RecordIdReused
from quorumlog.protocol.advice import advise_locally
from quorumlog.protocol.wire_errors import SHUTTING_DOWN, error_from, on_wire

_SOURCE = Path(quorumlog.__file__).parent

_WITHOUT_A_NETWORK = [
    "api/admin/object_check.py",
    "api/reading/selection_stream.py",
    "server/admin/metadata_commands.py",
    "server/admin/restored_topics.py",
    "server/admin/topic_guard.py",
    "server/admin/topics.py",
    "server/broker/backups/*.py",
    "server/broker/roles/*.py",
    "server/broker/fetcher.py",
    "server/groups/*.py",
    "server/broker/leader_relay.py",
    "server/broker/limits.py",
    "server/metadata/capacity.py",
    "server/metadata/levels.py",
    "server/metadata/model.py",
    "server/metadata/permissions.py",
    "server/metadata/placement.py",
    "server/metadata/proposer.py",
    "server/metadata/quotas.py",
    "server/metadata/snapshot.py",
    "server/metadata/state.py",
    "server/partition/*.py",
    "server/access/quotas/*.py",
    "server/broker/tables.py",
    "server/partition/bucket/storage.py",
    "client/routing/retry.py",
    "errors.py",
    "log/segments/cipher.py",
    "log/hard_state.py",
    "log/ownership.py",
    "server/node/core.py",
    "server/node/identity.py",
    "server/node/storage.py",
    "protocol/advice.py",
    "protocol/doubt.py",
    "protocol/leader_epochs.py",
    "protocol/table_limits.py",
    "protocol/wire_errors.py",
    "replication/catch_up/resync.py",
    "replication/group_files.py",
    "replication/host.py",
    "replication/opening.py",
    "replication/replica.py",
    "replication/trimmer.py",
    "_shared/tables/*.py",
]
"""The modules whose errors can reach the client of a node without a network."""

_ONLY_IN_A_CLUSTER = (
    *("take over the leadership", "candidates", "replace_failed_after_s", "metadata_voters"),
    *("at least 1 replica", "cannot be placed", "on different nodes", "no other live node"),
    *(
        "worker",
        "node X cannot",
        "node X is",
        "node X still",
        "was removed after",
    ),
    *("has continued without", "has not received the batches"),
    *("this node does not know", "live nodes", "are up: ", "can tell whether this change"),
    *("has no replica of X/X", "a node id", "was deposed"),
    "only that node may write",  # raised by quorumlog.open
)
"""Parts of the messages in these modules that need other nodes, or a call that manages nodes."""

_REPLACED_BY_TYPE = ("NotLeader", "Closed")
"""The client of such a node never shows the messages of these errors."""


def cluster_words_in(message):
    """The names of commands and files are no such words."""
    prose = re.sub(r"`[^`]*`|node\.json|node\.lock|/\S*", "", message)
    prose = re.sub(r"In a cluster, [^.]*|cluster or directory", "", prose)
    return re.findall(
        r"\b(?:leader|leads?\b|nodes?\b|cluster|majority|replica\b)|--data-dir", prose
    )


def is_replaced_by_type(node):
    if isinstance(node, ast.Call):
        return getattr(node.func, "id", "") in _REPLACED_BY_TYPE
    return isinstance(node, ast.ClassDef) and node.name in _REPLACED_BY_TYPE


def texts_in(tree):
    """Yield the strings that are not docstrings, with ``X`` for each value."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.JoinedStr):
            yield "".join(it.value if isinstance(it, ast.Constant) else "X" for it in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            if not isinstance(tree, ast.Expr):
                yield node.value
        elif not is_replaced_by_type(node):
            yield from texts_in(node)


@cache
def messages():
    files = [file for pattern in _WITHOUT_A_NETWORK for file in _SOURCE.glob(pattern)]
    assert all(any(_SOURCE.glob(pattern)) for pattern in _WITHOUT_A_NETWORK)
    texts = [text for file in files for text in texts_in(ast.parse(file.read_text()))]
    return [text for text in texts if text.count(" ") > 2]


def test_each_message_makes_sense_without_a_cluster():
    reachable = [it for it in messages() if not any(part in it for part in _ONLY_IN_A_CLUSTER)]
    assert [it for it in reachable if cluster_words_in(it)] == [SHUTTING_DOWN]


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (quorumlog.NotLeader(leader="a:1"), "the partition is not open"),
        (quorumlog.NotLeader("the metadata group has no leader now"), "the partition is not open"),
        (quorumlog.Closed("this replica is closed"), "the store is shutting down"),
        (quorumlog.NotFound("no table 'this node'"), "no table 'this node'"),
    ],
)
def test_the_type_of_an_error_decides_whether_its_message_stays(error, message):
    sent = on_wire(error)
    received = error_from(sent.reason, str(sent), sent.details())
    assert str(advise_locally(received)) == message


def test_advice_is_given_once():
    error = advise_locally(advise_locally(quorumlog.KeyMissing("no key")))
    assert str(error).count("quorumlog.toml") == 1


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    path = tmp_path_factory.mktemp("original")
    with quorumlog.connect(path, exclusive=True) as client:
        client.create_topic("t")
        client.append_at("t", 0, 0, [b"a" * 100])
    return path


def change_identity(path, **fields):
    identity = json.loads((path / "node.json").read_text())
    (path / "node.json").write_text(json.dumps(identity | fields))


def zero(file):
    file.write_bytes(bytes(file.stat().st_size))


def settings(text):
    return lambda path: (path / "quorumlog.toml").write_text(text)


def read(client):
    client.fetch("t", 0, 0)


def append(client):
    client.append_at("t", 0, 1, [b"b"])


def produce(client):
    with client.producer("t", delivery_timeout_s=2) as producer:
        producer.send(b"b")


def unchanged(path):
    pass


_TROUBLE = {
    "replicas": (unchanged, lambda it: it.create_topic("u", replicas=3), "replicas must be 1"),
    "more replicas": (unchanged, lambda it: it.alter_topic("t", replicas=2), "replicas must be 1"),
    "later release": (lambda it: change_identity(it, level=[9, 9]), read, "run release 9.9"),
    "later format": (lambda it: change_identity(it, format=9), read, "from a backup"),
    "no identity": (lambda it: (it / "node.json").unlink(), read, "from a backup"),
    "no logs": (lambda it: shutil.rmtree(it / "groups"), read, "from a backup"),
    "no metadata": (lambda it: shutil.rmtree(it / "groups/0"), read, "from a backup"),
    "damaged metadata": (lambda it: zero(next(it.glob("groups/0/*.log"))), read, "damaged"),
    "damaged state": (lambda it: zero(it / "groups/0/hard-state"), read, "the only copy"),
    "other store": (
        unchanged,
        lambda it: it.fetch("t", 0, 0, topic_id="1234abcd-1"),
        "another cluster or directory",
    ),
    "no key file": (settings('keys = "/nonexistent/keys"'), read, "/nonexistent/keys"),
}


def assert_plain(call, client, text):
    with pytest.raises(quorumlog.QuorumlogError, match=text) as raised:
        call(client)
    assert not cluster_words_in(str(raised.value))
    assert not isinstance(raised.value, quorumlog.NotLeader)


@pytest.fixture
def path(original, tmp_path):
    return shutil.copytree(original, tmp_path / "data")


@pytest.mark.parametrize("name", _TROUBLE)
def test_errors_that_users_meet(path, name):
    prepare, call, text = _TROUBLE[name]
    prepare(path)
    with quorumlog.connect(path, exclusive=True) as client:
        assert_plain(call, client, text)


def test_the_advice_for_a_missing_key_works(tmp_path):
    keys, path = tmp_path / "keys", tmp_path / "data"
    assert invoke(None, "log", "new-key", str(keys), "first").code == 0
    path.mkdir()
    settings(f'keys = "{keys}"')(path)
    with quorumlog.connect(path, exclusive=True) as client:
        client.create_topic("t")
    settings("")(path)
    with quorumlog.connect(path, exclusive=True) as client:
        assert_plain(read, client, "set keys in the quorumlog.toml")
        settings(f'keys = "{keys}"')(path)
        read(client)


def test_the_advice_for_a_damaged_vote_works(path, tmp_path):
    zero(path / "groups/0/hard-state")
    assert invoke(None, "backup", str(path), str(tmp_path / "backup")).code == 0
    assert invoke(None, "restore", str(tmp_path / "backup"), str(tmp_path / "new")).code == 0
    with quorumlog.connect(tmp_path / "new", exclusive=True) as client:
        read(client)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["replicas", "no logs"])
def test_errors_of_the_serving_process(path, name):
    prepare, call, text = _TROUBLE[name]
    prepare(path)
    with quorumlog.connect(path) as client:
        assert_plain(call, client, text)


@pytest.mark.slow
def test_a_damaged_partition_names_where_its_cause_is(path):
    zero(next(path.glob("groups/1/*.log")))
    with quorumlog.connect(path) as patient, quorumlog.connect(path, request_timeout_s=3) as client:
        patient.list_topics()
        assert_plain(read, client, "messages.txt for the cause")
        assert_plain(produce, client, "not acknowledged")


@pytest.mark.slow
@pytest.mark.parametrize("call", [append, produce, lambda it: it.table("t2").put("k", b"")])
def test_a_full_disk(path, monkeypatch, call):
    monkeypatch.setattr(SystemDisk, "space", lambda *_: Space(1 << 40, free_bytes=4096))
    with (
        quorumlog.connect(path, exclusive=True) as patient,
        quorumlog.connect(path, exclusive=True, request_timeout_s=3) as client,
    ):
        patient.list_topics()
        assert_plain(call, client, "nearly full")


@pytest.mark.slow
def test_a_directory_that_another_program_has(path):
    for first, second in (True, False), (False, True):
        with quorumlog.connect(path, exclusive=first) as holder:
            holder.list_topics()
            with quorumlog.connect(path, exclusive=second) as client:
                assert_plain(read, client, "exclusive=1")


def test_keys_and_ids_are_not_spelled_as_in_python():
    assert "key 'é' is absent" in str(ConditionFailed([FailedCondition("é".encode(), 1, None)]))
    assert "id 0x334795 at" in str(RecordIdReused(b"3G\x95", 0))
