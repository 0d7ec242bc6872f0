"""Lists of the product's packages that several tests need."""

from typing import Final

BROKER_PACKAGES: Final = (
    "access",
    "admin",
    "broker",
    "cleaning",
    "control",
    "groups",
    "metadata",
    "partition",
    "status",
    "tiering",
    "transactions",
)
"""The layers between the services and the engines: what a node does for its clients."""
