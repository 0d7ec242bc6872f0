"""Derives the settings of a node's further workers from those of the node.

Each worker is a process with its own directory, name and ports. Worker 0 has the settings of the
node itself. Worker N adds 2 x N to each port: if the node listens at 7400, worker 1 listens at
7402. Only worker 0 serves HTTP.

``supervisor.py`` calls :func:`check_ports` before it starts the workers, and :func:`config_of` for
each. The *stream port* is a TCP port to which nodes and clients move their busy gRPC streams.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from quorumlog._shared.net.addresses import is_wildcard, parse_address
from quorumlog.errors import ConfigError
from quorumlog.protocol.workers import SEPARATOR
from quorumlog.server.node.config import HTTP_AUTO, HTTP_OFF, NodeConfig
from quorumlog.server.node.ports.http_port import DEFAULT_PORT
from quorumlog.server.node.workers.directories import directory_of

PORT_STEP: Final = 2
"""Not 1, because the stream port is usually the one after that of gRPC."""

_ADDRESSES: Final = ("listen", "advertise", "gossip_advertise", "kafka", "kafka_advertise")
"""The settings that are empty or have a HOST:PORT, and whose port is simply moved."""
_MAX_PORT: Final = 65_535
_NAME_CHARACTERS: Final = 60
_NAME_BYTES: Final = 128


def config_of(config: NodeConfig, number: int, name: str = "") -> NodeConfig:
    """Return the settings of the further worker ``number``, of the node that is called ``name``.

    Raises:
        ConfigError: a port would be too high.
    """
    step = PORT_STEP * number
    changed: dict[str, Any] = {}
    for setting in _ADDRESSES:
        address = getattr(config, setting)
        if address:
            changed[setting] = _moved(*parse_address(setting, address), step)
    return replace(
        config,
        **changed,
        data_dir=directory_of(config.data_dir, number),
        name=_worker_name(name, number),
        gossip=_moved(*config.gossip_address, step),
        # None and 0 name no port, and stay.
        stream_port=config.stream_port and config.stream_port + step,
        bootstrap_expect=0,  # only worker 0 takes part in forming a cluster
        http=HTTP_OFF,
    )


def _worker_name(name: str, number: int) -> str:
    """Return ``NAME+NUMBER``. The name is cut so that the result stays within the limits of names,
    in characters and in the bytes of gossip."""
    suffix = f"{SEPARATOR}{number}"
    start = name[:_NAME_CHARACTERS].encode(errors="replace")[: _NAME_BYTES - len(suffix)]
    return start.decode(errors="ignore") + suffix


def _moved(host: str, port: int, step: int) -> str:
    """Return HOST:PORT with the port raised by ``step``. Port 0, which takes a free port, stays."""
    if port + step > _MAX_PORT:
        raise ConfigError(
            f"the workers need the ports from {port} to {port + step}, but {_MAX_PORT} is the "
            "highest: choose a lower port"
        )
    shown_host = f"[{host}]" if ":" in host else host
    moved_port = port + step if port else 0
    return f"{shown_host}:{moved_port}"


def check_ports(config: NodeConfig, count: int) -> None:
    """Raise ConfigError unless each of ``count`` workers has ports of its own."""
    # For each port: the hosts on which it is taken, each with a description of its user.
    taken: dict[int, list[tuple[str, str]]] = {}
    for number in range(count):
        for setting, host, port in _ports_of(config_of(config, number) if number else config):
            if not port:
                continue  # the system chooses a free one
            user = f"{setting} of worker {number}"
            for other_host, other in taken.get(port, []):
                if host == other_host or is_wildcard(host) or is_wildcard(other_host):
                    raise ConfigError(
                        f"{other} and {user} would both have port {port}, because worker N adds "
                        f"{PORT_STEP} x N to each port: choose ports that are further apart"
                    )
            taken.setdefault(port, []).append((host, user))


def _ports_of(config: NodeConfig) -> Iterator[tuple[str, str, int]]:
    """Yield the setting, the host and the port of everything that one worker listens on."""
    host, port = parse_address("listen", config.listen)
    yield "listen", host, port
    yield "stream_port", host, config.stream_port or 0
    yield "gossip", *config.gossip_address
    if config.kafka:
        yield "kafka", *parse_address("kafka", config.kafka)
    if config.http in ("", HTTP_AUTO):
        yield "http", host, DEFAULT_PORT
    elif config.http != HTTP_OFF:
        yield "http", *parse_address("http", config.http)
