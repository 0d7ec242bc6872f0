"""Pairs of roles, for users that need both. Python has no type for an intersection."""

from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.broker.roles.status import StatusBroker
from quorumlog.server.broker.roles.writes import WriteBroker


class ReadWriteBroker(ReadBroker, WriteBroker):
    """For a service that both appends and fetches."""


class ReadStatusBroker(ReadBroker, StatusBroker):
    """For a reader that also needs the state of the nodes."""
