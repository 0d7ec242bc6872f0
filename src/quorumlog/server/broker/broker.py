"""What a node does for its clients, whatever their protocol: all roles of ``roles/`` in one object.

Only the code that assembles a node or a port imports this module. It passes the broker on as one of
its roles, or passes on a part, such as ``tables``.
"""

from functools import cached_property
from typing import TYPE_CHECKING

from quorumlog.replication.host import GroupHost
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.broker.roles.reads import ReadStatusBroker
from quorumlog.server.broker.roles.writes import ReadWriteBroker
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.control.controller import Controller

if TYPE_CHECKING:
    from quorumlog.server.broker.backups.object_reading import ObjectReading
    from quorumlog.server.broker.backups.reading import LogReading
    from quorumlog.server.broker.backups.staging import Staging


class Broker(ReadWriteBroker, ReadStatusBroker, AdminBroker):
    """The broker of one node, with the parts that are built on its roles."""

    def __init__(self, host: GroupHost, controller: Controller) -> None:
        super().__init__(host, controller)
        self.budgets = host.budgets
        self.idleness = host.idleness
        self.tables = NodeTables(
            node_id=self.node_id,
            host=host,
            clock=controller.clock,
            known_metadata=self._metadata,
            metadata=lambda: self.metadata,
            hosted=self.hosted,
            lead=self.led,
            append_moving=lambda led, draft, move: self._append_records(
                led, draft, 0, move, is_committed=True
            ),
            propose=self.propose_metadata,
        )

    # Only backups need the next parts, and import them.

    @cached_property
    def log_reading(self) -> "LogReading":
        from quorumlog.server.broker.backups.reading import LogReading

        log_config = self._controller.log_config
        return LogReading(self._host, lambda: self.metadata, log_config, self.address_of)

    @cached_property
    def object_reading(self) -> "ObjectReading":
        from quorumlog.server.broker.backups.object_reading import ObjectReading

        return ObjectReading(self._host, lambda: self.metadata, self._controller.bucket_reader)

    @cached_property
    def staging(self) -> "Staging":
        from quorumlog.server.broker.backups.staging import Staging

        log_config, storage = self._controller.log_config, self._controller.bucket_reader.storage
        return Staging(self._host, lambda: self.metadata, log_config, storage)
