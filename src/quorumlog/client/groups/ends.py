"""Tells a member without ``follow`` when its group has read the records that existed at its start.

The member's own partitions are not enough. It may get more, for example when the lease of a member
that has crashed ends.
"""

from collections.abc import Mapping

from quorumlog.client.groups.joining import GroupServices, sources_of
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.groups.stored import StoredGroup
from quorumlog.client.routing.routes import TopicLayout
from quorumlog.coordination.table import AsyncTable
from quorumlog.protocol.group_keys import Source
from quorumlog.protocol.topic_id import first_group_of


class GroupEnds:
    """The end offsets of a member's topics when it was opened.

    Attributes:
        unfinished: the partitions whose committed offset is not known to have reached the end.
        without_other_owner: those of them that no other member is known to read.
    """

    def __init__(self, table: AsyncTable[bytes]) -> None:
        self._table = table
        self._ends: dict[TopicPartition, int] = {}
        self.unfinished: dict[TopicPartition, Source] = {}
        self.without_other_owner: list[TopicPartition] = []

    @staticmethod
    async def find(
        services: GroupServices, table: AsyncTable[bytes], layouts: Mapping[str, TopicLayout]
    ) -> "GroupEnds":
        ends = GroupEnds(table)
        for topic, layout in layouts.items():
            found = await services.fetches.list_all(topic, layout, "latest")
            for source in sources_of(topic, layout):
                place, offsets = TopicPartition(topic, source.partition), found[source.partition]
                ends._ends[place] = offsets.offset
                # Also an empty partition: its reader raises if the group has not read what it had.
                if offsets.offset > 0:
                    ends.unfinished[place] = source
        ends.without_other_owner = list(ends.unfinished)
        return ends

    def of(self, place: TopicPartition) -> int:
        """A partition that was added later had no records."""
        return self._ends.get(place, 0)

    async def update(self, services: GroupServices, member_id: int) -> None:
        """Read the committed offsets and the owners. A deleted topic counts as finished."""
        if not self.unfinished:
            return
        stored = await StoredGroup.read(self._table)
        topics = sorted({place.topic for place in self.unfinished})
        layouts = [await services.find(topic) for topic in topics]
        existing = {first_group_of(layout.id) for layout in layouts if layout is not None}
        self.unfinished = {
            place: source
            for place, source in self.unfinished.items()
            if source.number in existing and stored.positions.get(source, 0) < self._ends[place]
        }
        self.without_other_owner = [
            place
            for place, source in self.unfinished.items()
            if stored.owners.get(source) in (None, member_id)
        ]
