"""A search says where it has found its text."""

import base64

from quorumlog import AsyncClient
from support.http_calls import Api
from support.scrapes import node_in


async def test_each_record_has_its_first_match_with_the_bytes_around_it(tmp_path):
    async with node_in(tmp_path) as node, AsyncClient(node.address) as client:
        api = Api(node.http_address)
        await client.create_topic("t")
        records = [
            {"key": "a Pin", "value": "pin"},
            {"value": f"{'€' * 500}-PIN-{'€' * 500}pin"},
            {"value": "none", "headers": {"tool": "pins"}},
            {"value_base64": base64.b64encode(b"\x80" * 50 + b"pin").decode()},
        ]
        await api("POST /topics/t/batches", records)
        page = await api("GET /topics/t/search?text=pin&ignore_case&max_value_bytes=8")
        only_values = await api("GET /topics/t/search?text=pin&ignore_case&in=value")
    assert [list(each["match"].values()) for each in page["records"]] == [
        ["key", 2, 5, "a ", "Pin", ""],
        ["value", 1501, 3008, "€" * 8 + "-", "PIN", "-" + "€" * 31],
        ["headers", 5, 9, "tool:", "pin", "s"],
        ["value", 50, 53, base64.b64encode(b"\x80" * 27).decode(), "pin", ""],
    ]
    assert [each["match"]["in"] for each in only_values["records"]] == ["value"] * 3
