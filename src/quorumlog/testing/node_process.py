"""The process of one node of a test cluster."""

import contextlib
import os
import socket

from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net import channels
from quorumlog.discovery import sockets
from quorumlog.errors import QuorumlogError
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.main import run
from quorumlog.server.node.node import Node
from quorumlog.testing.messages import Inherited, Routes, encode


def run_node(
    reports: socket.socket, config: NodeConfig, routes: Routes, inherited: Inherited
) -> int:
    """Run a node until SIGTERM, and return the exit code.

    It reports its node id when it accepts connections, and "ready" when it is a member of a cluster
    with a leader.
    """
    os.environ.clear()
    os.environ.update(inherited.variables)
    # A test may have removed that directory before it restarts the node.
    with contextlib.suppress(FileNotFoundError):
        os.chdir(inherited.working_directory)
    channels.routes.update(routes.grpc)
    sockets.routes.update(routes.gossip)
    tasks = []

    async def report(node: Node) -> None:
        reports.sendall(encode(node.node_id))
        # If the node fails or is stopped first, the process ends.
        with contextlib.suppress(QuorumlogError):
            await node.wait_ready()
            reports.sendall(encode("ready"))

    def on_start(node: Node) -> None:
        tasks.append(start_task(report(node)))

    return run(config, on_start=on_start)
