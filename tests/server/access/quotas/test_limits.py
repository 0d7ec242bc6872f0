"""The limits that refuse: partitions, groups and stored bytes. Also how quotas are kept."""

import asyncio
import json

import pytest

from cli.runner import invoke
from quorumlog import InvalidArgument, NotFound, ProtocolError, QuotaExceeded, QuotaInfo
from quorumlog.server.access.quotas.connections import peer_at
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.quotas import MAX_QUOTAS
from quorumlog.server.metadata.state import MetadataState
from support.coordinators import on_nodes
from support.group_members import records_of, send
from support.hooked_cluster import HookedCluster

KIB = bytes(1024)
EMPTY_BYTES = 12 * 1024
"""The size of a partition without records."""


async def refusal(call):
    with pytest.raises(QuotaExceeded) as raised:
        await call
    return raised.value.subject, raised.value.limit


@on_nodes(3)
async def test_no_way_leads_beyond_the_partitions(cluster, client):
    await client.alter_cluster(keep_deleted_s=60)
    await client.set_quota("prefix:a.", partitions=3)
    creations = (client.create_topic(f"a.{number}") for number in range(5))
    outcomes = await asyncio.gather(*creations, return_exceptions=True)
    created = [each.name for each in outcomes if not isinstance(each, QuotaExceeded)]
    assert len(created) == 3
    refused = "prefix:a.", "partitions"
    assert await refusal(client.alter_topic(created[0], partitions=2)) == refused
    assert await refusal(client.table("a.table").put("k", b"")) == refused
    await client.delete_topic(created[0])
    await client.create_topic("a.next")
    assert await refusal(client.undelete_topic(created[0])) == refused
    await client.undelete_topic(created[0], new_name="b")
    used = {"partitions": 3}
    assert await client.list_quotas() == [QuotaInfo("prefix:a.", used, used, False)]


@on_nodes(1)
async def test_groups_and_queues_count_by_their_names(cluster, client):
    await client.create_topic("in")
    await client.set_quota("prefix:a.", groups=1, partitions=0)
    async with client.consumer("in", group="a.first"):
        refused = "prefix:a.", "groups"
        assert await refusal(client.consumer("in", group="a.second").__aenter__()) == refused
        assert await refusal(client.queue("in", "a.third").__aenter__()) == refused


@pytest.mark.long
@on_nodes(3)
async def test_a_full_prefix_takes_records_again_after_a_purge(cluster, client):
    await client.alter_cluster(keep_deleted_s=60)
    await client.set_quota("prefix:a.", stored_bytes=4 * EMPTY_BYTES + 10_000)
    await client.create_topic("a.t", partitions=3)
    await client.create_topic("a.keyed", config={"key_index": True})
    for partition in range(3):  # each at another leader
        await send(client, "a.t", [KIB * 4], partition)
    await asyncio.sleep(1.2)
    refused = "prefix:a.", "stored_bytes"
    assert await refusal(send(client, "a.t", [b""])) == refused
    assert len(await records_of(client, "a.t")) == 3
    await client.delete_topic("a.t")
    await asyncio.sleep(1.2)
    assert await refusal(client.append_keyed("a.keyed", [(b"k", b"v")])) == refused
    await client.purge_topic("a.t")
    await asyncio.sleep(1.2)
    await client.append_keyed("a.keyed", [(b"k", b"v")])


@on_nodes(1)
async def test_a_flood_is_refused_before_the_next_measurement(cluster, client):
    await client.create_topic("a.t")
    await client.set_quota("prefix:a.", stored_bytes=EMPTY_BYTES + 5000)
    await asyncio.sleep(0.3)
    await client.list_quotas()
    async with client.producer("a.t", batch_bytes=1100) as producer:
        sent = [await producer.submit(KIB) for _ in range(8)]
        outcomes = await asyncio.gather(*sent, return_exceptions=True)
        with pytest.raises(QuotaExceeded):
            await producer.flush()
    assert [isinstance(each, QuotaExceeded) for each in outcomes] == [False] * 5 + [True] * 3
    assert len(await records_of(client, "a.t")) == 5


@on_nodes(1)
async def test_a_full_table_takes_deletions_and_leases_and_no_transaction_adds_to_it(
    cluster, client
):
    table = client.table("a.settings")
    await client.create_topic("a.t")
    await table.put("old", KIB)
    await client.set_quota("prefix:a.", stored_bytes=0)
    outcomes = await asyncio.gather(
        table.put("new", b"v"), table.put("new", b"v"), table.delete("old"), return_exceptions=True
    )
    assert [isinstance(each, QuotaExceeded) for each in outcomes] == [True, True, False]
    await (await table.lease(1)).revoke()
    transaction = client.table("other").transaction()
    transaction.put("k", b"v")
    transaction.append("a.t", b"v")
    assert await refusal(transaction.commit()) == ("prefix:a.", "stored_bytes")
    assert await client.table("other").get("k") is None


@on_nodes(1)
async def test_wrong_quotas_are_refused(cluster, client):
    for subject, limits, text in (
        ("billing", {"groups": 1}, "must be principal:NAME"),
        ("prefix:a*", {"groups": 1}, "not a valid prefix"),
        ("prefix:a", {"connections": 1}, "has no connections"),
        ("prefix:a", {}, "at least one of"),
        ("prefix:a", {"requests_s": 0}, "must be 1 to"),
        ("prefix:a", {"groups": 1 << 70}, "must be 0 to"),
        ("prefix:a", {"groups": "1"}, "groups"),
        ("principal:node", {"groups": 1}, "reserved"),
        ("principal:", {"groups": 1}, "a principal must have"),
    ):
        with pytest.raises(InvalidArgument, match=text):
            await client.set_quota(subject, **limits)
    with pytest.raises(NotFound, match="has no quota"):
        await client.delete_quota("prefix:a")
    assert await client.list_quotas() == []


def set_groups(subject):
    return pb.Command(set_quota={"subject": subject, "limits": [{"name": "groups", "value": 1}]})


def test_quotas_and_owners_are_in_snapshots():
    state, restored = MetadataState(), MetadataState()
    topic = {"name": "t", "partitions": 1, "replicas": 1, "candidates": ["a"], "owner": "shop"}
    state.apply(
        pb.Command(register_node={"node": {"id": "a", "address": "h:1"}}).SerializeToString(), 1
    )
    for index, command in enumerate((set_groups("principal:*"), pb.Command(create_topic=topic)), 2):
        assert not state.apply(command.SerializeToString(), index).error
    restored.restore(state.snapshot())
    assert restored.quotas.by_subject == {"principal:*": {"groups": 1}}
    assert restored.topic("t").owner == "shop"
    with pytest.raises(ProtocolError, match="does not know"):
        restored.restore(state.snapshot().replace(b'"groups"', b'"later"'))


def test_the_number_of_quotas_has_a_limit():
    state = MetadataState()
    commands = [set_groups(f"prefix:{number}") for number in (*range(MAX_QUOTAS + 1), 0)]
    errors = [state.apply(it.SerializeToString(), at).error for at, it in enumerate(commands, 1)]
    assert errors == [""] * MAX_QUOTAS + ["INVALID_ARGUMENT", ""]


def test_the_command_sets_lists_and_deletes():
    cluster = HookedCluster()
    cluster.add_topic("a.t", 2)

    def quota(line):
        return invoke(cluster, "quota", *line.split())

    assert "no quotas" in quota("list").out
    assert quota("set prefix:a. --partitions 5 --write-bytes-s 1.5MiB").code == 0
    assert quota("set prefix:a. --partitions 3 --groups none").code == 0
    assert [line.split() for line in quota("list").out.splitlines()[1:]] == [
        ["prefix:a.", "partitions", "2", "3"],
        ["prefix:a.", "groups", "-", "none"],
        ["prefix:a.", "write_bytes_s", "0", "B", "1.5", "MiB"],
    ]
    assert "permissions are off" in quota("set principal:* --stored-bytes 2kB").err
    assert quota("delete prefix:a.").code == 0
    assert json.loads(quota("list --json").out) == [
        {
            "subject": "principal:*",
            "limits": {"stored_bytes": 2000},
            "used": {},
            "is_default": False,
        }
    ]
    for wrong in ("--partitions 1kB", "--partitions 1.5", "--stored-bytes much"):
        assert quota(f"set prefix:a. {wrong}").code == 2


def test_the_commands_count_and_list_the_clients_of_all_nodes():
    cluster = HookedCluster()
    for number, address in enumerate(cluster.addresses):
        tenants = cluster.node(address).services.tenants
        tenants.connect(peer_at("kafka", "::1", number, f"p{number}"), "")
    assert "\n3 client connections\n" in invoke(cluster, "cluster", "status").out
    lines = invoke(cluster, "cluster", "clients", "--principal", "p1").out.splitlines()
    assert (lines[1].split()[:4], lines[2]) == (["node2", "[::1]:1", "kafka", "p1"], "1 connection")
    cluster.kill("node3:7400")
    lines = invoke(cluster, "cluster", "clients", "--limit", "1").out.splitlines()
    assert lines[2:] == ["2 connections, of which 1 shown", "no response from node3"]
