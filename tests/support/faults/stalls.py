"""Measure the longest stall of each kind of client after its leader fails: ``make stalls``.

Three nodes with default timers run in network namespaces, and the first one leads everything. Each
failure gets a new cluster, and each program a thread and a client of its own.
"""

import argparse
import multiprocessing
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from itertools import pairwise
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import quorumlog
from bench.markdown import markdown_table
from bench.servers import killed_at_the_end
from bench.slow_disk import SlowDisk
from examples.local_cluster import LocalCluster
from quorumlog import Client, QuorumlogError
from quorumlog._shared.net.channels import open_blocking_channel
from quorumlog.eventstore import NewEvent
from quorumlog.protocol._pb import table_pb2
from support.faults.namespaces import Namespaces, NotPossible

FAILURES: Final = {
    "kill": "is killed",
    "silence": "falls silent",
    "peers": "cannot send to its peers",
    "disk": "has a disk that hangs",
}

_PACE_S: Final = 0.1
_KAFKA_PORT: Final = 9092
_START_LIMIT_S: Final = 90.0
_SETTLE_S: Final = 3.0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=FAILURES, action="append", help="measure this failure")
    parser.add_argument("--seconds", type=float, default=15.0, help="how long a failure lasts")
    options = parser.parse_args()
    rows = {}
    try:
        for failure in options.only or FAILURES:
            rows[FAILURES[failure]] = measure(failure, options.seconds)
    except NotPossible as error:
        parser.error(str(error))
    titles = ["the leader", *next(iter(rows.values()))]
    print(markdown_table(titles, [[title, *cells.values()] for title, cells in rows.items()]))


def measure(failure: str, seconds: float) -> dict[str, str]:
    """Return the longest stall of each program, as text."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        network = stack.enter_context(Namespaces(3))
        disk = SlowDisk(directory, delay_s=2 * seconds)
        brokers = [f"{network.address(number)}:{_KAFKA_PORT}" for number in range(3)]
        places = [
            replace(place, environment={"QUORUMLOG_KAFKA": broker})
            for place, broker in zip(network.places(), brokers, strict=True)
        ]
        places[0] = replace(places[0], launcher=(*places[0].launcher, *disk.launcher))
        cluster = stack.enter_context(killed_at_the_end(LocalCluster(directory, places=places)))
        # In a process of their own, because stalled programs cannot be asked to end.
        context = multiprocessing.get_context("spawn")
        ours, theirs = context.Pipe()
        clients = context.Process(target=_run, args=(cluster.servers, brokers, seconds, theirs))
        clients.start()
        stack.callback(clients.join)
        stack.callback(clients.kill)
        theirs.close()
        ours.recv()
        match failure:
            case "kill":
                cluster.nodes[0].kill()
            case "silence":
                network.cut_off(0)
            case "peers":
                network.cut_from_peers(0)
            case "disk":
                stack.enter_context(disk.slowed())
        return dict(ours.recv())


def _run(servers: list[str], brokers: list[str], seconds: float, parent: Connection) -> None:
    """Start the programs, ask ``parent`` for the failure, and send it their stalls."""
    connect = partial(quorumlog.connect, ",".join(servers))
    admin = connect()
    for topic, config in {"in": {}, "e": {"key_index": True}, "kv": {"table": True}}.items():
        admin.create_topic(topic, 1, 3, config=config)
    programs: dict[str, Callable[[Client], Iterable[object]]] = {
        "producer": lambda c: _repeated(partial(c.producer("in").send, b"v")),
        "consumer": lambda c: c.consumer("in"),
        "group": _commits,
        "queue": lambda c: (job.accept() for job in c.queue("in", "q")),
        "append": _appends,
        "subscription": lambda c: c.event_store("e").subscribe(0),
        "put under a lock": _fenced_puts,
        "watch": lambda c: c.table("kv").watch(),
        "forwarded call": lambda _: _forwarded_gets(servers[1]),
        "Kafka consumer": lambda _: _kafka_records(brokers),
    }
    progress: dict[str, list[float]] = {name: [] for name in programs}

    def note(name: str) -> None:
        for _ in programs[name](connect()):
            progress[name].append(time.monotonic())

    for name in programs:
        threading.Thread(target=note, args=(name,), name=name, daemon=True).start()
    _until("all programs run", lambda: all(progress.values()))
    _until("the first node leads", partial(_lead_everything, admin, servers[0]))
    began_s = time.monotonic()
    parent.send(None)
    time.sleep(seconds)
    parent.send({name: _longest_stall(times, began_s) for name, times in progress.items()})


def _lead_everything(admin: Client, address: str) -> bool:
    """Return whether the node still leads all topics when the clients have followed it."""
    nodes = sorted(admin.cluster_status().nodes, key=lambda node: node.address != address)
    topics = ["in", "e", "kv", "quorumlog-group.g", "quorumlog-queue.q"]
    for topic in topics:
        admin.assign_replicas(topic, 0, [node.id for node in nodes])
        admin.transfer_leadership(topic, 0, nodes[0].id)
    time.sleep(_SETTLE_S)
    return all(admin.describe_topic(it).partitions[0].leader == nodes[0].id for it in topics)


def _until(what: str, check: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + _START_LIMIT_S
    while time.monotonic() < deadline_s:
        with suppress(QuorumlogError):
            if check():
                return
        time.sleep(_PACE_S)
    raise TimeoutError(f"waited {_START_LIMIT_S:g} s until {what}")


def _longest_stall(times: list[float], began_s: float) -> str:
    marks = [began_s, *(each for each in times if each > began_s), time.monotonic()]
    stalls_s = [after - before for before, after in pairwise(marks)]
    longest_s = max(stalls_s)
    return f"over {int(longest_s)} s" if longest_s == stalls_s[-1] else f"{longest_s:.1f} s"


def _repeated(call: Callable[[], object]) -> Iterator[object]:
    while True:
        yield call()
        time.sleep(_PACE_S)


def _appends(client: Client) -> Iterator[object]:
    store = client.event_store("e")
    return _repeated(lambda: store.append("s", NewEvent(1, "E")))


def _commits(client: Client) -> Iterator[None]:
    with client.consumer("in", group="g", auto_commit_s=5) as member:
        for _ in member:
            member.commit()
            yield


def _fenced_puts(client: Client) -> Iterator[object]:
    table = client.table("kv")
    with table.lock("l") as held:
        for each in _repeated(partial(table.put, "k", b"v", fencing_token=held.token)):
            if held.is_valid:
                yield each


def _forwarded_gets(address: str) -> Iterator[object]:
    with open_blocking_channel(address) as channel:
        get = channel.unary_unary("/quorumlog.tables.v1.Tables/Get")
        request = table_pb2.GetRequest(table="kv", keys=["k"]).SerializeToString()
        time.sleep(_SETTLE_S)  # this node may not know the new table yet
        yield from _repeated(partial(get, request))


def _kafka_records(brokers: list[str]) -> Iterator[object]:
    """librdkafka with its default timeouts."""
    from confluent_kafka import Consumer, TopicPartition

    settings = {"group.id": "kafka", "enable.auto.commit": False, "log_level": 0}
    consumer = Consumer({"bootstrap.servers": ",".join(brokers), **settings})
    consumer.assign([TopicPartition("in", 0, 0)])
    while True:
        message = consumer.poll(1.0)
        if message is not None and message.error() is None:
            yield message


if __name__ == "__main__":
    main()
