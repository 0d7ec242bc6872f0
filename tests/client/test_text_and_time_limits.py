"""Keys and header values may be str, and a call that waits in vain raises ``TimedOut``."""

import pytest

import quorumlog
from quorumlog.errors import ConditionFailed, TimedOut


@pytest.fixture
def client():
    with quorumlog.connect("memory:") as client:
        client.create_topic("t", partitions=3, config={"key_index": True})
        yield client


def test_a_str_is_the_same_key_as_its_utf8_in_all_calls(client):
    record = quorumlog.RecordData(b"v", "é", {"h": "ü"})
    client.append_keyed("t", [record], expected={"é": quorumlog.ABSENT})
    client.append_once("t", {"id": record}, window_s=60)
    client.table("x").transaction().append("t", b"v", key="é", headers={"h": "ü"}).commit()
    with pytest.raises(ConditionFailed):
        client.append_keyed("t", [record], expected={"é": 0})
    assert [each.headers["h"] for each in client.read_key("t", "é")] == ["ü".encode()] * 3
    assert list(client.list_keys("t", "é")) == ["é".encode()]
    client.truncate_key("t", "é", 2)
    assert list(client.read_key("t", "é".encode())) == [client.newest("t", "é")]


def test_waiting_in_vain_raises_timed_out(client):
    with client.queue("t", "q") as queue, pytest.raises(TimedOut):
        queue.get(0)
    for consumer in client.consumer("t"), client.consumer("t", group="g", auto_commit_s=None):
        with consumer:
            assert consumer.getmany() == []
            with pytest.raises(TimedOut):
                consumer.next_batch(0)
