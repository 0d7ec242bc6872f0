"""ACLs, authorized operations and SCRAM, beside a Kafka with and without an authorizer."""

from kafka_comparison.differences import Difference
from quorumlog.server.kafka.wire.codes import Code
from support.comparison.markers import SCENARIOS
from support.comparison.requests import OK, code
from support.comparison.system import eventually
from support.kafka_assignments import reassign
from support.kafka_groups import commit, delete_offset, find, listed
from support.kafka_security import (
    SHA_512,
    acl_results,
    alter_passwords,
    authorized_operations,
    create_acls,
    delete_acls,
    delete_password,
    describe_acls,
    describe_passwords,
    log_in,
    set_password,
)
from support.kafka_wire import batch_of, connected, schema

pytestmark = SCENARIOS

FAILED = "SASL_AUTHENTICATION_FAILED"
CLUSTER_DENIED = "CLUSTER_AUTHORIZATION_FAILED"


async def until(look, expected):
    """Kafka's broker applies a change shortly after its controller has confirmed it."""

    async def has_changed():
        return await look() == expected

    await eventually(f"the result {expected}", has_changed)


async def login_code(system, *login):
    async with connected(system.addresses[0]) as wire:
        return code(await log_in(wire, *login))


async def test_without_an_authorizer(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        acl, disabled = f"allow User:ann read topic literal {topic}", "SECURITY_DISABLED"
        async with system.wire() as wire:
            seen("creating", await create_acls(wire, acl), [disabled])
            seen("describing", await describe_acls(wire, acl), disabled)
            seen("deleting", await delete_acls(wire, acl), disabled)
            on_topic, on_cluster = await authorized_operations(wire, topic)
        both = {"create", "alter", "describe", "describe-configs", "alter-configs"}
        seen("operations on a topic", on_topic, both | {"read", "write", "delete"})
        seen("on the cluster", on_cluster, both | {"cluster-action", "idempotent-write"})

    await single.compare(scenario)


async def test_filters(authorizing):
    exact, prefix, every, other, group, transaction, cluster = acls = [
        "allow User:f read topic literal eu.orders",
        "deny User:f write topic prefixed eu.",
        "allow User:f alter-configs topic literal *",
        "allow User:f all topic prefixed us.",
        "allow User:f read group literal team/a b*",
        "allow User:f write transaction prefixed eu.",
        "allow User:f idempotent-write cluster literal kafka-cluster",
    ]
    filters = {
        "any User:f any topic match eu.orders": {exact, prefix, every},
        "any User:f any any match eu.x": {prefix, every, transaction},
        "any User:f any topic match -": {exact, prefix, every, other},
        "any User:f any topic any eu.": {prefix},
        "any User:f any topic literal *": {every},
        "any User:f any any prefixed -": {prefix, other, transaction},
        "any User:f read any any -": {exact, group},
        "any User:f all any any -": {other},
        "deny User:f any any any -": {prefix},
        "any User:f any cluster any -": {cluster},
        "any User:* any any any -": set(),
    }

    async def scenario(system, seen):
        async with system.wire() as wire:
            seen("creating", await create_acls(wire, *acls), [OK] * len(acls))
            await until(lambda: describe_acls(wire, "any User:f any any any -"), set(acls))
            seen("creating again", await create_acls(wire, exact), [OK])
            for wanted, expected in filters.items():
                seen(wanted, await describe_acls(wire, wanted), expected)
            invalid = "allow User:f alter cluster literal other", "allow f read topic literal t"
            seen("invalid ACLs", await create_acls(wire, *invalid), ["INVALID_REQUEST"] * 2)
            for_host = await create_acls(
                wire, "allow User:h read topic literal t", host="127.0.0.9"
            )
            seen("a host", for_host, [OK], Difference.ACLS_HAVE_NO_HOST.here(["INVALID_REQUEST"]))
            deleted = await delete_acls(wire, "any User:f any topic match eu.orders")
            seen("deleting", deleted, dict.fromkeys([exact, prefix, every], OK))
            seen("deleting again", await delete_acls(wire, exact), {})

    await authorizing.compare(scenario)


async def test_a_user_may_do_what_its_acls_say(authorizing, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        acls = {
            f"allow User:u all topic prefixed {topic[:4]}",
            f"deny User:u delete topic literal {topic}",
            f"deny User:u read topic literal {topic}",
            "allow User:u alter cluster literal kafka-cluster",
            "allow User:u alter-configs cluster literal kafka-cluster",
            "allow User:u idempotent-write cluster literal kafka-cluster",
        }
        async with system.wire() as wire:
            await alter_passwords(wire, set_password("u", "secret"))
            await create_acls(wire, *acls)
            await until(lambda: describe_acls(wire, "any User:u any any any -"), acls)
        await until(lambda: login_code(system, "u", "secret"), OK)
        async with connected(system.addresses[0]) as wire:
            await log_in(wire, "u", "secret")
            on_topic, on_cluster = await authorized_operations(wire, topic)
            both = {"alter", "describe", "describe-configs", "alter-configs"}
            seen("operations on the topic", on_topic, both | {"write", "create"})
            seen("on the cluster", on_cluster, both | {"idempotent-write"})
            seen("writing", code(await wire.produce(topic, batch_of(b"x"))), OK)
            seen("reading", code((await wire.fetch(topic, 0))[0]), "TOPIC_AUTHORIZATION_FAILED")

    await authorizing.compare(scenario)


async def deletes_offsets(wire):
    return await delete_offset(wire, 0) != Code.GROUP_AUTHORIZATION_FAILED


async def lists_group(wire):
    return "g" in await listed(wire)


async def finds_coordinator(wire):
    return code(await find(wire)) == OK


async def lists_acls(wire):
    return await describe_acls(wire, "any User:nobody any any any -") == set()


async def lists_passwords(wire):
    return await describe_passwords(wire, "nobody") != CLUSTER_DENIED


async def lists_reassignments(wire):
    pb = schema("list_partition_reassignments", 0)
    return code(await wire.call(pb.ListPartitionReassignmentsRequest(topics=None))) == OK


async def reassigns(wire):
    return await reassign(wire, "missing", None) != CLUSTER_DENIED


async def creates_topic(wire):
    pb = schema("create_topics", 5)
    topic = pb.CreatableTopic(
        name="new", num_partitions=1, replication_factor=1, assignments=(), configs=()
    )
    request = pb.CreateTopicsRequest(topics=(topic,), validate_only=True)
    return code((await wire.call(request)).topics[0]) == OK


async def deletes_topic(wire):
    return code((await wire.delete_topics(("missing", None)))[0]) != "TOPIC_AUTHORIZATION_FAILED"


async def writes_tombstone(wire):
    return code(await wire.produce("orders", batch_of(None, key=b"k"))) == OK


async def reads(wire):
    return code((await wire.fetch("orders", 0))[0]) == OK


DECISIONS = [
    (deletes_offsets, "allow read group, deny delete group", False),
    (deletes_offsets, "allow delete group, allow read topic", True),
    (deletes_offsets, "allow read group", False, Difference.READ_DELETES_OFFSETS.here(True)),
    (lists_group, "allow describe cluster", True),
    (lists_group, "allow read topic", False),
    (lists_group, "allow read group, deny describe group", False),
    (finds_coordinator, "allow read group, deny describe group", False),
    (lists_acls, "allow alter cluster", True),
    (lists_acls, "allow alter cluster, deny describe cluster", False),
    (lists_passwords, "allow alter cluster, deny describe cluster", False),
    (lists_reassignments, "allow all cluster", True),
    (lists_reassignments, "allow all cluster, deny describe cluster", False),
    (reassigns, "allow all cluster", True),
    (reassigns, "allow all cluster, deny alter cluster", False),
    (creates_topic, "allow create cluster", True),
    (creates_topic, "allow create cluster, deny all cluster", False),
    (deletes_topic, "allow all topic", True),
    (deletes_topic, "allow all topic, deny describe topic", False),
    (writes_tombstone, "allow write topic, deny delete topic", True),
    (reads, "allow read topic", True),
]
"""A request, the ACLs of its user on all resources of a type, and whether Kafka allows it."""


def acls_for(user, text):
    for effect, operation, kind in map(str.split, text.split(", ")):
        name = "kafka-cluster" if kind == "cluster" else "*"
        yield f"{effect} User:{user} {operation} {kind} literal {name}"


async def test_a_denial_holds_for_each_request_that_needs_its_operation(authorizing):
    users = {text: f"d{number}" for number, (_, text, *_) in enumerate(DECISIONS)}
    acls = [acl for text, user in users.items() for acl in acls_for(user, text)]

    async def scenario(system, seen):
        await system.create_topic("orders")
        async with system.wire() as wire:

            async def commits():
                return code(await find(wire)) == OK and await commit(wire, 0, 0) == Code.NONE

            await eventually("a commit", commits)
            await create_acls(wire, *acls, *acls_for("bob", "allow read topic"))
            await acl_results(wire, ("deny User:bob read topic literal orders", "10.0.0.1"))
            # The passwords come last, so a broker that knows them has the ACLs.
            await alter_passwords(wire, *(set_password(it, "x") for it in [*users.values(), "bob"]))
        await until(lambda: login_code(system, "bob", "x"), OK)

        async def allows(user, request):
            async with connected(system.addresses[0]) as wire:
                assert code(await log_in(wire, user, "x")) == OK
                return await request(wire)

        for request, text, *expected in DECISIONS:
            seen(f"{request.__name__}: {text}", await allows(users[text], request), *expected)
        widened = Difference.DENIAL_IS_FOR_ALL_HOSTS.here(False)
        seen("a denial for another host", await allows("bob", reads), True, widened)

    await authorizing.compare(scenario)


async def test_passwords(authorizing):
    async def scenario(system, seen):
        async with system.wire() as wire:
            seen("setting", await alter_passwords(wire, set_password("p", "one")), [OK])
            await alter_passwords(wire, set_password("p", "two", SHA_512, 8192))
            await until(lambda: describe_passwords(wire, "p"), {"p": {1: 4096, 2: 8192}})
            await until(lambda: login_code(system, "p", "two", SHA_512), OK)
            seen("the other mechanism", await login_code(system, "p", "one"), OK)
            seen("a wrong password", await login_code(system, "p", "two"), FAILED)
            seen("an unknown user", await login_code(system, "q", "one"), FAILED)
            described = await describe_passwords(wire, "p", "p", "q")
            seen("describing", described, {"p": "DUPLICATE_RESOURCE", "q": "RESOURCE_NOT_FOUND"})
            invalid = {
                "an empty name": ([set_password("", "x")], "UNACCEPTABLE_CREDENTIAL"),
                "few iterations": (
                    [set_password("q", "x", iterations=9)],
                    "UNACCEPTABLE_CREDENTIAL",
                ),
                "no mechanism": ([delete_password("p", "")], "UNSUPPORTED_SASL_MECHANISM"),
                "no such password": ([delete_password("q")], "RESOURCE_NOT_FOUND"),
                "twice": ([delete_password("p"), set_password("p", "x")], "DUPLICATE_RESOURCE"),
            }
            for what, (changes, expected) in invalid.items():
                seen(what, await alter_passwords(wire, *changes), [expected])
            seen("deleting", await alter_passwords(wire, delete_password("p")), [OK])
            await until(lambda: login_code(system, "p", "one"), FAILED)

    await authorizing.compare(scenario)
