"""``quorumlog stream`` with tags, events without a stream, and ``--follow``."""

import json
from contextlib import ExitStack

import pytest

import quorumlog
from quorumlog.cli import stream_sources
from quorumlog.cli.main import run
from quorumlog.eventstore import NewEvent

pytestmark = pytest.mark.long


def event(type, *tags):
    return NewEvent(1, type, tags=tags)


class Shell:
    """A store, and the commands for it."""

    def __init__(self, store, name, options, capsys):
        self.store = store
        self._name, self._options, self._capsys = name, options, capsys

    def lines(self, command, *words):
        assert run(["stream", command, self._name, *words, *self._options]) == 0
        return self._capsys.readouterr().out.splitlines()

    def positions(self, options):
        return "".join(line.split("\t")[0] for line in self.lines("read", *options.split()))


@pytest.fixture(params=["topic", "bare"])
def shell(request, tmp_path, capsys):
    with ExitStack() as cleanup:
        if request.param == "bare":
            store = cleanup.enter_context(quorumlog.open_event_store(tmp_path / "store"))
            made = Shell(store, str(tmp_path / "store"), [], capsys)
        else:
            address = f"file:{tmp_path}/data"
            client = cleanup.enter_context(quorumlog.connect(address))
            made = Shell(client.event_store("school"), "school", ["--server", address], capsys)
        made.store.append(None, event("defined", "c"), event("joined", "s", "c"))
        made.store.append("a", event("joined", "c", "\x1b[2J\t\u202e"), event("plain"))
        yield made


def test_tags_are_shown_and_select_events(shell):
    assert shell.lines("list") == ["a"]
    assert shell.lines("list", "--count", "1", "--json") == ['{"stream": "a"}']
    assert [line.split("\t")[2:] for line in shell.lines("read")] == [
        ["", "", "defined", "1", '["c"]'],
        ["", "", "joined", "1", '["c", "s"]'],
        ["a", "0", "joined", "1", r'["\u001b[2J\t\u202e", "c"]'],
        ["a", "1", "plain", "1"],
    ]
    documents = [json.loads(line) for line in shell.lines("read", "--json")]
    assert [(each["stream"], each["tags"]) for each in documents[1::2]] == [
        ("", ["c", "s"]),
        ("a", []),
    ]
    for options, positions in {
        "--tag c": "012",
        "--tag c --tag s": "1",
        "--tag c --type joined --type plain": "12",
        "--tag c --reverse --count 2": "21",
        "--tag c --from 1 --prefix a": "2",
        "a --tag c": "2",
        "--tag missing": "",
        f"--tag {'x' * 2000}": "",
    }.items():
        assert shell.positions(options) == positions, options


@pytest.mark.parametrize(
    ("options", "positions"),
    [
        ("--tag s --count 3", "157"),
        ("--from 6 --count 2", "67"),
        ("a --from 1 --count 2", "36"),
        ("new --count 1", "7"),
    ],
)
def test_follow_continues_with_new_events(shell, monkeypatch, options, positions):
    """They are appended after the command has found the end, and before it reads."""

    def append_and_read(*arguments, **named):
        shell.store.append(None, event("t", "c"), event("t", "s"))
        shell.store.append_batch([("a", event("t")), ("new", event("t", "s"))])
        return stored(*arguments, **named)

    stored = stream_sources.stored
    monkeypatch.setattr(stream_sources, "stored", append_and_read)
    assert shell.positions(f"{options} --follow") == positions
