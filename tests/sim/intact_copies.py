"""Decides whether a fault leaves an intact copy of each batch that may be committed."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from quorumlog.log.format.batch import Batch
from quorumlog.log.segments.paths import name_of
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId
from sim.holes import by_index, stored_segments
from sim.node import SimNode, directory_of

if TYPE_CHECKING:
    from sim.checkers import Checker

_Identity = tuple[int, int]
"""The index and the term of a batch."""


class IntactCopies:
    """A copy counts if it is durable on a voter, and that node is not recovering from a loss."""

    def __init__(self, nodes: Sequence[SimNode], checker: "Checker") -> None:
        self._nodes = nodes
        self._checker = checker

    def survive(
        self, loser: SimNode | None, victim: SimNode, group: RaftGroupId, batches: Iterable[Batch]
    ) -> bool:
        """Whether ``victim`` may lose ``batches``, even if ``loser`` loses everything."""
        added = _identities(by_index(batches))
        if not all(self._checker.is_durable_on(victim.node_id, group, *each) for each in added):
            return False
        holes = self._holes(group)
        holes[victim.node_id] |= added
        return self._are_covered(group, holes, added, loser)

    def survive_without(self, loser: SimNode) -> bool:
        """Whether the present holes can be filled if ``loser`` loses everything."""
        directories = {each for node in self._nodes for each in node.holes.destroyed}
        for group in (RaftGroupId(int(name_of(each))) for each in directories):
            holes = self._holes(group)
            if not self._are_covered(group, holes, set().union(*holes.values()), loser):
                return False
        return True

    def _are_covered(
        self,
        group: RaftGroupId,
        holes: dict[NodeId, set[_Identity]],
        batches: set[_Identity],
        loser: SimNode | None,
    ) -> bool:
        voters = self._checker.lasting_voters(group)
        others = {node.node_id for node in self._nodes if node is not loser and not node.removed}
        for batch in batches:
            damaged = {node for node, lost in holes.items() if batch in lost}
            intact = [
                node
                for node in (voters & others) - damaged
                if self._checker.is_durable_on(node, group, *batch)
            ]
            if not intact:
                # The other voters prove that it was never committed, by electing a leader.
                is_spare = len(damaged) == 1 and len(voters) >= 3 and loser is None
                if not is_spare or self._is_committed(group, batch):
                    return False
            # Operators remove replicas. They keep three of a partition, and two of the metadata.
            elif self._checker.may_move and len(damaged) > (1 if group == METADATA_GROUP else 2):
                return False
        return True

    def _holes(self, group: RaftGroupId) -> dict[NodeId, set[_Identity]]:
        """The destroyed batches that the logs still need, and whose repair is not durable."""
        holes, directory = {}, directory_of(group)
        for node in self._nodes:
            destroyed = _identities(node.holes.destroyed.get(directory, {}))
            for each in stored_segments(node.disk, directory, durable=True) if destroyed else ():
                destroyed -= _identities(by_index(each.batches.values()))
            start_index = self._checker.start_index_of(node.node_id, group)
            holes[node.node_id] = {
                (index, term)
                for index, term in destroyed
                if index >= start_index
                and self._checker.is_durable_on(node.node_id, group, index, term)
            }
        return holes

    def _is_committed(self, group: RaftGroupId, batch: _Identity) -> bool:
        (index, term), committed = batch, self._checker.history(group).committed
        return index <= len(committed) and committed[index - 1].header.term == term


def _identities(batches: dict[int, Batch]) -> set[_Identity]:
    return {(index, batch.header.term) for index, batch in batches.items()}
