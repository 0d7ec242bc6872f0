"""A node of release 0.2 ignores leader epochs, so the client must not trust its refusals."""

import pytest

from examples.local_cluster import NodeProcess, free_address
from quorumlog import (
    ABSENT,
    AsyncClient,
    ComparisonFailed,
    OutcomeUnknown,
    WrongExpectedVersion,
    __version__,
)
from quorumlog.eventstore import NewEvent
from support.lossy_calls import LossyCalls
from support.waiting import until
from upgrade.release import RELEASE_0_2, source_of


@pytest.mark.slow
async def test_refusals_after_a_lost_attempt_are_final_only_after_the_upgrade(tmp_path):
    listen, gossip = free_address(), free_address()

    def start(environment):
        node = NodeProcess(
            "node", tmp_path / "node", listen=listen, gossip=gossip, environment=environment
        )
        node.start()
        return node

    def claim(value):
        return store.append("ada", NewEvent(value, "claimed"), expected=ABSENT)

    def put(value):
        return table.put("slot", value.encode(), if_absent=True)

    writes = (("Write", put, ComparisonFailed), ("AppendKeyed", claim, WrongExpectedVersion))
    node = start({"PYTHONPATH": str(source_of(RELEASE_0_2))})
    try:
        node.wait_serving()
        async with AsyncClient(listen) as client:
            table, store = client.table("slots"), client.event_store("names")
            calls = LossyCalls(client)
            for method, write, refusal in writes:
                calls.lose_response(method)
                await write("first")
                with pytest.raises(refusal):
                    await write("second")
                calls.delay_request(method)
                with pytest.raises(OutcomeUnknown):
                    await write("late")
            assert node.terminate() == 0
            node = start({})
            node.wait_serving()
            await until(lambda: _is_upgraded(client))
            for method, write, refusal in writes:
                calls.delay_request(method)
                with pytest.raises(refusal):
                    await write("late")
            await table.delete("slot")
            await store.delete("ada")
            await calls.deliver()
            assert await table.get("slot") is None
            assert not (await store.load("ada")).events
    finally:
        if node.running:
            node.kill()


async def _is_upgraded(client):
    return (await client.cluster_status()).nodes[0].version == __version__
