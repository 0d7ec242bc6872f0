"""Labels and encryption of packets and streams, and which messages are rejected."""

import itertools
import struct

import pytest
from cryptography.hazmat.primitives.ciphers import aead
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.discovery.keyring import GossipKeys
from quorumlog.discovery.wire.codec import encode_message, encode_push_pull
from quorumlog.discovery.wire.encryption import ENCRYPTION_OVERHEAD_BYTES, GossipCipher
from quorumlog.discovery.wire.envelope import MAX_NONCES, Envelope, label_size
from quorumlog.discovery.wire.messages import Ack, Alive, MemberRecord, PushPull, Status
from quorumlog.errors import (
    ConfigError,
    ForeignPeer,
    OversizedMessage,
    ProtocolError,
    ReplayedPacket,
)

KEYS = tuple(bytes([value]) * size for value, size in ((1, 16), (2, 24), (3, 32)))
STATE = PushPull(
    tuple(
        MemberRecord(Alive(f"n{i}", i, ("10.0.0.1", 7946), b"meta"), Status.ALIVE) for i in range(9)
    ),
    join=True,
    user_state=b"\x02state",
)


def envelope(*keys: bytes, label: str = "", **settings: bool) -> Envelope:
    nonces = itertools.count()
    cipher = (
        GossipCipher(GossipKeys(keys), lambda size: next(nonces).to_bytes(size, "big"))
        if keys
        else None
    )
    return Envelope(label=label, cipher=cipher, **settings)


def read(reader: Envelope, data: bytes, *, dialled: bool, step: int = 1 << 20) -> object:
    decoder = reader.message_decoder(dialled=dialled)
    for start in range(0, len(data), step):
        message = decoder.feed(data[start : start + step])
        if message is not None:
            return message
    return None


@pytest.mark.long
@pytest.mark.parametrize("key", KEYS, ids=len)
@pytest.mark.parametrize("label", ["", "blue"])
@given(data=st.binary(min_size=1, max_size=100))
def test_packet_round_trips_with_any_key_of_ring(key: bytes, label: str, data: bytes) -> None:
    sender = envelope(key, label=label)
    packet = sender.wrap_packet(data)
    assert len(packet) == len(data) + sender.overhead_bytes
    assert envelope(*KEYS, label=label).open_packet(packet) == data


def test_encrypted_packet_has_memberlist_format() -> None:
    """Decrypted as in memberlist's security.go: version 1, nonce, AES-GCM. The label is
    authenticated."""
    packet = envelope(KEYS[0], label="blue").wrap_packet(b"ping")
    assert packet[:6] == b"\xf4\x04blue"
    assert packet[6] == 1
    assert aead.AESGCM(KEYS[0]).decrypt(packet[7:19], packet[19:], b"blue") == b"ping"


def test_padded_packet_of_encryption_version_0_is_decrypted() -> None:
    for text, padding in ((b"ping", 12), (b"sixteen bytes ok", 16)):
        padded = text + bytes([padding]) * padding
        encrypted = aead.AESGCM(KEYS[0]).encrypt(bytes(12), padded, b"")
        assert envelope(KEYS[0]).open_packet(bytes(13) + encrypted) == text


@pytest.mark.parametrize("padded", [b"x" * 15 + b"\x00", b"x" * 15 + b"\x11", b"x" * 15 + b"\x02"])
def test_invalid_padding_raises_protocol_error(padded: bytes) -> None:
    encrypted = aead.AESGCM(KEYS[0]).encrypt(bytes(12), padded, b"")
    with pytest.raises(ProtocolError, match="padding"):
        envelope(KEYS[0]).open_packet(bytes(13) + encrypted)


FOREIGN = {
    "plain where keys are wanted": (envelope(), envelope(KEYS[0])),
    "encrypted with another key": (envelope(KEYS[1]), envelope(KEYS[0])),
    "another label": (envelope(label="blue"), envelope(label="green")),
    "no label": (envelope(), envelope(label="green")),
    "a label where none is": (envelope(label="blue"), envelope()),
    "the right key under another label": (
        envelope(KEYS[0], label="blue"),
        envelope(KEYS[0], label="green"),
    ),
}


@pytest.mark.parametrize(("sender", "reader"), FOREIGN.values(), ids=FOREIGN.keys())
def test_packets_and_streams_with_other_key_or_label_raise_foreign_peer(
    sender: Envelope, reader: Envelope
) -> None:
    with pytest.raises(ForeignPeer):
        reader.open_packet(sender.wrap_packet(encode_message(Ack(1))))
    with pytest.raises(ForeignPeer):
        read(reader, sender.wrap_message(encode_message(Ack(1)), dialled=True), dialled=False)


def test_encrypted_stream_without_keys_raises_foreign_peer() -> None:
    data = envelope(KEYS[0]).wrap_message(encode_message(Ack(1)), dialled=True)
    with pytest.raises(ForeignPeer, match="no keys"):
        read(envelope(), data, dialled=False)


def test_changed_label_fails_authentication() -> None:
    packet = envelope(KEYS[0], label="blue").wrap_packet(b"ping")
    with pytest.raises(ForeignPeer):
        envelope(KEYS[0], label="glue").open_packet(packet.replace(b"blue", b"glue"))


@given(st.data())
def test_encrypted_packet_with_any_changed_byte_is_rejected(data: st.DataObject) -> None:
    packet = bytearray(envelope(KEYS[0], label="blue").wrap_packet(b"ping"))
    packet[data.draw(st.integers(0, len(packet) - 1))] ^= data.draw(st.integers(1, 255))
    with pytest.raises(ForeignPeer):
        envelope(*KEYS, label="blue").open_packet(bytes(packet))


def test_repeated_packet_is_rejected() -> None:
    reader = envelope(KEYS[0])
    packet = envelope(KEYS[0]).wrap_packet(b"ping")
    assert reader.open_packet(packet) == b"ping"
    with pytest.raises(ReplayedPacket):
        reader.open_packet(packet)


def test_repeated_stream_is_rejected() -> None:
    reader, sender = envelope(KEYS[0]), envelope(KEYS[0])
    data = sender.wrap_message(encode_push_pull(STATE), dialled=True)
    assert read(reader, data, dialled=False) == STATE
    for step in (1 << 20, 7):
        with pytest.raises(ReplayedPacket):
            read(reader, data, dialled=False, step=step)
    with pytest.raises(ReplayedPacket):
        read(reader, data, dialled=True)
    assert read(reader, sender.wrap_message(encode_message(Ack(1)), dialled=True), dialled=False)


def test_forged_packet_does_not_block_its_nonce() -> None:
    reader = envelope(KEYS[0])
    packet = envelope(KEYS[0]).wrap_packet(b"ping")
    with pytest.raises(ForeignPeer):
        reader.open_packet(packet[:-1] + bytes([packet[-1] ^ 1]))
    assert reader.open_packet(packet) == b"ping"


def test_oldest_nonce_is_forgotten_beyond_limit() -> None:
    sender, reader = envelope(KEYS[0]), envelope(KEYS[0])
    packets = [sender.wrap_packet(b"p") for _ in range(MAX_NONCES + 1)]
    for packet in packets:
        reader.open_packet(packet)
    with pytest.raises(ReplayedPacket):
        reader.open_packet(packets[1])
    assert reader.open_packet(packets[0]) == b"p"


@pytest.mark.parametrize("label", ["", "blue"])
@pytest.mark.parametrize("keys", [(), (KEYS[1],)])
@pytest.mark.parametrize("step", [1, 7, 1 << 20])
def test_stream_round_trips_in_pieces_of_any_size(
    label: str, keys: tuple[bytes, ...], step: int
) -> None:
    dialler, taker = envelope(*keys, label=label), envelope(*keys, label=label)
    asked = dialler.wrap_message(encode_push_pull(STATE), dialled=True)
    assert read(taker, asked, dialled=False, step=step) == STATE
    answer = taker.wrap_message(encode_message(Ack(7)), dialled=False)
    assert label.encode() not in answer or not label
    assert read(dialler, answer, dialled=True, step=step) == Ack(7)


def test_encrypted_stream_has_memberlist_format() -> None:
    """The header has type 10 and the length. These five bytes and the label are authenticated."""
    plain = encode_message(Ack(1))
    data = envelope(KEYS[0], label="blue").wrap_message(plain, dialled=True)
    assert data[:6] == b"\xf4\x04blue"
    header, encrypted = data[6:11], data[11:]
    assert struct.unpack(">BI", header) == (10, len(encrypted)) == (10, len(plain) + 29)
    opened = aead.AESGCM(KEYS[0]).decrypt(encrypted[1:13], encrypted[13:], header + b"blue")
    assert opened == plain


def test_encrypted_stream_with_too_large_length_is_rejected_at_once() -> None:
    with pytest.raises(OversizedMessage):
        read(envelope(KEYS[0]), struct.pack(">BI", 10, 5 * 1024 * 1024), dialled=False)


def test_truncated_message_in_encrypted_stream_raises_protocol_error() -> None:
    data = envelope(KEYS[0]).wrap_message(encode_push_pull(STATE)[:-1], dialled=True)
    with pytest.raises(ProtocolError, match="cut short"):
        read(envelope(KEYS[0]), data, dialled=False)


def test_each_step_of_enabling_encryption_understands_its_neighbours() -> None:
    """Members of each step accept messages of the previous and of the next step."""
    steps = [
        envelope(),
        envelope(KEYS[0], verify_incoming=False, verify_outgoing=False),
        envelope(KEYS[0], verify_incoming=False),
        envelope(KEYS[0]),
    ]
    plain = encode_message(Ack(1))
    for one, two in itertools.pairwise(steps):
        for sender, reader in ((one, two), (two, one)):
            assert reader.open_packet(sender.wrap_packet(plain)) == plain
            stream = sender.wrap_message(plain, dialled=True)
            assert read(reader, stream, dialled=False) == Ack(1)
    assert [step.overhead_bytes for step in steps] == [0, 0, *[ENCRYPTION_OVERHEAD_BYTES] * 2]


def test_key_change_takes_effect_at_once() -> None:
    ring = GossipKeys([KEYS[0]])
    changing = Envelope(cipher=GossipCipher(ring, lambda size: bytes(size)))
    ring.install(KEYS[2])
    ring.use(KEYS[2])
    packet = changing.wrap_packet(b"ping")
    assert envelope(KEYS[2]).open_packet(packet) == b"ping"
    ring.remove(KEYS[0])
    with pytest.raises(ForeignPeer):
        changing.open_packet(envelope(KEYS[0]).wrap_packet(b"ping"))


def test_too_long_label_raises_config_error() -> None:
    assert Envelope(label="l" * 255).overhead_bytes == 257
    with pytest.raises(ConfigError, match="256 bytes"):
        Envelope(label="l" * 256)


@given(st.binary(max_size=40))
def test_random_bytes_are_decoded_or_raise_protocol_error(data: bytes) -> None:
    size = label_size(data)
    assert size is None or 0 <= size <= len(data)
    for reader in (envelope(), envelope(KEYS[0]), envelope(KEYS[0], label="blue")):
        for prefix in (b"", b"\xf4", b"\xf4\x04blue", b"\x0a\x00\x00\x00\x1d"):
            try:
                reader.open_packet(prefix + data)
                read(reader, prefix + data, dialled=False)
            except ProtocolError:
                continue
