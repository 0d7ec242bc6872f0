"""Gossip over real sockets on loopback: members, seeds, malformed input and closing."""

import asyncio
import random
import socket
from functools import partial

import pytest
from structlog.testing import capture_logs

from quorumlog._base.ports import MemberState
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.gossip import Gossip
from quorumlog.discovery.resolver import ServiceTarget, SystemResolver
from quorumlog.discovery.seeds import parse_seed
from quorumlog.discovery.streams import ping, push_pull
from quorumlog.discovery.wire.codec import encode_push_pull
from quorumlog.discovery.wire.envelope import Envelope
from quorumlog.discovery.wire.messages import Ping, PushPull
from quorumlog.errors import (
    AddressInUse,
    Closed,
    ConfigError,
    InvalidArgument,
    ProtocolError,
)
from quorumlog.server.node.main import exit_code_of
from support.gossip_members import Start, address_of, alive_members, member_of
from support.waiting import until

pytestmark = pytest.mark.both_loops

LOOPBACK = ("127.0.0.1", 0)


within_two_seconds = partial(until, timeout_s=2.0)


async def meet(*gossips: Gossip) -> None:
    names = {m.name for gossip in gossips for m in gossip.members()}
    await within_two_seconds(lambda: all(alive_members(gossip) == names for gossip in gossips))


async def test_three_members_see_each_other_with_tags(start: Start) -> None:
    one = await start("one", tags={"id": "1", "rpc": "127.0.0.1:7400"})
    two, three = await start("two", one), await start("three", one)
    await meet(one, two, three)
    assert [m.name for m in three.members()] == ["one", "three", "two"]
    assert member_of(three, "one").tags == {"id": "1", "rpc": "127.0.0.1:7400"}
    assert (member_of(three, "one").address, member_of(three, "one").port) == one.address


async def test_new_tags_reach_other_member(start: Start) -> None:
    one = await start("one")
    two = await start("two", one)
    await meet(one, two)
    two.set_tags({"id": "two", "cluster": "c"})
    assert member_of(two, "two").tags == {"id": "two", "cluster": "c"}
    await within_two_seconds(lambda: member_of(one, "two").tags.get("cluster") == "c")


async def test_too_long_tags_raise_error_and_keep_old_ones(start: Start) -> None:
    one = await start("one")
    with pytest.raises(InvalidArgument, match="limit is 512"):
        one.set_tags({"id": "x" * 600})
    assert member_of(one, "one").tags == {"id": "one"}


async def test_member_that_leaves_is_left_and_one_that_closes_is_failed(start: Start) -> None:
    fast = {"probe_interval_s": 0.1, "probe_timeout_s": 0.05, "gossip_interval_s": 0.02}
    config = GossipConfig(**fast)
    one = await start("one", config=config)
    two, three = await start("two", one, config=config), await start("three", one, config=config)
    await meet(one, two, three)
    await two.leave()
    await two.close()
    await three.close()
    await until(
        lambda: (
            member_of(one, "two").state is MemberState.LEFT
            and member_of(one, "three").state is MemberState.FAILED
        ),
        timeout_s=10,
    )


async def test_node_restarted_at_another_port_is_found_within_two_seconds(start: Start) -> None:
    one = await start("one")
    two, three = await start("two", one), await start("three", one)
    await meet(one, two, three)
    old_port = three.address[1]
    await three.close()
    again = await start("three", two)
    assert again.address[1] != old_port
    await within_two_seconds(lambda: member_of(one, "three").port == again.address[1])
    assert member_of(one, "three").state is MemberState.ALIVE


async def test_second_node_with_same_name_gets_conflict_error(start: Start) -> None:
    one = await start("one")
    two = await start("two", one)
    await meet(one, two)
    told = asyncio.get_running_loop().create_future()
    second = await start("two", one, tags={"id": "another"})
    second.on_conflict(lambda error: told.done() or told.set_result(error))
    error = await asyncio.wait_for(told, 2)
    assert "'two'" in str(error)
    assert f":{two.address[1]}" in str(error)
    assert member_of(one, "two").port == two.address[1]


async def test_tcp_port_in_use_raises_error_with_address(start: Start) -> None:
    one = await start("one")
    with pytest.raises(AddressInUse, match=address_of(one)):
        await start("two", bind=one.address)


async def test_udp_port_in_use_raises_error_with_address(start: Start) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(LOOPBACK)
        with pytest.raises(AddressInUse, match=str(taken.getsockname()[1])):
            await start("one", bind=taken.getsockname())


async def test_name_that_cannot_be_resolved_is_a_config_error_that_allows_a_restart(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo

    def without_names(host: str, port: int, **options: int) -> object:
        if host == "localhost":
            raise socket.gaierror(socket.EAI_AGAIN, "no name server")
        return resolve(host, port, **options)

    monkeypatch.setattr(socket, "getaddrinfo", without_names)
    for setting in ("bind", "advertise"):
        with pytest.raises(ConfigError, match="no name server") as caught:
            await start("one", **{setting: ("localhost", 0)})
        assert exit_code_of(caught.value) == 1


async def test_bind_to_address_of_another_machine_raises_config_error(start: Start) -> None:
    with pytest.raises(ConfigError, match=r"192\.0\.2\.1"):
        await start("one", bind=("192.0.2.1", 0))


@pytest.mark.parametrize("port", [-1, 65_536, 70_000])
async def test_invalid_port_raises_config_error(start: Start, port: int) -> None:
    with pytest.raises(ConfigError, match=f"{port} must have a port from 0 to 65535"):
        await start("one", bind=("127.0.0.1", port))
    with pytest.raises(ConfigError, match=f"{port} must have a port from 0 to 65535"):
        await start("one", advertise=("127.0.0.1", port))


@pytest.mark.parametrize(
    "settings",
    [
        {"tags": {"rack": "\ud800"}},
        {"tags": {"\udfff": ""}},
        {"config": GossipConfig(label="\ud800")},
        {"bind": ("a..b", 0)},
    ],
    ids=["tag", "key of a tag", "label", "address"],
)
async def test_invalid_text_or_address_raises_invalid_argument(
    start: Start, settings: dict[str, object]
) -> None:
    with pytest.raises(InvalidArgument):
        await start("one", **settings)


async def test_new_tags_after_leave_are_not_published(start: Start) -> None:
    one = await start("one")
    two = await start("two", one)
    await meet(one, two)
    await two.leave()
    await within_two_seconds(lambda: member_of(one, "two").state is MemberState.LEFT)
    seen: list[MemberState] = []
    two.on_change(lambda changed: seen.append(changed.state))
    two.set_tags({"id": "two", "late": "yes"})
    assert seen == []
    assert member_of(two, "two").state is MemberState.LEFT


@pytest.mark.parametrize("name", ["", "n" * 129, "a\0b", "\ud800"])
async def test_invalid_name_raises_error_and_releases_port(start: Start, name: str) -> None:
    one = await start("one")
    await one.close()
    with pytest.raises(InvalidArgument, match="member name"):
        await start(name, bind=one.address)
    await start("good", bind=one.address)


async def test_seed_with_host_name_is_joined(start: Start) -> None:
    one = await start("one")
    two = await start("two", f"localhost:{one.address[1]}")
    await meet(one, two)


async def test_seed_with_srv_records_is_joined(start: Start) -> None:
    one = await start("one")

    class Records(SystemResolver):
        async def services(self, name: str) -> list[ServiceTarget]:
            return [ServiceTarget("localhost", one.address[1])]

    two = await start("two", "dns+srv://_gossip._tcp.q", resolver=Records())
    await meet(one, two)


async def test_node_that_is_its_own_seed_accepts_others(start: Start) -> None:
    host, port = one_free_address()
    one = await start("one", f"{host}:{port}", f"localhost:{port}", bind=(host, port))
    two = await start("two", one)
    await meet(one, two)


async def test_unreachable_seed_is_logged_once_and_joined_when_it_starts(start: Start) -> None:
    host, port = one_free_address()
    with capture_logs() as logs:
        early = await start("early", f"{host}:{port}")
        async with asyncio.timeout(10):
            while not any(entry["event"] == "seed_unreachable" for entry in logs):
                await asyncio.sleep(0)
        late = await start("late", bind=(host, port))
        await until(lambda: alive_members(early) == {"early", "late"}, timeout_s=5)
        await meet(early, late)
    unreachable = [entry for entry in logs if entry["event"] == "seed_unreachable"]
    assert [entry["seed"] for entry in unreachable] == [f"{host}:{port}"]


async def test_malformed_packets_are_counted_and_change_nothing(start: Start) -> None:
    one = await start("one")
    two = await start("two", one)
    await meet(one, two)
    before = one.members()
    rng = random.Random(1)
    bad = [b"", b"\xff", b"\x0c\0\0\0\0x", *(rng.randbytes(size) for size in (10, 1000, 60_000))]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        for data in bad:
            sender.sendto(data, one.address)
    async with asyncio.timeout(5):
        while one.rejected_packets < len(bad):
            await asyncio.sleep(0)
    assert one.members() == before


async def test_malformed_streams_are_counted_and_change_nothing(start: Start) -> None:
    one = await start("one")
    before = one.members()
    cut_off = encode_push_pull(PushPull((), join=False))[:-1]
    garbage = [b"\x63", b"\x06\x81", b"\x06\xc1", b"GET / HTTP/1.1\r\n\r\n", cut_off, b""]
    for data in garbage:
        reader, writer = await asyncio.open_connection(*one.address)
        writer.write(data)
        writer.write_eof()
        assert await asyncio.wait_for(reader.read(), 5) == b""
        writer.close()
        await writer.wait_closed()
    assert one.rejected_packets == len(garbage)
    assert one.rejected["BROKEN_STREAM"] >= 2
    assert one.members() == before


async def test_stream_beyond_max_streams_is_closed(start: Start) -> None:
    config = GossipConfig(max_streams=2)
    one = await start("one", config=config)
    waiting = [await asyncio.open_connection(*one.address) for _ in range(2)]
    with pytest.raises((ProtocolError, OSError)):
        await push_pull(one.address, PushPull((), join=False), 5, Envelope())
    for _, writer in waiting:
        writer.close()
        await writer.wait_closed()


async def test_stalled_stream_is_closed_after_timeout(start: Start) -> None:
    one = await start("one", config=GossipConfig(stream_timeout_s=0.05))
    reader, writer = await asyncio.open_connection(*one.address)
    writer.write(encode_push_pull(PushPull((), join=False))[:-1])
    assert await asyncio.wait_for(reader.read(), 5) == b""
    writer.close()
    await writer.wait_closed()
    assert one.rejected_packets == 1


async def test_ping_over_tcp_is_answered_only_for_own_name(start: Start) -> None:
    one = await start("one")
    assert (await ping(one.address, Ping(7, "one"), 5, Envelope())).sequence == 7
    with pytest.raises(ConnectionError):
        await ping(one.address, Ping(7, "another"), 5, Envelope())


async def test_exception_in_handler_is_logged_and_stops_nothing(start: Start) -> None:
    one = await start("one")
    one.on_change(lambda member: 1 // 0)
    seen: list[str] = []
    one.on_change(lambda member: seen.append(member.name))
    two = await start("two", one)
    with capture_logs() as logs:
        await within_two_seconds(lambda: "two" in seen)
    assert any(entry["event"] == "gossip_handler_failed" for entry in logs)
    await meet(one, two)


async def test_handler_can_set_tags(start: Start) -> None:
    one = await start("one")
    one.on_change(lambda member: one.set_tags({"id": "one", "seen": member.name}))
    two = await start("two", one)
    await meet(one, two)
    await within_two_seconds(lambda: member_of(two, "one").tags.get("seen") == "one")


async def test_closed_gossip_can_be_closed_again_but_not_used(start: Start) -> None:
    one = await start("one")
    tasks = asyncio.all_tasks()
    await one.close()
    await one.close()
    assert len(asyncio.all_tasks()) < len(tasks)
    with pytest.raises(Closed):
        one.set_tags({})
    with pytest.raises(Closed):
        await one.leave()


async def test_close_does_not_wait_for_push_pull(start: Start) -> None:
    with socket.socket() as silent:
        silent.bind(LOOPBACK)
        silent.listen()
        one = await start("one", "{}:{}".format(*silent.getsockname()))
        silent.setblocking(False)
        connection, _ = await asyncio.wait_for(asyncio.get_running_loop().sock_accept(silent), 5)
        with connection:
            await asyncio.wait_for(one.close(), 2)


async def test_advertised_address_is_the_one_that_others_see(start: Start) -> None:
    one = await start("one", bind=("0.0.0.0", 0), advertise=("localhost", 0))
    two = await start("two", f"127.0.0.1:{one.address[1]}")
    await meet(one, two)
    assert (member_of(two, "one").address, member_of(two, "one").port) == (
        "127.0.0.1",
        one.address[1],
    )


@pytest.mark.parametrize(
    ("text", "address"),
    [("h:1", ("h", 1)), ("[::1]:7946", ("::1", 7946)), ("10.0.0.1:65535", ("10.0.0.1", 65535))],
)
def test_seed_is_parsed_into_host_and_port(text: str, address: tuple[str, int]) -> None:
    seed = parse_seed(text)
    assert (seed.host, seed.port) == address


@pytest.mark.parametrize("text", ["", "h", "h:", ":1", "h:0", "h:65536", "h:x", "h:²", "[]:1"])
async def test_start_with_invalid_seed_raises_config_error(start: Start, text: str) -> None:
    with pytest.raises(ConfigError, match="not HOST:PORT"):
        await start("one", text)


def one_free_address() -> tuple[str, int]:
    with socket.socket() as probe:
        probe.bind(LOOPBACK)
        host, port = probe.getsockname()
        return host, port
