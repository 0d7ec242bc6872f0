"""A node of release 0.2 does not report problems, so the status must not call it healthy."""

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import AsyncClient
from support.scrapes import node_in
from support.waiting import until
from upgrade.release import RELEASE_0_2, source_of


@pytest.mark.slow
async def test_the_problems_of_an_older_node_are_unknown_whichever_node_is_asked(tmp_path):
    listen, gossip = free_address(), free_address()
    environment = {"PYTHONPATH": str(source_of(RELEASE_0_2))}
    old = NodeProcess(
        "old", tmp_path / "old", listen=listen, gossip=gossip, environment=environment
    )

    async def has_only(address, message):
        async with AsyncClient(address) as client:
            problems = (await client.cluster_status()).problems
        return [(each.name, each.message) for each in problems] == [("ProblemsUnknown", message)]

    old.start()
    try:
        old.wait_serving()
        async with node_in(tmp_path / "new", bootstrap_expect=3, join=(gossip,)) as new:
            await new.wait_ready(30)
            text = "old runs release 0.2.0, which does not report {}, such as a full disk"
            await until(lambda: has_only(new.address, text.format("its problems")))
            await until(lambda: has_only(listen, text.format("the problems of any node")))
    finally:
        old.kill()
