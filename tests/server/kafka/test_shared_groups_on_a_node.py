"""Groups in the shared table of a real node: permissions, quotas, HTTP, metrics, the audit log and
restores."""

import asyncio
import json
import shutil
import zipfile
from urllib.parse import quote

import pytest

from quorumlog import AsyncClient, Node, NodeConfig, PermissionDenied
from quorumlog.backups import back_up_node, restore_node
from quorumlog.client.reports.topic_consumers import consumers_of
from quorumlog.protocol.names import SHARED_GROUPS
from quorumlog.server.kafka.groups import limits
from quorumlog.server.kafka.requests import offset_fetch
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata import model
from support.command_line import succeed
from support.http_calls import Api
from support.kafka_groups import TABLE, commit, committed, fetch, listed
from support.kafka_wire import batch_of, connected, schema
from support.permissions import token_for, token_settings, turn_on
from support.scrapes import scrape
from support.waiting import until

pytestmark = pytest.mark.long

ODD = 'a/b "<i>" ü\\\n'


def node_with(directory, **settings):
    ports = dict.fromkeys(("listen", "gossip", "kafka", "http"), "127.0.0.1:0")
    return Node(NodeConfig(data_dir=directory, disk_reserve_bytes=0, **ports, **settings))


async def append(client, wire, count):
    await client.create_topic("orders", 1, exist_ok=True)
    await client.offsets("orders")
    await wire.produce("orders", batch_of(*[b"x"] * count))


async def test_an_id_is_shown_as_it_was_given_until_its_expiry_is_audited(tmp_path, monkeypatch):
    monkeypatch.setattr(model, "MIN_EXPIRE_GROUPS_S", 1)
    audit = tmp_path / "audit.log"
    async with (
        node_with(tmp_path / "data", audit_log=str(audit)) as node,
        AsyncClient(node.address) as client,
        connected(node.kafka_address) as wire,
    ):
        await append(client, wire, 5)
        assert await commit(wire, 0, 2, group=ODD) == Code.NONE
        api = Api(node.http_address)
        assert await api("GET /groups") == [{"name": ODD, "kind": "consumer"}]
        described = await api(f"GET /groups/{quote(ODD, safe='')}")
        assert (described["name"], described["lag"]) == (ODD, 3)
        assert (await scrape(node)).by("group", "group_lag_records") == {ODD: 3}
        found = await consumers_of(client, "orders", (await client.describe_topic("orders")).id)
        assert [(it.name, it.lag) for it in found.consumers] == [(ODD, 3)]

        await client.alter_cluster(expire_groups_after_s=1)
        pb = schema("describe_configs", 4)
        resource = pb.DescribeConfigsResource(
            resource_type=4,
            resource_name=str(
                (
                    await wire.call(
                        schema("describe_cluster", 0).DescribeClusterRequest(
                            include_cluster_authorized_operations=False
                        )
                    )
                )
                .brokers[0]
                .broker_id
            ),
            configuration_keys=("offsets.retention.minutes",),
        )
        [result] = (await wire.call(pb.DescribeConfigsRequest(resources=(resource,)))).results
        assert [setting.value for setting in result.configs] == ["1"]

        async def is_audited():
            return "ExpireGroup" in audit.read_text()

        await until(is_audited)
        assert await client.list_groups() == {}
    lines = [json.loads(line) for line in audit.read_text().splitlines()]
    lines = [line for line in lines if line["outcome"] == "OK"]
    calls = [line["call"] for line in lines if line["request"].get("table", "").endswith(ODD)]
    assert [call.rpartition("/")[2] for call in calls] == ["CreateSharedGroup", "ExpireGroup"]


async def test_rules_and_quotas_apply_to_each_group_by_its_id(tmp_path):
    async with node_with(tmp_path / "data", **token_settings(tmp_path)) as node:
        async with AsyncClient(node.address, token="") as first:
            await first.create_topic("orders")
            token = await turn_on(first)
        async with AsyncClient(node.address, token=token) as operator:
            in_groups = [("all", f"group:{name}") for name in ("team/*", "a*{2A}")]
            others = ("read", "topic:orders"), ("all", "table:*"), ("write", "group:no create")
            token = await token_for(operator, "app", *in_groups, *others)
            await operator.set_quota("principal:app", groups=3)
            async with connected(node.kafka_address) as wire:
                await wire.authenticate(f"\0\0{token}")
                allowed = ["a*", "team/app", "team/" + "x" * 1000]
                for group in allowed:
                    assert await commit(wire, 0, 0, group=group) == Code.NONE
                for group in ("a*b", "ab", "a%2A", "team", "", "no create"):
                    assert await commit(wire, 0, 0, group=group) == Code.GROUP_AUTHORIZATION_FAILED
                    assert (
                        await fetch(wire, group=group)
                    ).error_code == Code.GROUP_AUTHORIZATION_FAILED
                assert await commit(wire, 0, 0, group="team/more") == Code.POLICY_VIOLATION
                await operator.group("a*").reset("orders", 0)
                assert sorted(await listed(wire)) == allowed
            reader = await token_for(operator, "reader", ("read", "group:team/*"), *others[:2])
        async with AsyncClient(node.address, token=reader) as client:
            assert list(await client.list_groups()) == allowed[1:]
            found = await consumers_of(client, "orders", (await client.describe_topic("orders")).id)
            assert [it.name for it in found.consumers] == allowed[1:]
            for refused in (
                client.group("a*").describe,
                client.group("team/app").delete,
                lambda: client.group("team/app").reset("orders", 0),
                client.table(SHARED_GROUPS).list,
                lambda: client.table(SHARED_GROUPS).put("key", b""),
                lambda: client.delete_topic(SHARED_GROUPS, force=True),
            ):
                with pytest.raises(PermissionDenied):
                    await refused()


async def make_backups(directory):
    """Group ``g`` is shared in the early backup, and has moved in the late one."""
    async with (
        node_with(directory / "data") as node,
        AsyncClient(node.address) as client,
        connected(node.kafka_address) as wire,
    ):
        await append(client, wire, 3)
        for group in ("g", ODD):
            assert await commit(wire, 0, 2, metadata="kept", group=group) == Code.NONE
        await asyncio.to_thread(back_up_node, directory / "data", directory / "early")
        assert await client.table(TABLE).put("key", b"")
        await append(client, wire, 3)
        assert await commit(wire, 0, 5, group=ODD) == Code.NONE
    await asyncio.to_thread(back_up_node, directory / "data", directory / "late")


@pytest.mark.slow
async def test_a_restore_keeps_positions_whichever_partition_was_copied_early(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(limits, "MAX_OWN_TABLES", 0)
    await make_backups(tmp_path)
    for early in ("metadata", SHARED_GROUPS, "orders"):
        directory = tmp_path / early
        late = shutil.copytree(tmp_path / "late", directory / "late")
        manifest = json.loads((late / "backup.json").read_text())
        manifest["node_id"] = "other"
        del manifest["logs"][str(manifest["partitions"].get(f"{early}/0", 0))]
        (late / "backup.json").write_text(json.dumps(manifest))
        restored = restore_node([tmp_path / "early", late], directory / "new", allow_missing=True)
        # The first offsets in the group's own table look like progress, whose outputs may be lost.
        is_doubted = any("cannot go back" in note for note in restored.notes)
        assert restored.is_consistent != is_doubted, restored.notes
        async with node_with(directory / "new") as node, AsyncClient(node.address) as client:
            for group in ("g", ODD):
                assert (await client.group(group).describe()).partitions[0].position == 2
            async with connected(node.kafka_address) as wire:
                assert await committed(wire) == {0: (2, -1, "kept")}
            await client.group("g").delete()
            assert await client.list_groups() == {ODD: "consumer"}


async def test_abandoned_groups_leave_names_in_the_metrics_for_others(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "MAX_OWN_TABLES", 1)
    async with (
        node_with(tmp_path, metrics_max_names=2) as node,
        AsyncClient(node.address) as client,
        connected(node.kafka_address) as wire,
    ):
        await append(client, wire, 5)
        for group, offset in (("live", 5), ("old/1", 0), ("old/2", 0), ("old/3", 0)):
            assert await commit(wire, 0, offset, group=group) == Code.NONE
        lags = (await scrape(node)).by("group", "group_lag_records")
        assert (lags.pop("live"), lags.pop("(other)"), list(lags.values())) == (0, 10, [5])


async def test_the_groups_beyond_a_full_response_are_asked_for_again(tmp_path, monkeypatch):
    monkeypatch.setattr(offset_fetch, "_FULL_BYTES", 1500)
    async with (
        node_with(tmp_path) as node,
        AsyncClient(node.address) as client,
        connected(node.kafka_address) as wire,
    ):
        await append(client, wire, 1)
        names = ["a/1", "a/2", "a/3"]
        for name in names:
            assert await commit(wire, 0, 1, metadata="x" * 1000, group=name) == Code.NONE
        pb = schema("offset_fetch", 8)
        groups = tuple(pb.OffsetFetchRequestGroup(group_id=name, topics=None) for name in names)
        *answered, later = (await wire.call(pb.OffsetFetchRequest(groups=groups))).groups
        assert [len(each.topics) for each in answered] == [1, 1]
        assert (later.error_code, later.topics) == (Code.COORDINATOR_LOAD_IN_PROGRESS, ())
        [again] = (await wire.call(pb.OffsetFetchRequest(groups=groups[2:]))).groups
        assert again.topics[0].partitions[0].committed_offset == 1


@pytest.mark.slow
async def test_a_debug_bundle_has_the_groups_under_safe_names(tmp_path):
    names, path = {ODD, "../x", ".. x"}, tmp_path / "bundle.zip"
    async with (
        node_with(tmp_path / "data") as node,
        AsyncClient(node.address) as client,
        connected(node.kafka_address) as wire,
    ):
        await append(client, wire, 1)
        for name in names:
            assert await commit(wire, 0, 0, group=name) == Code.NONE
        await asyncio.to_thread(succeed, [node.address], "debug", "bundle", str(path))
    with zipfile.ZipFile(path) as bundle:
        files = [name for name in bundle.namelist() if "groups/" in name]
        assert {json.loads(bundle.read(name))["name"] for name in files} == names
    assert all("/" not in name.partition("groups/")[2] for name in files)
