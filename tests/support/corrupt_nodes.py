"""Corrupts the segments of real nodes, and follows the advice that the status prints."""

import re
import shlex

from quorumlog import Client
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.segments.mark import MarkPages
from support.command_line import run
from support.waiting import wait_for

NO_BACKGROUND = {"QUORUMLOG_SCRUB_BYTES_S": "0"}
PAGE = 4096


def fill(client, topic, count=10, size=0, **options):
    """Write ``count`` batches of one record."""
    client.create_topic(topic, **options)
    values = [f"<value {number} of {topic}>".encode().ljust(size) for number in range(count)]
    with client.producer(topic) as producer:
        for value in values:
            producer.send(value, partition=0)
            producer.flush()
    return values


def place_of(node, text):
    """The segment with ``text``, and its position, as soon as that is synced."""

    def find():
        for path in sorted(node.data.glob("groups/*/*.log")):
            if path.parent.name.isdecimal() and (at := path.read_bytes().find(text)) >= 0:
                return (path, at) if _synced_bytes(path) > at else None
        return None

    return wait_for(f"{text!r} in a segment", find, 60)


def _synced_bytes(path):
    file = SystemDisk().open_readonly(str(path))
    try:
        return MarkPages().load(file).byte_position
    finally:
        file.close()


def flip(nodes, text):
    """Flip a bit of ``text`` on all ``nodes``."""
    for path, at in [place_of(node, text) for node in nodes]:
        overwrite(path, at, bytes([text[0] ^ 1]))


def zero_page(nodes, text):
    for path, at in [place_of(node, text) for node in nodes]:
        overwrite(path, at - at % PAGE, bytes(PAGE))


def overwrite(path, at, data):
    with path.open("r+b") as file:
        file.seek(at)
        file.write(data)


def start(nodes):
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_serving(60)


def kill(nodes):
    for node in nodes:
        node.kill()


def forget_batches(nodes):
    """Restart ``nodes``, which would otherwise repair recent batches from their memory. Returns
    when they have read their logs."""
    for node in nodes:
        node.ask_to_stop()
    for node in nodes:
        node.wait()
    start(nodes)
    with Client(*(node.listen for node in nodes)) as client:
        wait_for("all replicas", lambda: not client.cluster_status().problems, 60)


def problems(servers, name):
    with Client(*servers) as client:
        return [each for each in client.cluster_status().problems if each.name == name]


def problem_with(servers, name, text):
    """Wait until the only problem called ``name`` has ``text`` in its message."""

    def find():
        found = problems(servers, name)
        return found[0] if len(found) == 1 and text in found[0].message else None

    try:
        return wait_for(f"{name} with {text!r}", find, 20)
    finally:
        print(run(servers, "cluster", "status").stdout)


def follow(servers, advice, *more, code=0):
    """Run the first command in ``advice``, and return its output."""
    program, *arguments = shlex.split(re.search("`(.*?)`", advice)[1])
    assert program == "quorumlog"
    result = run(servers, *arguments, *more)
    print(result.stdout, result.stderr)
    assert result.returncode == code
    return result.stdout


def read_all(servers, topic):
    with Client(*servers) as client, client.consumer(topic, follow=False) as consumer:
        return [record.value for record in consumer]
