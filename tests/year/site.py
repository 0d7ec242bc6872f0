"""The machines of a cluster with their settings, and the command line that reaches them."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any, Final

from quorumlog.client.client import AsyncClient
from quorumlog.errors import QuorumlogError
from sim.history import Violation
from year.world import Ended, Host, World

_POLL_S: Final = 0.5

_SETTINGS: Final = {
    "http": "off",
    "stream_port": 0,
    "log_format": "json",
    # Up to twelve workers share the cores of one machine.
    "election_timeout_ms": 1200,
    "heartbeat_ms": 400,
    "retention_interval_ms": 500,
    "leader_return_ms": 2000,
    "disk_reserve_bytes": 65_536,
}


class Site:
    """One cluster. A restore makes another site, which shares nothing with this one.

    Attributes:
        bucket: the location of the object storage.
        keys: the key file of all nodes.
        workers: the number of workers that each host is to have, by its name.
        settings: what differs from the usual settings at each start of a host, by its name.
    """

    def __init__(self, world: World, name: str) -> None:
        self.name = name
        self.hosts: list[Host] = []
        self.workers: dict[str, int] = {}
        self.settings: dict[str, dict[str, Any]] = {}
        self.bucket = world.new_location(f"{name}-objects")
        self.keys = str(world.directory / f"{name}-keys.toml")
        self._world = world

    def add_host(self, workers: int) -> Host:
        host = self._world.new_host(f"{self.name}-{len(self.workers) + 1}")
        self.hosts.append(host)
        self.workers[host.name] = workers
        return host

    def start(self, host: Host, **changed: Any) -> None:
        """Write the settings of the host, and start its node."""
        settings = _SETTINGS | {
            "name": host.name,
            "data_dir": host.data_dir,
            "listen": host.listen,
            "gossip": host.gossip,
            "kafka": host.kafka,
            "join": [each.gossip for each in self.hosts],
            "workers": self.workers[host.name],
            "keys": self.keys,
            "object_storage": self.bucket,
        }
        settings |= self.settings.get(host.name, {}) | changed
        lines = (f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
        host.config_file.write_text("".join(lines))
        host.start()

    async def restart(self, host: Host, **changed: Any) -> None:
        """Restart a node as the manual says, and wait until it is back."""
        await self.wait_until_it_can_stop(host)
        await host.stop()
        self.start(host, **changed)
        await self.wait_until_up()

    async def lose(self, host: Host) -> None:
        self.hosts.remove(host)
        await host.lose()

    async def wait_until_it_can_stop(self, host: Host) -> None:
        await self.succeed("cluster", "can-stop", host.name, "--wait", self._world.patience_s)

    async def wait_until_up(self) -> None:
        """Wait until all hosts are in the cluster with their workers, and all partitions led."""

        async def obstacle() -> str | None:
            status = await client.cluster_status()
            nodes = {each.name: each for each in status.nodes if each.standing != "removed"}
            for host in self.hosts:
                if host.name not in nodes:
                    return f"{host.name} is not in the cluster"
                workers = nodes[host.name].workers or (nodes[host.name],)
                if len(workers) < self.workers[host.name]:
                    return f"{host.name} has only {len(workers)} workers"
                if any(each.state != "alive" for each in workers):
                    return f"a worker of {host.name} is not alive"
            if not status.has_majority or status.partitions_without_leader:
                return f"there are no leaders: {status.problems}"
            return None

        async with self.new_client() as client:
            await until(self._world, obstacle)

    def new_client(self, timeout_s: float | None = None) -> AsyncClient:
        servers = [each.listen for each in self.hosts]
        return self._world.new_client(servers, timeout_s or self._world.patience_s)

    @property
    def kafka_servers(self) -> list[str]:
        return [each.kafka for each in self.hosts]

    async def run(self, *arguments: object, timeout_s: float | None = None) -> Ended:
        """Run a command of ``quorumlog`` that connects to this cluster, with ``--json``."""
        servers = [f"--server={each.listen}" for each in self.hosts]
        timeout = f"--timeout={timeout_s or self._world.patience_s}"
        return await self._world.run([*map(str, arguments), *servers, timeout, "--json"])

    async def succeed(self, *arguments: object) -> Any:
        """As :meth:`run`, for a command that has no reason to fail. Returns its document."""
        return succeeded(arguments, await self.run(*arguments)).document


def succeeded(arguments: tuple[object, ...], ended: Ended) -> Ended:
    if ended.code != 0:
        raise Violation(f"`quorumlog {' '.join(map(str, arguments))}` fails with {ended}")
    return ended


async def until(world: World, obstacle: Callable[[], Awaitable[str | None]]) -> None:
    """Wait until ``obstacle`` returns None. Otherwise it returns what has not happened yet."""
    deadline_s = world.awake_s() + world.patience_s
    while True:
        try:
            found = await obstacle()
        except QuorumlogError as error:
            found = f"{type(error).__name__}: {error}"
        if found is None:
            return
        if world.awake_s() > deadline_s:
            raise Violation(f"after {world.patience_s:g} s, {found}")
        await asyncio.sleep(_POLL_S)
