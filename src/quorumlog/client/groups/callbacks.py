"""The functions that a program wants called at each rebalance."""

from collections.abc import Callable
from typing import NamedTuple

from quorumlog.client.groups.member import Rebalance
from quorumlog.client.groups.models import TopicPartition

Callback = Callable[[list[TopicPartition]], object]


class Callbacks(NamedTuple):
    """The program's callbacks, with a field for each kind of ``Rebalance``."""

    assigned: Callback | None
    revoked: Callback | None
    lost: Callback | None

    def call(self, rebalance: Rebalance) -> object:
        callback = getattr(self, rebalance.kind)
        return None if callback is None else callback(list(rebalance.partitions))
