"""Authentication with SASL, on the wire and with each client."""

import asyncio

from support.comparison.clients import with_each_client
from support.comparison.markers import SCENARIOS
from support.comparison.requests import OK, code
from support.kafka_wire import connected, schema

pytestmark = SCENARIOS

CLOSED = "the connection is closed"
FAILED = "SASL_AUTHENTICATION_FAILED"


async def handshake(wire, mechanism="PLAIN", version=1):
    request = schema("sasl_handshake", version).SaslHandshakeRequest(mechanism=mechanism)
    return code(await wire.call(request))


async def bare_token(wire, message):
    """After version 0 of the handshake, frames have no header."""
    wire.write(len(message).to_bytes(4) + message.encode())
    return await wire.reader.readexactly(int.from_bytes(await wire.reader.readexactly(4)))


async def or_closed(awaitable):
    try:
        return await awaitable
    except (EOFError, ConnectionError):
        return CLOSED


async def test_the_steps_of_a_login(secured, topic):
    async def scenario(system, seen):
        await system.create_topic(topic)
        [address], right = system.addresses, f"\0app\0{system.password}"

        async def describe(wire):
            return code((await wire.metadata([topic])).topics[0])

        async with connected(address) as wire:
            seen("a request without a login", await or_closed(describe(wire)), CLOSED)
        async with connected(address) as wire:
            seen(
                "an unknown mechanism", await handshake(wire, "NONE"), "UNSUPPORTED_SASL_MECHANISM"
            )
        async with connected(address) as wire:
            seen("a wrong password", code(await wire.authenticate("\0app\0wrong")), FAILED)
            seen("a request after it", await or_closed(describe(wire)), CLOSED)
        async with connected(address) as wire:
            seen("a malformed message", code(await wire.authenticate("app")), FAILED)
        async with connected(address) as wire:
            seen("the right password", code(await wire.authenticate(right)), OK)
            seen("a request after the login", await describe(wire), OK)
            again = schema("sasl_authenticate", 2).SaslAuthenticateRequest(auth_bytes=b"")
            seen("a login without a handshake", code(await wire.call(again)), "ILLEGAL_SASL_STATE")
        async with connected(address) as wire:
            seen("version 0 of the handshake", await handshake(wire, version=0), OK)
            seen("the right password in it", await or_closed(bare_token(wire, right)), b"")
            seen("a request after that login", await or_closed(describe(wire)), OK)
        async with connected(address) as wire:
            await handshake(wire, version=0)
            refusal = await or_closed(bare_token(wire, "\0app\0wrong"))
            seen("a wrong password in version 0", refusal, CLOSED)

    await secured.compare(scenario)


async def test_each_client_logs_in(secured, topic):
    async def scenario(system, seen):
        async def use(client):
            name, login = f"{topic}-{client.name}", {"password": system.password}
            await system.create_topic(name)
            errors = await client.produce(system.servers, name, [("k", "v")], **login)
            [record] = await client.consume(system.servers, name, 1, **login)
            return errors, record.value

        # This connection sends nothing after its login, until all clients have finished and the
        # time for a login is over.
        async with system.wire() as idle:
            await asyncio.gather(
                with_each_client(seen, "writes and reads", use, ([], "v")), asyncio.sleep(11)
            )
            response = await or_closed(idle.metadata(()))
            seen("an idle connection stays open", response != CLOSED, True)

    await secured.compare(scenario)
