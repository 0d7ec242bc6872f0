"""Passwords that are set again, and re-authentication with tokens that expire."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

from kafka_comparison.differences import Difference
from support.comparison.markers import SCENARIOS
from support.comparison.requests import OK, code
from support.comparison.system import LATEST, eventually
from support.kafka_security import (
    SHA_256,
    alter_passwords,
    bearer_login,
    create_acls,
    delete_password,
    log_in,
    set_password,
)
from support.kafka_steady import LIBRARIES, replace_token, steady_client
from support.kafka_wire import batch_of, connected, frame_of, produce_request, schema

pytestmark = SCENARIOS

CLOSED = "the connection is closed"
FAILED = "SASL_AUTHENTICATION_FAILED"
HANDSHAKE = schema("sasl_handshake", 1).SaslHandshakeRequest(mechanism="OAUTHBEARER")
LIFETIME_S = 12


async def outcome(response):
    try:
        return code(await response)
    except (EOFError, ConnectionError):
        return CLOSED


async def wait_for_login(system, user, password, expected):
    """Kafka's broker applies a change shortly after its controller has confirmed it."""

    async def has_changed():
        async with connected(system.addresses[0]) as wire:
            return code(await log_in(wire, user, password)) == expected

    await eventually(f"a login with {expected}", has_changed)


async def change_password(system, user, password, salt):
    async with system.wire() as wire:
        assert await alter_passwords(wire, set_password(user, password, salt=salt)) == [OK]
    await wait_for_login(system, user, password, OK)


async def allow_prefix(system, user):
    acls = (f"allow User:{user} all {kind} prefixed {user}" for kind in ("topic", "group"))
    async with system.wire() as wire:
        assert await create_acls(wire, *acls) == [OK, OK]


async def test_a_connection_outlasts_a_change_of_its_password(authorizing, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        await allow_prefix(system, topic)
        await change_password(system, topic, "old", b"first")
        async with connected(system.addresses[0]) as wire:
            lifetime = (await log_in(wire, topic, "old")).session_lifetime
            seen("the session lifetime", lifetime.total_seconds(), 0)
            for what, password in ("the same password", "old"), ("a new password", "new"):
                await change_password(system, topic, password, what.encode())
                seen(what, await outcome(wire.produce(topic, batch_of(b"x"))), OK)
            await wait_for_login(system, topic, "old", FAILED)
            seen("a second handshake", await outcome(wire.call(HANDSHAKE)), "ILLEGAL_SASL_STATE")
            seen("a request after it", await outcome(wire.produce(topic, batch_of(b"x"))), OK)
            async with system.wire() as operator:
                await alter_passwords(operator, delete_password(topic))
            await wait_for_login(system, topic, "new", FAILED)
            after = await outcome(wire.produce(topic, batch_of(b"x")))
            seen("a deleted password", after, OK, Difference.DELETION_CLOSES.here(CLOSED))

    await authorizing.compare(scenario)


async def test_the_steps_of_a_reauthentication(authorizing, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        lasting, other = await system.new_token("app", 600), await system.new_token("other", 600)
        async with AsyncExitStack() as stack:

            async def logged_in(token):
                wire = await stack.enter_async_context(connected(system.addresses[0]))
                response = await bearer_login(wire, token)
                assert code(response) == OK
                return wire, response.session_lifetime.total_seconds()

            def produce(wire):
                return outcome(wire.produce(topic, batch_of(b"x")))

            short = await system.new_token("app", 6)
            (renewed, lifetime_s), (expired, _), (late, _) = [
                await logged_in(short) for _ in range(3)
            ]
            seen("the session lifetime is the token's", 0 < lifetime_s <= 6, True)
            request = produce_request(topic, batch_of(b"x"))
            renewed.write(frame_of(request) * 3 + frame_of(HANDSHAKE))
            results = [(await renewed.receive(request)).responses[0] for _ in range(3)]
            codes = [code(each.partition_responses[0]) for each in results]
            seen("requests before the handshake", codes, [OK] * 3)
            seen("the handshake", code(await renewed.receive(HANDSHAKE)), OK)
            message = f"n,,\1auth=Bearer {lasting}\1\1".encode()
            pb = schema("sasl_authenticate", 2)
            response = await renewed.call(pb.SaslAuthenticateRequest(auth_bytes=message))
            seen("the new lifetime", 300 < response.session_lifetime.total_seconds() <= 600, True)

            wire, _ = await logged_in(lasting)
            seen("another principal", await outcome(bearer_login(wire, other)), FAILED)
            seen("a request after it", await produce(wire), CLOSED)
            wire, _ = await logged_in(lasting)
            plain = wire.authenticate(f"\0app\0{system.password}")
            seen("another mechanism", await outcome(plain), CLOSED)

            await asyncio.sleep(lifetime_s + 0.5)
            seen("a request in the new session", await produce(renewed), OK)
            seen("a request in an expired session", await produce(expired), CLOSED)
            again = await outcome(bearer_login(late, lasting))
            seen("a login after the expiry", again, OK)

    await authorizing.compare(scenario)


@asynccontextmanager
async def undisturbed_clients(system, seen, user, mechanism, secret):
    """Run a program with each library during the block, and note what they have seen."""
    await allow_prefix(system, user)
    reports = {}
    async with AsyncExitStack() as stack:
        for library in LIBRARIES:
            topic = f"{user}-{library}"
            await system.create_topic(topic)
            program = steady_client(library, system.servers, topic, mechanism, user, secret)
            reports[library] = await stack.enter_async_context(program)
        yield
    for library, report in reports.items():
        async with system.wire() as wire:
            stored = (await wire.offset_at(f"{user}-{library}", LATEST)).offset
        seen(f"{library}: errors", report["errors"], [])
        seen(f"{library}: records stored twice", stored - report["sent"], 0)
        seen(f"{library}: has reconnected", report["has_reconnected"], False)


async def test_clients_run_while_their_password_is_set(authorizing, topic):
    async def scenario(system, seen):
        await change_password(system, topic, "old", b"first")
        async with undisturbed_clients(system, seen, topic, SHA_256, "old"):
            for number, password in enumerate(["old", "old", "old", "new"]):
                await change_password(system, topic, password, b"salt %d" % number)
                await asyncio.sleep(0.5)

    await authorizing.compare(scenario)


async def test_clients_reauthenticate_before_their_token_expires(authorizing, topic, tmp_path):
    async def scenario(system, seen):
        path = tmp_path / system.name

        async def renew():
            while True:
                await asyncio.sleep(1)
                replace_token(path, await system.new_token(topic, LIFETIME_S))

        replace_token(path, await system.new_token(topic, LIFETIME_S))
        async with asyncio.TaskGroup() as tasks:
            renewing = tasks.create_task(renew())
            async with undisturbed_clients(system, seen, topic, "OAUTHBEARER", path):
                await asyncio.sleep(LIFETIME_S + 1)
            renewing.cancel()

    await authorizing.compare(scenario)
