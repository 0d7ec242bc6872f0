"""Lists of the product's packages that several tests need."""

from typing import Final

BROKER_PACKAGES: Final = (
    "server.access",
    "server.admin",
    "server.broker",
    "server.cleaning",
    "server.control",
    "server.groups",
    "server.metadata",
    "server.partition",
    "server.status",
    "server.tiering",
    "server.transactions",
)
"""The layers between the services and the engines: what a node does for its clients."""
