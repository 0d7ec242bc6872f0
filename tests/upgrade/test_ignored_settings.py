"""A client of release 0.2 on a node of release 0.1 left topics without the settings that it asked
for. The error names a command, and after that command the same client works."""

import re
import shlex

import pytest

from quorumlog import InvalidArgument, RecordData
from quorumlog.cli.main import run
from quorumlog.eventstore import NewEvent


def lock(client):
    with client.lock("nightly"):
        pass


def read_in_group(client):
    with client.consumer(["orders"], group="billing", auto_commit_s=5) as consumer:
        assert next(consumer).value == b"tea"
        consumer.commit()


def work_in_queue(client):
    with client.queue("orders", group="workers") as queue:
        queue.get().accept()


USES = {
    "quorumlog-locks": lock,
    "quorumlog-group.billing": read_in_group,
    "quorumlog-queue.workers": work_in_queue,
    "quorumlog-ids.orders": lambda client: client.append_once(
        "orders", {"id": b"rice"}, window_s=60
    ),
    "config": lambda client: client.table("config").put("k", b"v"),
    "parts": lambda client: (
        client.table("config").transaction().put_in(client.table("parts"), "k", b"v").commit()
    ),
    "events": lambda client: client.event_store("events").append("s", NewEvent(1, "e")),
    "keyed": lambda client: client.append_keyed(
        "keyed", [RecordData(b"2", b"k")], expected={b"k": 0}
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("choice", [0, -1], ids=["first", "last"])
def test_each_command_in_the_error_repairs_the_topic(quorumlog_client, quorumlog_server, choice):
    client = quorumlog_client
    for topic in ("orders", *USES):
        client.create_topic(topic)
    client.append_at("orders", 0, 0, [b"tea"])
    with client.producer("keyed") as producer:
        producer.send(b"1", key=b"k")
    assert client.list_groups() == {}
    for topic, use in USES.items():
        with pytest.raises(InvalidArgument) as caught:
            use(client)
        command = re.findall(r"`((?:quorumlog |client\.)[^`]+)`", str(caught.value))[choice]
        assert topic in command
        if command.startswith("client."):
            eval(command, {"client": client})
        else:
            assert run([*shlex.split(command)[1:], "--server", quorumlog_server]) == 0
        use(client)
    assert [record.value for record in client.read_key("keyed", b"k")] == [b"1", b"2"]
