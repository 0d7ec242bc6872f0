"""The link to one peer, over streams that break in every way."""

import asyncio
from collections.abc import Callable

import pytest

from quorumlog._base.runtime.budgets import Account
from quorumlog.api.peers.frames import join_frame, split_frame
from quorumlog.api.peers.link import MAX_FRAME_BYTES, PeerLink
from quorumlog.types import NodeId, RaftGroupId
from support.virtual_time import simulated

PEER = NodeId("peer")


class Stream:
    """Reads wait for the frames of a test. Writes are collected, or fail."""

    uses_tcp = False

    def __init__(self) -> None:
        self.incoming: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.written: list[bytes] = []
        self.error: Exception | None = None

    async def send(self, frame: bytes) -> None:
        if self.error is not None:
            raise self.error
        self.written.append(frame)

    def send_now(self, frame: bytes) -> bool:
        return False

    async def deliver(self, handler: Callable[[bytes], None]) -> None:
        while (frame := await self.incoming.get()) is not None:
            handler(frame)

    def run(self, link: PeerLink, received: list[bytes]) -> "asyncio.Task[None]":
        return asyncio.create_task(
            link.run(
                "process",
                self,
                lambda sender, frame: received.extend(bytes(payload) for _, payload in frame),
            )
        )


async def settle() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def test_a_stream_ends_if_writing_fails() -> None:
    link, stream = PeerLink(PEER), Stream()
    run = stream.run(link, [])
    await settle()
    stream.error = RuntimeError("cannot write")
    link.send(RaftGroupId(1), b"lost")
    with pytest.raises(RuntimeError, match="cannot write"):
        await asyncio.wait_for(run, 5)
    assert not link.connected


async def test_a_link_without_a_stream_keeps_no_messages() -> None:
    link, stream = PeerLink(PEER), Stream()
    run = stream.run(link, [])
    await settle()
    link.disconnect()
    while not run.done():
        link.send(RaftGroupId(1), b"lost")
        await asyncio.sleep(0)
    assert not link._queue


async def test_only_the_newest_of_three_streams_is_used() -> None:
    link, received = PeerLink(PEER), list[bytes]()
    streams = [Stream() for _ in range(3)]
    runs = [streams[0].run(link, received)]
    await settle()
    # Both find the first stream, and wait for its end at the same time.
    runs += [stream.run(link, received) for stream in streams[1:]]
    await settle()
    assert [run.done() for run in runs].count(False) == 1
    link.send(RaftGroupId(1), b"x")
    await settle()
    assert sum(len(stream.written) for stream in streams) == 1
    link.disconnect()
    await asyncio.wait(runs)
    assert not link.connected


async def test_messages_of_a_frame_arrive_in_order_until_the_stream_ends() -> None:
    link, stream, received = PeerLink(PEER), Stream(), list[bytes]()
    run = stream.run(link, received)
    payloads = [b"one", b"two", bytes(1000)]
    stream.incoming.put_nowait(join_frame((RaftGroupId(1), each) for each in payloads))
    stream.incoming.put_nowait(None)
    await asyncio.wait_for(run, 5)
    assert received == payloads
    assert not link.connected


@simulated
async def test_messages_share_frames_while_messages_are_delayed() -> None:
    timeout_slack_s = 0.0
    link, stream = PeerLink(PEER, lambda: timeout_slack_s), Stream()
    run = stream.run(link, [])
    await settle()
    frames = []
    for waiting_s in (0.0, 0.02, 9.0, 0.0):
        timeout_slack_s = waiting_s
        stream.written.clear()
        for _ in range(40):
            link.send(RaftGroupId(1), b"x")
            await asyncio.sleep(0.001)
        await asyncio.sleep(1.0)
        frames.append(len(stream.written))
        assert sum(len(list(split_frame(frame))) for frame in stream.written) == 40
    assert frames[0] == frames[3] == 40
    assert 8 <= frames[1] <= 9
    assert frames[2] == 2
    run.cancel()
    await asyncio.wait([run])


@simulated
async def test_full_frames_are_sent_without_a_pause_while_messages_are_delayed() -> None:
    link, stream = PeerLink(PEER, lambda: 9.0), Stream()
    run = stream.run(link, [])
    await settle()
    for _ in range(64):
        link.send(RaftGroupId(1), bytes(MAX_FRAME_BYTES // 4))
    await settle()
    assert sum(map(len, stream.written)) > 15 * MAX_FRAME_BYTES
    run.cancel()
    await asyncio.wait([run])


def test_a_small_message_does_not_keep_its_large_frame_in_memory() -> None:
    sizes = (10, 100_000, 20)
    frame = join_frame((RaftGroupId(1), bytes(size)) for size in sizes)
    kept = [payload.obj for _, payload in split_frame(frame)]
    assert [obj is frame for obj in kept] == [False, True, False]
    assert [len(obj) for obj in kept] == [10, len(frame), 20]


class TcpStream(Stream):
    """Takes frames without waiting, unless it is full."""

    uses_tcp = True
    is_full = False

    def send_now(self, frame: bytes) -> bool:
        if not self.is_full:
            self.written.append(frame)
        return not self.is_full

    def frames(self) -> list[list[bytes]]:
        return [[bytes(payload) for _, payload in split_frame(each)] for each in self.written]


async def test_a_message_leaves_in_the_next_turn_and_wakes_no_task() -> None:
    link, stream = PeerLink(PEER), TcpStream()
    run = stream.run(link, [])
    await settle()
    waiter = link._wakeup._waiter
    for count in (1, 2, 3):
        link.send(RaftGroupId(1), b"request")
        await asyncio.sleep(0)
        assert stream.frames() == [[b"request"]] * count
        stream.incoming.put_nowait(join_frame([(RaftGroupId(1), b"response")]))
        await settle()
    assert not waiter.done()
    run.cancel()
    await asyncio.wait([run])


async def test_the_messages_of_a_turn_share_a_frame() -> None:
    link, stream = PeerLink(PEER), TcpStream()
    run = stream.run(link, [])
    for _ in range(2):
        await settle()
        for payload in (b"a", b"b", b"c"):
            link.send(RaftGroupId(1), payload)
    await settle()
    assert stream.frames() == [[b"a", b"b", b"c"]] * 2
    run.cancel()
    await asyncio.wait([run])


@pytest.mark.parametrize("is_full", [False, True])
async def test_a_response_does_not_pass_a_queued_message(is_full: bool) -> None:
    link, stream = PeerLink(PEER), TcpStream()
    run = asyncio.create_task(
        link.run("process", stream, lambda *_: link.send(RaftGroupId(1), b"c"))
    )
    await settle()
    # So the frame is read before the task that writes has its turn.
    stream.incoming.put_nowait(join_frame([(RaftGroupId(1), b"request")]))
    stream.is_full = is_full
    link.send(RaftGroupId(1), b"a")
    link.send(RaftGroupId(1), b"b")
    await asyncio.sleep(0)
    stream.is_full = False
    await settle()
    assert [payload for frame in stream.frames() for payload in frame] == [b"a", b"b", b"c"]
    run.cancel()
    await asyncio.wait([run])


async def test_stalled_peers_share_one_budget_and_leave_room_for_the_next() -> None:
    queues, message = Account(64 << 20), bytes(100_000)
    links = [PeerLink(PEER, queues=queues) for _ in range(4)]
    runs = [Stream().run(link, []) for link in links]
    await settle()
    for link in links:
        for _ in range(600):
            link.send(RaftGroupId(1), message)
    assert [round(link._queued_bytes / 2**20) for link in links] == [32, 16, 8, 4]
    for link in links:
        link.disconnect()
        await settle()
    await asyncio.gather(*runs)
    assert queues.used_bytes == 0
