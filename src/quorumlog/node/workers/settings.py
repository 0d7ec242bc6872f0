"""The settings of the further workers of a node. Worker 0 has those of the node itself."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from quorumlog.errors import ConfigError
from quorumlog.net.addresses import is_wildcard, parse_address
from quorumlog.node.config import HTTP_AUTO, HTTP_OFF, NodeConfig
from quorumlog.node.ports.http_port import DEFAULT_PORT
from quorumlog.node.workers.directories import directory_of
from quorumlog.protocol.workers import SEPARATOR

PORT_STEP: Final = 2
"""Not 1, because the stream port is usually the one after that of gRPC."""

_ADDRESSES: Final = ("listen", "advertise", "gossip_advertise", "kafka", "kafka_advertise")
_MAX_PORT: Final = 65_535
_NAME_CHARACTERS: Final = 60
_NAME_BYTES: Final = 128


def config_of(config: NodeConfig, number: int, name: str = "") -> NodeConfig:
    """The settings of a further worker of the node with this ``name``. Raises ConfigError."""
    step = PORT_STEP * number
    changed: dict[str, Any] = {
        setting: _moved(*parse_address(setting, address), step)
        for setting in _ADDRESSES
        if (address := getattr(config, setting))
    }
    return replace(
        config,
        **changed,
        data_dir=directory_of(config.data_dir, number),
        name=_worker_name(name, number),
        gossip=_moved(*config.gossip_address, step),
        stream_port=config.stream_port and config.stream_port + step,
        bootstrap_expect=0,
        http=HTTP_OFF,
    )


def _worker_name(name: str, number: int) -> str:
    """Within the limits of a name, in characters and in the bytes of gossip."""
    suffix = f"{SEPARATOR}{number}"
    start = name[:_NAME_CHARACTERS].encode(errors="replace")[: _NAME_BYTES - len(suffix)]
    return start.decode(errors="ignore") + suffix


def _moved(host: str, port: int, step: int) -> str:
    """Port 0, which takes a free port, stays."""
    if port + step > _MAX_PORT:
        raise ConfigError(
            f"the workers need the ports from {port} to {port + step}, but {_MAX_PORT} is the "
            "highest: choose a lower port"
        )
    return f"{f'[{host}]' if ':' in host else host}:{port and port + step}"


def check_ports(config: NodeConfig, count: int) -> None:
    """Raise ConfigError unless each of ``count`` workers has ports of its own."""
    taken: dict[int, list[tuple[str, str]]] = {}
    for number in range(count):
        for setting, host, port in _ports_of(config_of(config, number) if number else config):
            user = f"{setting} of worker {number}"
            for other_host, other in taken.setdefault(port, []) if port else ():
                if host == other_host or is_wildcard(host) or is_wildcard(other_host):
                    raise ConfigError(
                        f"{other} and {user} would both have port {port}, because worker N adds "
                        f"{PORT_STEP} x N to each port: choose ports that are further apart"
                    )
            taken.setdefault(port, []).append((host, user))


def _ports_of(config: NodeConfig) -> Iterator[tuple[str, str, int]]:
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
