"""Runs several nodes that form one cluster."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Self

from examples.local_cluster.node_process import NodeProcess, wait_all_serving
from examples.local_cluster.ports import free_address


@dataclass(frozen=True)
class Place:
    """Where a node runs: its addresses, additional settings, and the command that starts it."""

    listen: str
    gossip: str
    environment: Mapping[str, str] = field(default_factory=dict)
    launcher: Sequence[str] = ()


class LocalCluster:
    """A number of node processes, which find each other by gossip and form a cluster.

    As a context manager, it starts all nodes and waits until they serve, and stops them at the end
    of the block. Their data is not deleted.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        environment: Mapping[str, str] | None = None,
        places: Sequence[Place] | None = None,
    ) -> None:
        """
        Args:
            directory: contains a directory ``node-N/`` for each node.
            nodes: the number of nodes.
            environment: settings of all nodes (``QUORUMLOG_…``).
            places: where each node runs, instead of free ports on loopback.
        """
        # The working directory may change before a node is started again.
        directory = directory.absolute()
        if places is None:
            places = [Place(free_address(), free_address()) for _ in range(nodes)]
        # With all addresses, the nodes find each other whichever start. Each ignores its own.
        flags = [f"--bootstrap-expect={len(places)}", *(f"--join={it.gossip}" for it in places)]
        self.nodes = [
            NodeProcess(
                f"node-{number}",
                directory / f"node-{number}",
                listen=place.listen,
                gossip=place.gossip,
                arguments=flags,
                environment={**(environment or {}), **place.environment},
                launcher=place.launcher,
            )
            for number, place in enumerate(places, start=1)
        ]

    @property
    def servers(self) -> list[str]:
        """The ``HOST:PORT`` of every node, for clients."""
        return [node.listen for node in self.nodes]

    def node_at(self, address: str) -> NodeProcess:
        """Return the node that listens on ``address``."""
        return next(node for node in self.nodes if node.listen == address)

    def start(self) -> None:
        """Start every node and wait until all of them serve.

        Raises:
            NodeFailed: a node has ended, or does not serve in time.
        """
        for node in self.nodes:
            node.start()
        wait_all_serving(self.nodes)

    def stop(self) -> None:
        """Stop all running nodes, and kill those that do not exit in time. Can be called again."""
        running = [node for node in self.nodes if node.running]
        with contextlib.ExitStack() as last_resort:
            for node in running:
                last_resort.callback(_kill_if_running, node)
            for node in running:
                node.ask_to_stop()
            for node in running:
                node.wait()

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()


def _kill_if_running(node: NodeProcess) -> None:
    if node.running:
        node.kill()
