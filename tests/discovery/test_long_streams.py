"""Long streams are decoded in steps, so that the event loop, which Raft shares, is not blocked."""

import asyncio
import random

import msgpack
import pytest

from quorumlog.discovery.keyring import GossipKeys
from quorumlog.discovery.streams import read_message
from quorumlog.discovery.wire.codec import encode_push_pull
from quorumlog.discovery.wire.encryption import GossipCipher
from quorumlog.discovery.wire.envelope import Envelope
from quorumlog.discovery.wire.messages import (
    MAX_META_BYTES,
    Alive,
    MemberRecord,
    PushPull,
    Status,
    StreamMessage,
)
from quorumlog.discovery.wire.stream import MAX_STREAM_BYTES, STEP_BYTES
from quorumlog.errors import ProtocolError
from support.go_messages import compressed
from support.lzw import compress
from support.steps import let_steps_take

RECORDS = tuple(
    MemberRecord(Alive(f"m{i}", 1, ("10.0.0.1", 7946), bytes([i % 250]) * 500), Status.ALIVE)
    for i in range(1000)
)
STATE = PushPull(RECORDS, join=True, user_state=b"\x02state")


def encrypting() -> Envelope:
    return Envelope(cipher=GossipCipher(GossipKeys([bytes(32)]), random.Random(1).randbytes))


async def read(data: bytes, envelope: Envelope, turns: asyncio.Lock) -> StreamMessage:
    reader = asyncio.StreamReader()
    reader.feed_data(data)
    reader.feed_eof()
    return await read_message(reader, envelope.message_decoder(dialled=False), turns)


class Turns:
    """Counts the turns of the event loop."""

    def __init__(self) -> None:
        self.count = 0
        self._handle = asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        self.count += 1
        self._handle = asyncio.get_running_loop().call_soon(self._turn)

    def stop(self) -> int:
        self._handle.cancel()
        return self.count


@pytest.mark.long
@pytest.mark.parametrize("packed", [False, True], ids=["plain", "compressed"])
@pytest.mark.parametrize("encrypted", [False, True], ids=["in clear", "encrypted"])
async def test_event_loop_runs_between_decoding_steps(packed: bool, encrypted: bool) -> None:
    plain = encode_push_pull(STATE)
    data = compressed(plain) if packed else plain
    if encrypted:
        data = encrypting().wrap_message(data, dialled=True)
    let_steps_take(1)
    turns = Turns()
    envelope = encrypting() if encrypted else Envelope()
    assert await read(data, envelope, asyncio.Lock()) == STATE
    assert turns.stop() >= len(plain) // STEP_BYTES - 1


@pytest.mark.long
async def test_invalid_stream_is_decoded_in_steps() -> None:
    junk = b"\x09" + msgpack.packb(
        {"Algo": 0, "Buf": compress(random.Random(1).randbytes(200_000))[:-3]}, use_bin_type=False
    )
    let_steps_take(1)
    turns = Turns()
    with pytest.raises(ProtocolError):
        await read(junk, Envelope(), asyncio.Lock())
    assert turns.stop() >= 3


async def test_streams_with_shared_lock_make_one_step_per_turn() -> None:
    data = encode_push_pull(STATE)
    steps = len(data) // STEP_BYTES
    shared, turns = asyncio.Lock(), Turns()
    found = await asyncio.gather(*(read(data, Envelope(), shared) for _ in range(8)))
    assert found == [STATE] * 8
    assert turns.stop() >= 8 * (steps - 1)


@pytest.mark.slow
async def test_largest_state_is_accepted_plain_and_compressed() -> None:
    records = tuple(
        MemberRecord(
            Alive(f"member-{i}", i, ("10.0.0.1", 7946), b"t" * MAX_META_BYTES), Status.ALIVE
        )
        for i in range(4096)
    )
    state = PushPull(records, join=True, user_state=b"")
    data = encode_push_pull(state)
    assert len(data) < MAX_STREAM_BYTES
    assert await read(data, Envelope(), asyncio.Lock()) == state
    assert await read(compressed(data), Envelope(), asyncio.Lock()) == state
