"""Binds the port at which a node serves Kafka's clients, and finds the address to advertise.

A node needs both early in its start, for its gossip tags. This module imports nothing of Kafka's
protocol, so a node without the port never loads that.
"""

import errno
import socket

from quorumlog._shared.net.addresses import is_wildcard, listening_socket, parse_address
from quorumlog.errors import AddressInUse
from quorumlog.server.node.config import NodeConfig


def bind_kafka(config: NodeConfig) -> socket.socket | None:
    """Listen at the address of the setting ``kafka``, if it has one. Raises AddressInUse."""
    if not config.kafka:
        return None
    host, port = parse_address("kafka", config.kafka)
    try:
        return listening_socket(host, port)
    except OSError as error:
        reason = "another process listens there" if error.errno == errno.EADDRINUSE else str(error)
        raise AddressInUse(
            f"the Kafka port {port} of {host} cannot be listened on: {reason}: set --kafka to "
            "another HOST:PORT"
        ) from error


def kafka_advertise(config: NodeConfig, listening: socket.socket, advertised: str) -> str:
    """Return the HOST:PORT to which Kafka's clients are sent, unless a setting names one.

    A port that listens on all interfaces gets the host of ``advertised``, the node's gRPC address.
    The number comes from the socket, because the setting may be 0.
    """
    is_everywhere = is_wildcard(parse_address("kafka", config.kafka)[0])
    host = (advertised if is_everywhere else config.kafka).rpartition(":")[0]
    return config.kafka_advertise or f"{host}:{listening.getsockname()[1]}"
