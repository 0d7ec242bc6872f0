"""The permissions that the guides name for aggregates and for imports of files."""

import json
import re
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from quorumlog import Client, Rule
from quorumlog.cli.main import run
from quorumlog.eventstore import EventTypes

types = EventTypes()
seen = SimpleNamespace(folds=0)

USE = ("create", "read", "write")


@types.event("deposited")
@dataclass(frozen=True)
class Deposited:
    amount: int


@dataclass
class Account:
    balance: int = 0

    def apply(self, event):
        seen.folds += 1
        self.balance += event.data.amount

    def deposit(self, count):
        return [Deposited(1)] * count


def client_of_store(secured, store, on_snapshots):
    principal = secured.name("bank")
    rules = [Rule(principal, each, f"topic:{store}") for each in USE]
    rules += [Rule(principal, each, f"topic:{store}.quorumlog-snapshots") for each in on_snapshots]
    return Client(secured.address, token=secured.token_of(*rules))


def accounts_of(client, store):
    """Each call has no snapshots in memory."""
    opened = client.event_store(store, types=types)
    return opened.aggregates(Account, Account.apply, version=1, snapshot_every=16)


def loaded(client, store):
    """The balance, and the number of events that were folded for it."""
    seen.folds = 0
    return accounts_of(client, store).load("a").state.balance, seen.folds


def test_snapshots_are_stored_read_and_deleted_with_the_documented_permissions(secured):
    store = secured.name("accounts")
    with client_of_store(secured, store, USE) as client, capture_logs() as logs:
        for count in (40, 1):
            accounts_of(client, store).execute("a", Account.deposit, count)
        assert loaded(client, store) == (41, 1)
        client.event_store(store, types=types).delete("a")
    assert not list(secured.operator.list_keys(f"{store}.quorumlog-snapshots"))
    assert not [each for each in logs if each["event"].startswith("snapshot_")]


@pytest.mark.long
@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("on_snapshots", [(), ("read",), ("create", "write")])
def test_commands_succeed_without_the_permissions_for_snapshots(
    secured, on_snapshots, has_snapshot
):
    store = secured.name("accounts")
    secured.operator.event_store(store, types=types).append("a", *[Deposited(1)] * 40)
    if has_snapshot:
        loaded(secured.operator, store)
    with client_of_store(secured, store, on_snapshots) as client, capture_logs() as logs:
        accounts = accounts_of(client, store)
        for balance in (80, 120):
            assert accounts.execute("a", Account.deposit, 40).state.balance == balance
        assert loaded(client, store)[0] == 120
        client.event_store(store, types=types).delete("a")
        assert accounts.execute("a", Account.deposit, 1).state.balance == 1
    warnings = [each["error"] for each in logs if each["event"].startswith("snapshot_")]
    assert warnings
    assert all(f"topic:{store}.quorumlog-snapshots" in each for each in warnings), warnings


@pytest.fixture
def produce(secured, tmp_path, monkeypatch, capsys):
    """Imports two rows with the given operations on the topic, and `write` on ``also``."""
    file = tmp_path / "flights.csv"
    file.write_text("plane,at\nN14,2013-07-01T10:00Z\nN24,2013-08-01T10:00Z\n")

    def command(topic, operations, *options, also="other"):
        principal = secured.name("loader")
        rules = [Rule(principal, each, f"topic:{topic}") for each in operations]
        rules.append(Rule(principal, "write", f"topic:{also}"))
        monkeypatch.setenv("QUORUMLOG_TOKEN", secured.token_of(*rules))
        options = "--key-field", "plane", "--time-field", "at", *options
        code = run(["produce", topic, str(file), "--server", secured.address, *options])
        return code, "".join(capsys.readouterr())

    return command


def planes(secured, topic):
    with secured.operator.consumer(topic, follow=False) as consumer:
        return sorted(json.loads(record.value)["plane"] for record in consumer)


@pytest.mark.parametrize("length", [10, 234])
def test_an_import_and_its_repetition_need_only_write_on_the_topic(secured, produce, length):
    topic = secured.operator.create_topic(secured.name("flights").ljust(length, "x"), 2).name
    for options, copies in [((), 1), ((), 1), (("--again",), 2), (("--no-resume",), 3)]:
        code, output = produce(topic, ["write"], *options)
        assert code == 0, output
        assert planes(secured, topic) == ["N14"] * copies + ["N24"] * copies


def test_an_import_into_a_topic_with_a_very_long_name_names_its_further_permission(
    secured, produce
):
    topic = secured.operator.create_topic(secured.name("flights").ljust(235, "x")).name
    code, output = produce(topic, ["write"])
    assert (code, planes(secured, topic)) == (1, [])
    further = re.search(r"topic:(\w+), because", output)[1]
    assert produce(topic, ["write"], also=further)[0] == 0
    assert planes(secured, topic) == ["N14", "N24"]


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--no-resume",)])
@pytest.mark.parametrize("operations", [(), ("describe",), ("read", "create", "manage")])
def test_an_import_without_write_names_it_and_appends_nothing(
    secured, produce, operations, options
):
    topic = secured.operator.create_topic(secured.name("flights")).name
    code, output = produce(topic, operations, *options)
    missing = f"may not write topic:{topic}," if operations else f"needs `write` on topic:{topic};"
    assert (code, missing in output) == (1, True), output
    assert planes(secured, topic) == []
    assert f"quorumlog-ids.{topic}" not in [each.name for each in secured.operator.list_topics()]
