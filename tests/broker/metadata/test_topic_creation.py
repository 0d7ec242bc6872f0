"""Whether a lack of nodes for a new topic is an error that clients retry."""

import pytest

from quorumlog.broker.admin.topics import creation
from quorumlog.errors import Unavailable
from support.brokers import Brokers
from support.virtual_time import simulated


@pytest.mark.parametrize(
    ("nodes", "alive"),
    [("abc", "ab"), ("abcd", "abc")],
    ids=["the drained node is down", "another node is down"],
)
@simulated
async def test_a_topic_waits_for_a_node_that_is_down_while_one_is_drained(nodes, alive):
    async with Brokers(nodes) as brokers:
        await brokers.propose(drain_node={"node": "c"})
        brokers.broker.alive_nodes = lambda: [*alive]
        with pytest.raises(Unavailable, match="2 of 3 are up"):
            creation(brokers.broker, "t", 1, 0, {})
