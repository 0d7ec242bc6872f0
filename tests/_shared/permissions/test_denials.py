"""A denial holds by every way: for the events of a store, and for a group's offsets in a topic."""

import asyncio

import pytest

from _shared.permissions.test_indirect_access import call, client_of
from quorumlog import AsyncClient, Client, InvalidArgument, PermissionDenied, RecordData, Rule
from quorumlog._shared.permissions.tokens import bearer
from quorumlog.eventstore import STREAM_DELETED, NewEvent
from quorumlog.eventstore.models import TYPE
from quorumlog.protocol._pb.plain_pb2 import AppendRequest
from support.http_calls import Api
from support.permissions import token_settings, turn_on
from support.scrapes import node_in

TOMBSTONE = RecordData(None, b"s")


def event():
    return NewEvent({}, "paid")


async def produce(client, topic, value=None, headers=None, **options):
    async with client.producer(topic, **options) as producer:
        await producer.send(value, key=b"s", headers=headers)


def alter(**changes):
    return lambda client, topic: client.alter_topic(topic, force=True, **changes)


REMOVALS = {
    "delete": lambda client, topic: client.event_store(topic).delete("s"),
    "truncate": lambda client, topic: client.event_store(topic).truncate("s", 1),
    "keyed tombstone": lambda client, topic: client.append_keyed(topic, [TOMBSTONE]),
    "tombstone": produce,
    "compressed tombstone": lambda client, topic: produce(
        client, topic, headers={"padding": bytes(5000)}, compression="zstd"
    ),
    "deletion with a value": lambda client, topic: produce(
        client, topic, b"{}", {TYPE: STREAM_DELETED.encode()}
    ),
    "transaction": lambda client, topic: client.append_once(topic, {"id": TOMBSTONE}, window_s=9),
    "retention_ms": alter(config={"retention_ms": 1000}),
    "retention_bytes": alter(config={"retention_bytes": 1}),
    "retention_records": alter(config={"retention_records": 1}),
    "compact": alter(config={"cleanup": "compact"}),
    "scavenge": alter(config={"cleanup": "scavenge"}),
    "no index": alter(config={"key_index": False}),
    "partitions": alter(partitions=2),
    "delete the topic": lambda client, topic: client.delete_topic(topic, force=True),
}


async def store_with_events(secured, operator):
    topic = secured.name("store")
    await operator.event_store(topic).append("s", event(), event())
    return topic


def all_but(name, operation, resource):
    return *Rule.operator(name), Rule(name, operation, resource, "deny")


@pytest.mark.parametrize("way", REMOVALS)
async def test_a_denial_of_delete_refuses_each_way_of_removing_events(secured, operator, way):
    topic = await store_with_events(secured, operator)
    async with client_of(secured, *all_but(topic, "delete", f"topic:{topic}")) as client:
        with pytest.raises(PermissionDenied, match=f"`deny {topic} delete topic:{topic}`"):
            await REMOVALS[way](client, topic)
        await client.event_store(topic).append("s", event(), expected=1)
        await client.alter_topic(topic, config={"retention_ms": -1, "fsync": "always"})
    assert len((await operator.event_store(topic).load("s")).events) == 3


async def test_plain_appends_cannot_write_a_tombstone(secured, operator):
    topic = await store_with_events(secured, operator)
    token = bearer(secured.token_of(*all_but(topic, "delete", f"topic:{topic}")))

    def append(**record):
        request = AppendRequest(topic=topic, records=[record]).SerializeToString()
        return call(secured.address, "/quorumlog.v1.Records/Append", request, token)

    await append(key=b"other", value=b"")
    with pytest.raises(PermissionDenied):
        await append(key=b"s")


async def test_a_refused_deletion_does_not_fail_the_appends_beside_it(secured, operator):
    topic = await store_with_events(secured, operator)
    async with client_of(secured, *all_but(topic, "delete", f"topic:{topic}")) as client:
        store = client.event_store(topic)
        await store.append("t", event())
        appends = [store.append(f"s{number}", event()) for number in range(5)]
        *appended, deleted = await asyncio.gather(
            *appends, store.delete("s"), return_exceptions=True
        )
    assert isinstance(deleted, PermissionDenied)
    assert not any(isinstance(each, Exception) for each in appended)


async def test_other_rules_keep_their_meaning(secured, operator):
    topic = await store_with_events(secured, operator)
    async with client_of(secured, *all_but(topic, "manage", f"topic:{topic}")) as client:
        await client.event_store(topic).truncate("s", 1)
        assert await client.event_store(topic).delete("s")
    await operator.create_topic("state", config={"cleanup": "compact", "key_index": True})
    async with client_of(secured, *all_but("changelog", "delete", "topic:state")) as client:
        await produce(client, "state")


@pytest.mark.parametrize("may_write", [False, True])
def test_a_denial_of_delete_refuses_an_erasure(secured, tmp_path, may_write):
    topic, keys = secured.name("people"), tmp_path / "keys"
    with secured.operator.event_store(topic, subject_keys=keys) as store:
        store.append("s", NewEvent({}, "born", subject="ann"))
    token = secured.token_of(Rule(topic, "all" if may_write else "read", f"topic:{topic}"))
    denial = Rule(topic, "delete", f"topic:{topic}", "deny")
    with Client(secured.address, token=token) as client:
        store = client.event_store(topic, subject_keys=keys)
        secured.operator.permissions.add(denial)
        with pytest.raises(PermissionDenied):
            store.forget("ann")
        secured.operator.permissions.remove(denial)
        assert store.forget("ann")
        store.close()


def test_scavenging_needs_manage_and_no_denial_of_delete(secured):
    topic = secured.name("scavenged")
    secured.operator.create_topic(topic, config={"key_index": True, "cleanup": "scavenge"})
    token = secured.token_of(Rule(topic, "write", f"topic:{topic}"))
    with Client(secured.address, token=token) as client:
        with pytest.raises(PermissionDenied):
            client.scavenge_topic(topic)
        secured.operator.permissions.add(Rule(topic, "manage", f"topic:{topic}"))
        client.scavenge_topic(topic)
        secured.operator.permissions.add(Rule(topic, "delete", f"topic:{topic}", "deny"))
        with pytest.raises(PermissionDenied):
            client.scavenge_topic(topic)


# -- offsets -----------------------------------------------------------------------------------


async def group_in_two_topics(operator, name, kind):
    """The keys of the first topic come first."""
    topics = f"{name}-a", f"{name}-b"
    for topic in topics:
        await operator.create_topic(topic)
        async with getattr(operator, kind)(topic, group=name):
            pass
    return topics


@pytest.mark.parametrize("kind", ["consumer", "queue"])
async def test_the_offsets_in_a_denied_topic_are_hidden_and_stay(secured, operator, kind):
    name = secured.name("group")
    hidden, shown = await group_in_two_topics(operator, name, kind)
    table_name = f"quorumlog-{'queue' if kind == 'queue' else 'group'}.{name}"
    first, second = await operator.table(table_name).list("position/")
    async with client_of(secured, *all_but(name, "all", f"topic:{hidden}")) as client:
        group, table = client.group(name), client.table(table_name)
        assert [each.topic for each in (await group.describe()).partitions] == [shown]
        assert list(await table.list("position/", limit=1)) == [second]
        events = await table.watch("position/", start_revision=1).poll(1)
        assert {event.key for event in events} == {second.key}
        for attempt in (
            table.get(first.key),
            table.put(first.key, b"7"),
            table.delete(first.key),
            table.transaction().if_value(first.key, b"0").put("k", b"").commit(),
        ):
            with pytest.raises(PermissionDenied, match=f"topic:{hidden}"):
                await attempt
        with pytest.raises(InvalidArgument, match="does not have topic"):
            await group.drop_topic(hidden)
        await group.drop_topic(shown)
    assert list(await operator.table(table_name).list("position/")) == [first]


@pytest.mark.parametrize("denied", ["read topic:{}-a", "manage group:{}"])
async def test_a_denial_keeps_a_visible_topic_from_being_dropped(secured, operator, denied):
    name = secured.name("group")
    topic, _ = await group_in_two_topics(operator, name, "consumer")
    async with client_of(secured, *all_but(name, *denied.format(name).split())) as client:
        assert len((await client.group(name).describe()).partitions) == 2
        with pytest.raises(PermissionDenied):
            await client.group(name).drop_topic(topic)
        with pytest.raises(PermissionDenied):
            await client.forget_checkpoint(topic, name)


async def test_an_offset_that_may_not_be_deleted_cannot_be_made_to_expire(secured, operator):
    name = secured.name("group")
    await group_in_two_topics(operator, name, "consumer")
    async with client_of(secured, *all_but(name, "manage", f"group:{name}")) as client:
        table = client.table(f"quorumlog-group.{name}")
        position, _ = await table.list("position/")
        await table.put(position.key, position.value)
        with pytest.raises(PermissionDenied):
            await table.put(position.key, position.value, ttl_s=1)


async def test_without_a_denial_the_rules_of_a_group_cover_its_offsets(secured, operator):
    name = secured.name("group")
    topic, _ = await group_in_two_topics(operator, name, "consumer")
    rules = [Rule(name, operation, f"group:{name}") for operation in ("read", "write")]
    async with client_of(secured, *rules, Rule(name, "all", "topic:other", "deny")) as client:
        assert len(await client.table(f"quorumlog-group.{name}").list("position/")) == 2
        await client.group(name).drop_topic(topic)


@pytest.mark.long
async def test_the_denials_hold_over_http(tmp_path):
    async with (
        node_in(tmp_path / "data", **token_settings(tmp_path)) as node,
        AsyncClient(node.address) as first,
        AsyncClient(node.address, token=await turn_on(first)) as operator,
    ):
        await operator.event_store("store").append("s", event())
        hidden, shown = await group_in_two_topics(operator, "g", "consumer")
        await operator.permissions.add(
            *all_but("app", "delete", "topic:store"), Rule("app", "all", f"topic:{hidden}", "deny")
        )
        api = Api(node.http_address, token=await operator.permissions.create_token("app"))
        described = await api("GET /groups/g")
        assert [each["topic"] for each in described["partitions"]] == [shown]
        assert hidden not in str(await api("GET /tables/quorumlog-group.g/keys"))
        assert (await api.error(f"DELETE /groups/g/topics/{hidden}"))[0] == 400
        batch = [{"key": "s", "value": None}]
        assert (await api.error("POST /topics/store/batches", batch))[0] == 403
