"""``quorumlog stream``."""

import json
import subprocess
import sys
from base64 import b64encode
from uuid import UUID

import pytest

import quorumlog
from quorumlog.cli.main import run
from quorumlog.eventstore import EventTypes, NewEvent
from quorumlog.log.key_index.versions import RECORD_ID

BINARY = b"\xff\x1b[2J"


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    path = tmp_path_factory.mktemp("streams")
    address = f"file:{path}/data?exclusive=1"
    with quorumlog.connect(address) as client:
        client.create_topic("plain")
        store = client.event_store("shop")
        first = NewEvent({"n": 0}, "opened", id=UUID(int=1), metadata={"user": "ada"})
        store.append("cart-1", first, NewEvent({"n": 1}, "added"), NewEvent({"n": 2}, "added"))
        for name in ("cart-2", "order-1", "gone"):
            store.append(name, NewEvent(name, "opened"))
        store.delete("gone")
        client.event_store("long").append("a", *(NewEvent("x" * 999, "t") for _ in range(999)))

        own = quorumlog.Codec(bytes, bytes)
        for types, data in [
            (EventTypes(codec="msgpack"), {"n": 1}),
            (EventTypes(codec="msgpack"), float("inf")),
            (EventTypes(codec="own", codecs={"own": own}), BINARY),
        ]:
            client.event_store("odd", types=types).append("a", NewEvent(data, "t"))
        secret = NewEvent("secret", "t", subject="ada")
        with client.event_store("odd", subject_keys=path / "keys") as with_keys:
            with_keys.append("a", secret)
        with client.producer("odd") as producer:
            headers = {RECORD_ID: bytes(16), "type": BINARY, "schema": b"x", "meta-a": BINARY}
            producer.send(BINARY, key=BINARY, headers=headers)
            producer.send(b"no event")
    return address


@pytest.fixture
def stream(address, capsys):
    """Runs a command, and returns its lines, or its exit code and its error."""

    def stream(line):
        code = run(["stream", *line.split(), "--server", f"{address}&mode=ro"])
        out, err = capsys.readouterr()
        if code:
            return code, err
        return [*map(json.loads if "--json" in line else str, out.splitlines())]

    return stream


def test_streams_are_listed_by_prefix(stream):
    assert stream("list shop") == ["cart-1", "cart-2", "order-1"]
    assert stream("list shop cart-") == ["cart-1", "cart-2"]
    assert stream("list shop --count 1 --json") == [{"stream": "cart-1"}]
    assert stream("list odd") == ["a", r"\xff\x1b[2J"]


@pytest.mark.parametrize(
    ("options", "positions"),
    [
        ("", [0, 1, 2, 3, 4, 5, 6]),
        ("--reverse --count 2", [6, 5]),
        ("--from 3 --prefix cart", [3]),
        ("--from 4 --reverse --type opened --type other", [4, 3, 0]),
        ("--from 2000-01-01 --reverse", []),
        ("cart-1 --from 1", [1, 2]),
        ("cart-1 --from 1 --reverse", [1, 0]),
        ("cart-1 --from -1d --type added --count 1", [1]),
    ],
)
def test_options_select_the_events(stream, options, positions):
    assert [each["position"] for each in stream(f"read shop {options} --json")] == positions


def test_an_event_is_a_line_or_an_object(stream):
    position, _, *rest = stream("read shop cart-1")[0].split("\t")
    assert [position, *rest] == ["0", "cart-1", "0", "opened", '{"n": 0}']
    [event] = stream("read shop cart-1 --count 1 --json")
    assert event.pop("timestamp_ms") == event.pop("event_time_ms")
    assert event == {
        **{"position": 0, "stream": "cart-1", "version": 0, "type": "opened", "data": {"n": 0}},
        **{"id": str(UUID(int=1)), "metadata": {"user": "ada"}, "codec": "json", "type_version": 1},
        **{"correlation_id": None, "causation_id": None, "subject": None, "is_encrypted": False},
        "tags": [],
    }


def test_data_that_is_not_json_is_printed_too(stream):
    binary = b64encode(BINARY).decode()
    assert [line.rpartition("\t")[2] for line in stream("read odd")] == [
        *('{"n": 1}', "base64:y3/wAAAAAAAA", f"base64:{binary}", "(encrypted)", f"base64:{binary}")
    ]
    foreign, encrypted, *_ = stream("read odd --reverse --json")
    assert (foreign["stream_base64"], foreign["data_base64"]) == (binary, binary)
    assert [encrypted[name] for name in ("data", "subject", "is_encrypted")] == [None, "ada", True]


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("read shop nothing", 1, "has no stream 'nothing'"),
        ("read shop gone", 1, "has no stream 'gone'"),
        ("list plain", 1, "cannot hold an event store"),
        ("read shop cart-1 --prefix c", 2, "not both"),
        ("read shop --follow --reverse", 2, "not both"),
        ("read typo --follow", 1, "does not exist"),
        ("read shop --from earliest", 2, "not a version or position, a time"),
        (f"read shop --from {10**19}", 2, "not a version or position, a time"),
    ],
)
def test_an_error_says_what_is_wrong(stream, line, code, message):
    found, error = stream(line)
    assert (found, message in error) == (code, True), error


def test_no_topic_is_created(address, capsys):
    for words in (["list", "typo"], ["read", "typo"], ["read", "typo", "a"]):
        assert run(["stream", *words, "--json", "--server", address]) == 1
        error = capsys.readouterr().err
        assert json.loads(error)["details"]["topic"] == "typo"
        assert "event store 'typo' does not exist" in error
        assert "topic create" not in error
    with quorumlog.connect(address) as client:
        assert "typo" not in [topic.name for topic in client.list_topics()]


@pytest.mark.slow
def test_a_closed_pipe_ends_the_command_without_error(address):
    command = [sys.executable, "-m", "quorumlog", "stream", "read", "long", "--server", address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout.readline().startswith(b"0\t")
        process.stdout.close()
        assert (process.stderr.read(), process.wait(60)) == (b"", 0)


def test_a_bare_store_is_read_while_it_is_open(tmp_path, capsys):
    def lines(command, options=""):
        assert run(["stream", command, path, *options.split(), "--keys", keys]) == 0
        return [line.split("\t")[0] for line in capsys.readouterr().out.splitlines()]

    path, keys = str(tmp_path / "store"), str(tmp_path / "keys.toml")
    run(["log", "new-key", keys])
    capsys.readouterr()
    with quorumlog.open_event_store(path, keys=keys) as store:
        assert lines("list") == lines("read") == lines("read", "--reverse") == []
        store.append_batch([(name, NewEvent(0, "t")) for name in "baaac"])
        store.delete("b")
        store.delete("c")
        store.append("c", NewEvent(0, "t"))
        store.truncate("a", 1)
        assert (lines("list"), lines("list", "c")) == (["a", "c"], ["c"])
        for options, positions in {
            "": "01234567",
            "--from 3 --prefix a": "3",
            "--from 5 --reverse": "543210",
            "--from 2000-01-01 --reverse": "",
            "--reverse --count 2": "76",
            "a --from -1d": "23",
            "a --from 2": "3",
            "a --from 2 --reverse": "32",
            "c": "7",
        }.items():
            assert lines("read", options) == list(positions), options
        assert run(["stream", "read", path, "b", "--keys", keys]) == 1
    assert run(["stream", "list", f"{path}-typo"]) == 1
    assert not (tmp_path / "store-typo").exists()
