"""Restarts, kills and replaces the nodes of one cluster, as the manual tells an operator to."""

import multiprocessing
import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import quorumlog
from bench.figures import Scale
from bench.grown import programs
from bench.grown.data import JOBS, QUEUE, STORE, TABLE, Sizes, built
from bench.markdown import markdown_table
from bench.report import Report, heading, say
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, NodeProcess, free_address
from quorumlog import Client, QuorumlogError

_LIMIT_S: Final = 900.0
_POLL_S: Final = 0.5
_SETTLE_S: Final = 3.0
_TOPICS: Final = (STORE, TABLE, JOBS, f"quorumlog-queue.{QUEUE}", "quorumlog-group.readers")


def measure_grown(directory: Path, scale: Scale, data: Path | None = None) -> Report:
    """``data`` keeps the built data for later runs, which work on a copy."""
    sizes = Sizes.of(scale)
    shutil.copytree(built(data or directory, sizes), directory / "nodes")
    rows = {}
    with ExitStack() as stack:
        cluster = stack.enter_context(killed_at_the_end(LocalCluster(directory / "nodes")))
        admin = stack.enter_context(quorumlog.connect(",".join(cluster.servers)))
        operator = _Operator(cluster, admin, directory / "nodes")
        operator.wait_healthy()
        # In a process of their own, because stalled programs cannot be asked to end.
        context = multiprocessing.get_context("spawn")
        ours, theirs = context.Pipe()
        clients = context.Process(target=programs.run, args=(cluster.servers, sizes, theirs))
        clients.start()
        stack.callback(clients.join)
        stack.callback(clients.kill)
        theirs.close()
        _take_figures(ours)
        operator.prefer_first_node()
        operator.wait_led_as_preferred()
        _take_figures(ours)
        for title, act in {
            "rolling restart": operator.restart_all,
            "the leader is killed, and returns": operator.kill_leader,
            "the leader is replaced": operator.replace_leader,
        }.items():
            began_s = time.monotonic()
            act()
            operator.wait_led_as_preferred()
            rows[title] = {"takes": f"{time.monotonic() - began_s:.0f} s", **_take_figures(ours)}
            say(f"{title}: {rows[title]}")
    titles = ["operation", *next(iter(rows.values()))]
    table = markdown_table(titles, [[title, *cells.values()] for title, cells in rows.items()])
    amounts = f"{sizes.events:,} events, {sizes.changes:,} changes, {sizes.jobs:,} open jobs."
    return Report(f"{heading(replace(scale, repeats=1))} {amounts}\n\n{table}")


def _take_figures(clients: Connection) -> dict[str, str]:
    clients.send(None)
    if not clients.poll(_LIMIT_S):
        raise TimeoutError(f"a program has made no progress for {_LIMIT_S:g} s")
    return dict(clients.recv())


class _Operator:
    """The first node is the preferred leader of all partitions."""

    def __init__(self, cluster: LocalCluster, admin: Client, directory: Path) -> None:
        self._nodes = cluster.nodes
        self._admin = admin
        self._directory = directory

    def restart_all(self) -> None:
        for node in self._nodes:
            _until(f"{node.name} can stop", partial(self._can_stop, node))
            node.terminate()
            node.start()
            node.wait_serving(_LIMIT_S)

    def kill_leader(self) -> None:
        leader = self._nodes[0]
        leader.kill()
        time.sleep(_SETTLE_S)
        leader.start()
        leader.wait_serving(_LIMIT_S)

    def replace_leader(self) -> None:
        old = self._nodes[0]
        new = NodeProcess(
            "node-4",
            self._directory / "node-4",
            listen=free_address(),
            gossip=free_address(),
            arguments=["--bootstrap-expect=0", f"--join={self._nodes[1].gossip}"],
        )
        self._nodes.append(new)
        new.start()
        new.wait_serving(_LIMIT_S)
        _until("the removal begins", lambda: self._admin.remove_node(old.name, new.name) >= 0)
        _until(f"{old.name} is removed", lambda: not old.running)

    def prefer_first_node(self) -> None:
        nodes = sorted(self._admin.cluster_status().nodes, key=lambda node: node.name)
        for topic in _TOPICS:
            for number, _ in enumerate(self._admin.describe_topic(topic).partitions):
                self._admin.assign_replicas(topic, number, [node.id for node in nodes])

    def wait_healthy(self) -> None:
        running = [node for node in self._nodes if node.running]
        _until("any node can stop", lambda: all(map(self._can_stop, running)))

    def wait_led_as_preferred(self) -> None:
        def is_led() -> bool:
            topics = map(self._admin.describe_topic, _TOPICS)
            return all(it.leader == it.replicas[0] for topic in topics for it in topic.partitions)

        self.wait_healthy()
        _until("the preferred leaders lead", is_led)
        time.sleep(_SETTLE_S)

    def _can_stop(self, node: NodeProcess) -> bool:
        return self._admin.can_stop(node.name).can_stop


def _until(what: str, check: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + _LIMIT_S
    while time.monotonic() < deadline_s:
        with suppress(QuorumlogError):
            if check():
                return
        time.sleep(_POLL_S)
    raise TimeoutError(f"waited {_LIMIT_S:g} s until {what}")
