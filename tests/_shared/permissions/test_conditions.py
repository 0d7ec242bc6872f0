"""A conflict tells which events exist, so a condition with a query needs the permission to read."""

import asyncio

from quorumlog import AsyncClient, PermissionDenied, Rule
from quorumlog.eventstore import NewEvent, Query


async def test_a_writer_is_denied_only_the_appends_with_a_query(secured):
    topic, principal = secured.name("shop"), secured.name("writer")
    secured.operator.create_topic(topic, config={"key_index": True})
    token = secured.token_of(Rule(principal, "write", f"topic:{topic}"))
    async with AsyncClient(secured.address, token=token) as client:
        store = client.event_store(topic)
        await store.append(None, NewEvent(0, "plain", tags=["x"]))
        queries = [None, None, Query(tags=["x"]), None, Query(tags=["free"]), None]
        appends = [store.append(None, NewEvent(0, "plain"), unless=each) for each in queries]
        results = await asyncio.gather(*appends, store.load(Query()), return_exceptions=True)
    denied = [at for at, each in enumerate(results) if isinstance(each, Exception)]
    assert denied == [2, 4, 6]
    assert {(type(results[at]), results[at].operation) for at in denied} == {
        (PermissionDenied, "read")
    }
    assert len(secured.operator.event_store(topic).load(Query())) == 5
