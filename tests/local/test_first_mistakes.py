"""The errors that a new user meets first say what to write instead."""

import re

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent

EVENT = NewEvent(1, "counted")


@pytest.mark.parametrize(
    ("address", "advice"),
    [
        ("data", "for a directory, write file:data"),
        ("~", "for a directory, write file:~"),
        ("broker", "for a node, write broker:7400"),
        (["a:1", "b:1"], "join several servers with commas"),
    ],
)
def test_connect_names_the_address_that_was_meant(address, advice):
    with pytest.raises(quorumlog.InvalidArgument, match=advice):
        quorumlog.connect(address)


@pytest.mark.parametrize("address", ["file:data/", "memory:", "quorumlog://a:1"])
def test_a_client_refers_to_connect_for_an_address(address):
    with pytest.raises(quorumlog.InvalidArgument, match=r"quorumlog\.connect"):
        quorumlog.Client(address)


async def test_connect_async_can_be_awaited():
    async with await quorumlog.connect_async("memory:") as client:
        assert not await client.list_topics()


@pytest.mark.parametrize(
    ("append", "advice"),
    [
        (lambda store: store.append("a", [EVENT, EVENT]), "append(stream, *events)"),
        (lambda store: store.append("a", iter([EVENT])), "append(stream, *events)"),
        (lambda store: store.append("a", EVENT, 0), "expected="),
        (lambda store: store.append("a", EVENT, quorumlog.ABSENT), "expected="),
        (lambda store: store.append("a", NewEvent), "an instance"),
        (lambda store: store.append(EVENT), "the name of a stream"),
        (lambda store: store.append_batch([EVENT, EVENT]), "[(stream, event), ...]"),
        (lambda store: store.append_batch({"ab": EVENT}), "[(stream, event), ...]"),
    ],
)
def test_append_says_how_to_pass_events(append, advice):
    with quorumlog.open_event_store(None) as store:
        with pytest.raises(quorumlog.QuorumlogError, match=re.escape(advice)):
            append(store)
        assert not len(store.load("a"))


def test_a_reader_of_a_bare_event_store_learns_what_the_directory_is(tmp_path):
    with quorumlog.open_event_store(tmp_path) as store:
        store.append("a", NewEvent({}, "made"))
    with (
        pytest.raises(quorumlog.UnusableDirectory, match="open_event_store"),
        quorumlog.connect(f"file:{tmp_path}?mode=ro") as client,
    ):
        client.list_topics()
