"""What an editor shows for the public names."""

import inspect
import re

import pytest

import quorumlog
from tools.python_api import exported

CLASSES = {value for value in exported().values() if isinstance(value, type)}
SENDS = ("send", "send_many", "produce", "submit", "submit_many")
WRITES = ("producer", "append_at", "append_keyed", "append_once")
APPENDS = ("append", "append_batch", "append_keyed")
READS = ("load", "read", "read_all", "aggregates")


@pytest.mark.parametrize(
    ("classes", "rivals"),
    [
        (("Producer", "AsyncProducer"), SENDS),
        (("Client", "AsyncClient"), WRITES),
        (("EmbeddedLog", "AsyncLog"), APPENDS),
        (("EventStore", "AsyncEventStore"), READS),
    ],
)
def test_a_method_names_an_alternative_in_its_second_paragraph(classes, rivals):
    for name in classes:
        for method in rivals:
            paragraphs = inspect.getdoc(getattr(getattr(quorumlog, name), method)).split("\n\n")
            named = set(re.findall(r"`(\w+)`", paragraphs[1])) - {method}
            assert named.intersection(rivals), f"{name}.{method}"


def test_the_calls_that_docstrings_recommend_exist():
    owners = {
        "client": quorumlog.Client,
        "log": quorumlog.EmbeddedLog,
        "producer": quorumlog.Producer,
        "store": quorumlog.TopicEventStore,
    }
    text = " ".join(value.__doc__ or "" for value in exported().values())
    calls = re.findall(rf"``({'|'.join(owners)})\.(\w+)", text)
    assert calls
    assert [(owner, name) for owner, name in calls if not hasattr(owners[owner], name)] == []


def test_a_constructor_does_not_hide_its_class_behind_a_list_of_arguments():
    """For a call, Pyright shows the docstring of ``__init__`` if there is one, even a base's."""
    assert [
        kind for kind in CLASSES if (inspect.getdoc(kind.__init__) or "").startswith("Args:")
    ] == []
    assert inspect.getdoc(quorumlog.AsyncClient.__init__) == object.__init__.__doc__
