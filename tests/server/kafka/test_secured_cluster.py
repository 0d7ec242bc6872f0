"""ACLs and passwords in a cluster of three nodes with permissions, also with real clients."""

import asyncio
import json
import os
import shlex
import sys
from contextlib import asynccontextmanager, closing
from datetime import timedelta

import aiokafka
import confluent_kafka
import kafka
import pytest
from confluent_kafka import admin

from quorumlog import AsyncClient, Rule
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.testing import Cluster
from support.kafka_groups import commit, find
from support.kafka_java import needs_java, output_of, tool
from support.kafka_security import (
    SHA_256,
    SHA_512,
    ScramClient,
    acl_results,
    alter_passwords,
    create_acls,
    delete_acls,
    describe_acls,
    describe_passwords,
    log_in,
    set_password,
)
from support.kafka_steady import LIBRARIES, replace_token, steady_client
from support.kafka_wire import batch_of, connected, schema
from support.permissions import token_settings
from support.waiting import until, wait_for

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.timeout(600)]

WAIT_S = 120
OK = "NONE"


class Secured:
    """The cluster, and the native client and the token of its operator ``ops``."""

    def __init__(self, cluster, audit_log):
        self.cluster, self.audit_log = cluster, audit_log
        self.addresses = cluster.kafka_servers.split(",")
        self.client = cluster.client()
        self.permissions = self.client.permissions
        self.token = self.permissions.create_token("ops")
        self.permissions.add(*Rule.operator("ops"))
        self.permissions.enable()

    @asynccontextmanager
    async def wire(self, token=None):
        async with connected(self.addresses[0]) as wire:
            await wire.authenticate(f"\0anyone\0{token or self.token}")
            yield wire

    def rules_of(self, principal):
        rules = self.permissions.describe().rules
        return {f"{it.operation} {it.resource}" for it in rules if it.principal == principal}

    def settings(self, user, password, mechanism):
        return {
            "bootstrap.servers": self.cluster.kafka_servers,
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": mechanism,
            "sasl.username": user,
            "sasl.password": password,
        }


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    directory = tmp_path_factory.mktemp("secured")
    audit_log = directory / "audit"
    with Cluster(3, kafka="auto", audit_log=audit_log, **token_settings(directory)) as cluster:
        yield Secured(cluster, audit_log)


async def test_only_a_caller_with_grant_sees_or_changes_acls_and_passwords(secured):
    secured.permissions.add(*Rule.operator("most"), Rule("most", "grant", "cluster", "deny"))
    denied, everything = "CLUSTER_AUTHORIZATION_FAILED", "any - any any any -"
    async with secured.wire(secured.permissions.create_token("most")) as wire:
        assert await create_acls(wire, "allow User:most read topic literal t") == [denied]
        assert await describe_acls(wire, everything) == denied
        assert await delete_acls(wire, everything) == denied
        assert await alter_passwords(wire, set_password("ops", "mine")) == [denied]
        assert await describe_passwords(wire) == denied


async def test_acls_cannot_lock_the_last_operator_out(secured):
    async with secured.wire() as wire:
        denial = "deny User:* alter cluster literal kafka-cluster"
        assert await create_acls(wire, denial) == ["POLICY_VIOLATION"]
        results = await delete_acls(wire, "any User:ops any any any -")
        assert list(results.values()) == ["POLICY_VIOLATION"] * 4
    assert secured.rules_of("ops") == {"all *"}


async def test_a_native_rule_is_removed_only_with_all_of_its_acls(secured):
    secured.permissions.add(Rule("wide", "manage", "topic:t"), Rule("wide", "read", "table:t"))
    async with secured.wire() as wire:
        one = "allow User:wide delete topic literal t"
        assert await delete_acls(wire, one) == {one: "INVALID_REQUEST"}
        assert secured.rules_of("wide") == {"manage topic:t", "read table:t"}
        assert list((await delete_acls(wire, "any User:wide any any any -")).values()) == [OK] * 3
    assert secured.rules_of("wide") == {"read table:t"}


async def follow_advice(secured, message):
    program, *arguments = shlex.split(message.split("`")[-2])
    settings = {"QUORUMLOG_SERVER": secured.cluster.servers[0], "QUORUMLOG_TOKEN": secured.token}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", program, *arguments, env=os.environ | settings
    )
    assert await process.wait() == 0


@pytest.mark.parametrize(
    ("denial", "host"),
    [
        ("deny User:* read topic literal w", "10.0.0.1"),
        ("deny User:withheld describe-configs topic literal w", "*"),
        ("deny Group:guests read topic literal w", "*"),
    ],
)
async def test_a_request_whose_denial_is_refused_allows_nothing(secured, denial, host):
    async with secured.wire() as wire:
        allowed = "allow User:withheld all topic literal w", "*"
        results = await acl_results(wire, allowed, (denial, host))
    assert [result.error_code for result in results] == [Code.INVALID_REQUEST] * 2
    assert not secured.rules_of("withheld")
    assert "read topic:w" not in secured.rules_of("*")


async def test_a_denial_for_one_host_limits_the_acls_of_other_requests(secured):
    async with secured.wire() as wire:
        [result] = await acl_results(wire, ("deny User:bob read group literal a b", "10.0.0.1"))
        assert await create_acls(wire, "allow User:bob read group prefixed a") == [OK]
    assert result.error_code == Code.INVALID_REQUEST
    assert secured.permissions.decide([("read", "group:a b")], principal="bob")[0].allowed is False
    await follow_advice(secured, result.error_message)
    assert secured.rules_of("bob") == {"consume group:a*"}


@pytest.mark.parametrize(
    ("allowed", "denied", "wanted"),
    [
        (("read", "*"), ("read", "topic:t"), "read topic any -"),
        (("read", "table:t"), ("all", "*"), "any any any -"),
    ],
)
async def test_a_denial_stays_with_the_permission_that_it_limits(secured, allowed, denied, wanted):
    rules = Rule("limited", *allowed), Rule("limited", *denied, "deny")
    secured.permissions.add(*rules)
    async with secured.wire() as wire:
        results = await delete_acls(wire, f"any User:limited {wanted}")
    assert set(results.values()) == {"INVALID_REQUEST"}
    secured.permissions.remove(*rules)  # both still exist


async def test_a_denial_of_delete_refuses_tombstones_only_for_events(secured):
    secured.client.create_topic("kept-events", config={"key_index": True}, replicas=1)
    secured.client.create_topic("kept-state", config={"cleanup": "compact"}, replicas=1)
    secured.permissions.add(
        Rule("app", "write", "topic:kept-*"), Rule("app", "delete", "topic:kept-*", "deny")
    )
    token = secured.permissions.create_token("app")

    async def outcome(topic, value):
        """At the one node that leads the topic."""
        for address in secured.addresses:
            async with connected(address) as wire:
                await wire.authenticate(f"\0anyone\0{token}")
                result = await wire.produce(topic, batch_of(value, key=b"k"))
                if result.error_code in (Code.NONE, Code.TOPIC_AUTHORIZATION_FAILED):
                    return result.error_code
        return await outcome(topic, value)

    assert await outcome("kept-events", b"event") == Code.NONE
    assert await outcome("kept-events", None) == Code.TOPIC_AUTHORIZATION_FAILED
    assert await outcome("kept-state", None) == Code.NONE


async def test_each_node_omits_the_offsets_in_a_denied_topic(secured):
    group = "shared/group"
    async with secured.wire() as wire:
        for topic in ("offsets-hidden", "offsets-shown"):
            secured.client.create_topic(topic)

            async def commits(topic=topic):
                return await commit(wire, 0, 0, topic=topic, group=group) == Code.NONE

            await find(wire, group)
            await until(commits, WAIT_S)
    secured.permissions.add(
        *Rule.operator("viewer"), Rule("viewer", "all", "topic:offsets-hidden", "deny")
    )
    token = secured.permissions.create_token("viewer")
    for address in secured.cluster.servers:
        async with AsyncClient(address, token=token) as client:
            partitions = (await client.group(group).describe()).partitions
        assert [each.topic for each in partitions] == ["offsets-shown"]


async def test_a_request_may_have_more_acls_than_a_native_call(secured):
    acls = [f"allow User:many read topic literal t{number}" for number in range(150)]
    async with secured.wire() as wire:
        results = await create_acls(wire, "allow User:many all user literal x", *acls)
        assert results == ["INVALID_REQUEST"] + [OK] * 150
        assert await delete_acls(wire, "any User:many any any any -") == dict.fromkeys(acls, OK)
    assert not secured.rules_of("many")


@pytest.mark.parametrize("operation", ["alter-configs", "alter", "delete"])
async def test_an_acl_allows_one_kind_of_change_of_a_topic(secured, operation):
    name = f"only-{operation}"
    secured.client.create_topic(name)
    async with secured.wire() as wire:
        await create_acls(wire, f"allow User:{name} {operation} topic literal {name}")
    timeout = timedelta(seconds=WAIT_S)
    pb = schema("incremental_alter_configs", 1)
    setting = pb.AlterableConfig(name="retention.ms", config_operation=0, value="1000")
    resource = pb.AlterConfigsResource(resource_type=2, resource_name=name, configs=(setting,))
    configure = pb.IncrementalAlterConfigsRequest(resources=(resource,), validate_only=False)
    pb = schema("create_partitions", 3)
    topics = (pb.CreatePartitionsTopic(name=name, count=2, assignments=None),)
    grow = pb.CreatePartitionsRequest(topics=topics, timeout=timeout, validate_only=False)
    delete = schema("delete_topics", 5).DeleteTopicsRequest(topic_names=(name,), timeout=timeout)
    async with secured.wire(secured.permissions.create_token(name)) as wire:
        codes = {
            "alter-configs": (await wire.call(configure)).responses[0].error_code,
            "alter": (await wire.call(grow)).results[0].error_code,
            "delete": (await wire.call(delete)).responses[0].error_code,
        }
    assert codes == dict.fromkeys(codes, Code.TOPIC_AUTHORIZATION_FAILED) | {operation: Code.NONE}


async def create_by_asking(wire, name):
    """A node waits only a second for the creation, and a client then asks again."""

    async def exists():
        [topic] = (await wire.metadata([name], create=True)).topics
        assert topic.error_code in (Code.NONE, Code.LEADER_NOT_AVAILABLE)
        return topic.error_code == Code.NONE

    await until(exists, WAIT_S)


async def test_a_password_works_at_each_node_until_it_is_revoked_natively(secured):
    async with secured.wire() as wire:
        assert await alter_passwords(wire, set_password("ann", "first")) == [OK]
    secured.permissions.add(Rule("ann", "create", "topic:ann-*"))
    for number, address in enumerate(secured.addresses):
        async with connected(address) as wire:
            assert (await log_in(wire, "ann", "first")).error_code == Code.NONE
            await create_by_asking(wire, f"ann-{number}")
            assert (await wire.metadata(["other"])).topics[0].error_code == (
                Code.TOPIC_AUTHORIZATION_FAILED
            )
        assert secured.client.describe_topic(f"ann-{number}")
    async with connected(secured.addresses[0]) as wire:
        await log_in(wire, "ann", "first")
        [token] = [it for it in secured.permissions.describe().tokens if it.principal == "ann"]
        secured.permissions.revoke_token(token.name)
        with pytest.raises(EOFError):
            await wire.metadata()
    async with connected(secured.addresses[0]) as wire:
        assert (await log_in(wire, "ann", "first")).error_code == Code.SASL_AUTHENTICATION_FAILED


async def test_after_a_change_of_its_password_a_connection_still_reaches_other_nodes(secured):
    secured.permissions.add(Rule("bob", "all", "*"))
    for number, address in enumerate(secured.addresses):
        async with secured.wire() as operator, connected(address) as wire:
            await alter_passwords(operator, set_password("bob", "old"))
            await log_in(wire, "bob", "old")
            await alter_passwords(operator, set_password("bob", "new"))
            # Each group gets a table, which the node opens at its leader with the caller's login.
            for group in range(3):
                name = f"bob-{number}-{group}"
                await create_by_asking(wire, name)
                assert await commit(wire, 0, 0, topic=name, group=name) == Code.NONE


@pytest.mark.slow
@needs_java
@pytest.mark.parametrize("library", LIBRARIES)
async def test_a_program_runs_on_when_its_replaced_token_is_revoked(secured, library, tmp_path):
    name, path, permissions = f"steady-{library}", tmp_path / "token", secured.permissions
    secured.client.create_topic(name)
    permissions.add(Rule(name, "all", "*"))
    replace_token(path, permissions.create_token(f"{name}-0", name))
    servers = secured.cluster.kafka_servers
    async with steady_client(library, servers, name, "OAUTHBEARER", name, path) as report:
        for number in range(2):
            replace_token(path, permissions.create_token(f"{name}-{number + 1}", name))
            await asyncio.sleep(5)  # for the program to read the file
            permissions.revoke_token(f"{name}-{number}")
        await asyncio.sleep(2)
    assert (report["errors"], report["has_reconnected"]) == ([], True)
    assert secured.client.offset(name, 0, "latest") == report["sent"]


async def test_the_audit_log_has_changes_and_failed_logins_without_secrets(secured):
    async with secured.wire() as wire:
        await alter_passwords(wire, set_password("seen", "right"))
        await create_acls(wire, "allow User:seen read group literal a b")
    async with connected(secured.addresses[0]) as wire:
        await log_in(wire, "seen", "wrong")

    def lines():
        whole = secured.audit_log.read_text().split("\n")[:-1]
        return [json.loads(line) for line in whole if '"seen"' in line]

    await asyncio.to_thread(wait_for, "the audit records", lambda: len(lines()) == 3)
    by_call = {line["call"].rpartition("/")[2]: line for line in lines()}
    assert by_call["CreateToken"]["request"] == {"name": "SCRAM-SHA-256:seen", "principal": "seen"}
    assert by_call["AddRules"]["request"]["rules"][0]["resource"] == "group:a b"
    assert [by_call[call]["principal"] for call in ("AddRules", "SaslAuthenticate")] == [
        "ops",
        "seen",
    ]


async def test_the_rates_of_principals_are_the_quotas_of_users(secured):
    for subject in ("principal:slow", "principal:*", "prefix:slow"):
        secured.client.set_quota(subject, read_bytes_s=1 << 30, partitions=1000)
    pb = schema("describe_client_quotas", 1)

    async def users(kind, match_type, name=None):
        component = pb.ComponentData(entity_type=kind, match_type=match_type, match=name)
        async with secured.wire() as wire:
            request = pb.DescribeClientQuotasRequest(components=(component,), strict=True)
            entries = (await wire.call(request)).entries
        return {it.entity[0].entity_name: {v.key: v.value for v in it.values} for it in entries}

    by_name, default, every = range(3)
    rates = {"consumer_byte_rate": 1 << 30}
    assert await users("user", by_name, "slow") == {"slow": rates}
    assert await users("user", default) == {None: rates}
    assert (await users("user", every)).keys() - {"ops"} == {None, "slow"}
    assert await users("client-id", every) == {}


async def test_after_the_oldest_handshake_the_messages_of_scram_have_no_header(secured):
    async with secured.wire() as wire:
        await alter_passwords(wire, set_password("old", "secret"))
    client = ScramClient("old", "secret")
    async with connected(secured.addresses[0]) as wire:

        async def answer_to(message):
            wire.write(len(message).to_bytes(4) + message)
            return await wire.reader.readexactly(int.from_bytes(await wire.reader.readexactly(4)))

        await wire.call(schema("sasl_handshake", 0).SaslHandshakeRequest(mechanism=SHA_256))
        second = client.second(await answer_to(client.first))
        assert await answer_to(second) == client.expected_end
        assert (await wire.metadata()).topics == ()


@pytest.mark.slow
async def test_librdkafka_sets_up_a_user_as_which_three_libraries_work(secured):
    secured.client.create_topic("shop")
    operator = admin.AdminClient(secured.settings("ops", secured.token, "PLAIN"))
    for mechanism in (admin.ScramMechanism.SCRAM_SHA_256, admin.ScramMechanism.SCRAM_SHA_512):
        info = admin.ScramCredentialInfo(mechanism, 4096)
        new = admin.UserScramCredentialUpsertion("shop", info, b"secret")
        operator.alter_user_scram_credentials([new])["shop"].result(WAIT_S)
    described = operator.describe_user_scram_credentials(["shop"])["shop"].result(WAIT_S)
    assert len(described.scram_credential_infos) == 2
    allow, literal = admin.AclPermissionType.ALLOW, admin.ResourcePatternType.LITERAL
    acls = [
        admin.AclBinding(resource, "shop", literal, "User:shop", "*", operation, allow)
        for resource, operation in [("topic", "read"), ("topic", "write"), ("group", "read")]
    ]
    for created in operator.create_acls(acls).values():
        created.result(WAIT_S)
    wanted = admin.AclBindingFilter("any", None, "any", "User:shop", None, "any", "any")
    assert sorted(operator.describe_acls(wanted).result(WAIT_S)) == sorted(acls)

    login = {
        "bootstrap_servers": secured.addresses,
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_plain_username": "shop",
        "sasl_plain_password": "secret",
    }
    async with aiokafka.AIOKafkaProducer(sasl_mechanism=SHA_512, **login) as producer:
        await producer.send_and_wait("shop", b"aiokafka")
    with closing(kafka.KafkaProducer(sasl_mechanism=SHA_256, **login)) as producer:
        producer.send("shop", b"kafka-python").get(WAIT_S)
    group = {"group.id": "shop", "auto.offset.reset": "earliest"}
    settings = secured.settings("shop", "secret", SHA_512) | group
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe(["shop"])
        values = [message.value() for message in consumer.consume(2, WAIT_S)]
        assert values == [b"aiokafka", b"kafka-python"]
        consumer.commit(asynchronous=False)
    assert sorted(operator.delete_acls([wanted])[wanted].result(WAIT_S)) == sorted(acls)


@pytest.mark.slow
@needs_java
def test_kafkas_tools_set_a_password_and_acls(secured, tmp_path):
    def run(name, mechanism, module, password, *arguments):
        path = tmp_path / "client.properties"
        path.write_text(
            f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}\nsasl.jaas.config="
            f'org.apache.kafka.common.security.{module} required username="ops" '
            f'password="{password}";\n'
        )
        return output_of(tool(secured.cluster, name, "--command-config", path, *arguments))

    setting = "--add-config", "SCRAM-SHA-512=[password=of-ops]"
    user = "--entity-type", "users", "--entity-name", "ops"
    run(
        "ConfigCommand",
        "PLAIN",
        "plain.PlainLoginModule",
        secured.token,
        "--alter",
        *setting,
        *user,
    )
    roles = "--allow-principal", "User:java", "--producer", "--idempotent", "--consumer"
    resources = "--topic", "t", "--group", "g", "--transactional-id", "x"
    acl_tool = "AclCommand", SHA_512, "scram.ScramLoginModule", "of-ops"
    run(*acl_tool, "--add", *roles, *resources)
    assert secured.rules_of("java") == {
        *(f"{operation} topic:t" for operation in ("read", "write", "create", "describe")),
        *(f"{operation} transactional-id:x" for operation in ("write", "describe")),
        *("consume group:g", "idempotent-write cluster"),
    }
    secured.client.set_quota("principal:ops", write_bytes_s=1_000_000)
    described = run("ConfigCommand", *acl_tool[1:], "--describe", *user)
    assert "SCRAM-SHA-512=iterations=4096" in described
    assert "producer_byte_rate=1000000" in described
    run(*acl_tool, "--remove", "--force", *roles, *resources)
    assert not secured.rules_of("java")
