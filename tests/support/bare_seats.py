"""A group of Kafka's new protocol without a node: its table is only a state in memory."""

from itertools import count
from types import SimpleNamespace

from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.state import TableState
from quorumlog.server.groups.stores.store import GroupStore
from quorumlog.server.kafka.groups.migration import ClassicMembers
from quorumlog.server.kafka.groups.rebalance import Group
from quorumlog.server.kafka.groups.seated import JOINS, Heartbeat, SeatedGroup
from quorumlog.server.kafka.groups.seats import Seats

LEASE = 1


class BareReplica:
    def __init__(self):
        self.state = TableState()

    def new_changes(self):
        return Changes(self.state, 0)

    def append(self, changes):
        pass


class BareMetadata:
    """``sizes`` has the partitions of each topic. The topics have the numbers from 1 on."""

    def __init__(self, **sizes):
        self.sizes = sizes
        self.applied_index = 0
        self.next_group = len(sizes) + 1

    def has_topic(self, name):
        return name in self.sizes

    def topic(self, name):
        return SimpleNamespace(config=SimpleNamespace(table=False))

    def partition(self, name, partition):
        return SimpleNamespace(group=list(self.sizes).index(name) + 1)

    def partition_count(self, name):
        return self.sizes[name]


class BareCoordinator:
    """With the ``replica`` of another one, it is the next coordinator."""

    def __init__(self, metadata, replica=None, now_s=0.0):
        self.metadata, self.replica, self.now_s = metadata, replica or BareReplica(), now_s
        numbers = count(1)

        def new_id(client_id):
            return f"classic-{next(numbers)}"

        store = GroupStore(SimpleNamespace(replica=self.replica), "g", "quorumlog-group.g")
        self.seats = Seats(store, metadata, SimpleNamespace(wall_ms=lambda: 0))
        self.seats.lease = LEASE
        self.seated = SeatedGroup(self.seats, now_s)
        self.group = Group(new_id)
        self.classic = ClassicMembers(self.seated, self.seats, self.group, new_id)

    def heartbeat(self, beat):
        if beat.epoch == JOINS and not self.seated.members:
            self.seated.check_join(beat)
            self.classic.seat_all(self.now_s)
        return self.seated.heartbeat(beat, self.now_s)

    def join(self, id, **fields):
        fields = {"names": list(self.metadata.sizes), "rebalance_ms": 60_000, **fields}
        return self.heartbeat(Heartbeat(id, JOINS, owned=(), **fields))
