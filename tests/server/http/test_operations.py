"""The routes for deleted topics, usage and the balance plan."""

import pytest

from quorumlog import AsyncClient
from support.http_calls import Api
from support.scrapes import node_in


async def test_deleted_topics_are_listed_brought_back_and_purged(tmp_path):
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        api, ids = Api(node.http_address), []
        for value in (b"first", b"second", b"third"):
            ids.append((await client.create_topic("t")).id)
            await api("POST /topics/t/records", value)
            await api("DELETE /topics/t")
        listed = await api("GET /deleted-topics")
        assert [(each["id"], each["kept_until_ms"] > 0) for each in listed] == [
            (each, True) for each in ids
        ]
        assert (await api("POST /deleted-topics/t/undelete"))["id"] == ids[2]
        assert (await api.send("POST /deleted-topics/t/undelete")).status == 409
        await api("POST /deleted-topics/t/undelete", {"id": ids[0], "new_name": "u"})
        assert (await api("GET /topics/u/partitions/0/records/0"))["value"] == "first"
        for query, status in (("id=x", 400), (f"id={ids[0]}", 404), (f"id={ids[1]}", 200)):
            assert (await api.send(f"DELETE /deleted-topics/t?{query}")).status == status
        assert await api("GET /deleted-topics") == []


@pytest.mark.long
async def test_usage_is_returned_on_request(tmp_path):
    async with node_in(tmp_path) as node:
        api = Api(node.http_address)
        await api("PUT /topics/t")
        await api("POST /topics/t/records", b"a")
        assert (await api("GET /topics/t"))["size_bytes"] is None
        size_bytes = (await api("GET /topics/t?usage"))["size_bytes"]
        for path in ("topics", "topic-summaries"):
            listed = (await api(f"GET /{path}?usage"))[0]
            assert listed["size_bytes"] == size_bytes > 0
            assert listed["object_bytes"] == 0
        assert await api("GET /cluster/balance") == {"moves": [], "obstacle": "", "pinned": 0}
        assert (await api.send("GET /topics/missing/consumers")).status == 404
