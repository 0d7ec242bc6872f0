"""ACLs, authorized operations and SCRAM, beside a Kafka with and without an authorizer."""

from kafka_comparison.differences import Difference
from support.comparison.markers import SCENARIOS
from support.comparison.requests import OK, code
from support.comparison.system import eventually
from support.kafka_security import (
    SHA_512,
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
from support.kafka_wire import batch_of, connected

pytestmark = SCENARIOS

FAILED = "SASL_AUTHENTICATION_FAILED"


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
