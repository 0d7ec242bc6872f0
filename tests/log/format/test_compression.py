"""Compressed bodies: what comes out went in, and no frame takes more memory than it may."""

import random
import sys
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.errors import CodecUnavailable, ConfigError, InvalidArgument, InvalidBatch
from quorumlog.log.format.batch import CODEC_NONE, CODEC_ZSTD, MAX_BODY_BYTES
from quorumlog.log.format.compression import compress, decompress, require_codec, shrink
from support.libraries import without_zstd

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

LIMIT = 10_000
TEXT = b"the same words again and again, " * 100


@given(st.binary(max_size=2000), st.integers(1, 30), st.integers(1, 22))
def test_a_compressed_body_is_decompressed(seed: bytes, times: int, level: int) -> None:
    body = seed * times
    stored, codec = shrink(body, level)
    assert len(stored) <= len(body)
    assert (codec == CODEC_ZSTD) == (len(stored) < len(body))
    assert decompress(stored, codec, len(body)) == body
    assert decompress(memoryview(compress(body, level)), CODEC_ZSTD, len(body)) == body


def test_a_body_that_does_not_get_smaller_is_stored_uncompressed() -> None:
    body = random.Random(1).randbytes(5000)
    assert len(compress(body)) > len(body)
    assert shrink(body) == (body, CODEC_NONE)


def test_a_body_of_exactly_the_limit_is_allowed() -> None:
    assert decompress(compress(bytes(LIMIT)), CODEC_ZSTD, LIMIT) == bytes(LIMIT)
    with pytest.raises(InvalidBatch, match=f"larger than {LIMIT} bytes"):
        decompress(compress(bytes(LIMIT + 1)), CODEC_ZSTD, LIMIT)


def bomb(window_log: int, size_bytes: int) -> bytes:
    """A frame that does not say how much is in it, and asks for a window of 2^``window_log``."""
    parameters = {
        zstd.CompressionParameter.compression_level: 1,
        zstd.CompressionParameter.window_log: window_log,
    }
    compressor = zstd.ZstdCompressor(options=parameters)
    piece = bytes(1 << 20)
    frame = [compressor.compress(piece) for _ in range(size_bytes // len(piece))]
    return b"".join([*frame, compressor.flush()])


@pytest.mark.parametrize("window_log", [10, 23])
def test_a_decompression_bomb_uses_no_more_memory_than_the_limit(window_log: int) -> None:
    frame = bomb(window_log, 64 << 20)
    tracemalloc.start()
    try:
        with pytest.raises(InvalidBatch, match="the decompressed body is larger than"):
            decompress(frame, CODEC_ZSTD)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 3 * MAX_BODY_BYTES


def test_a_frame_with_a_larger_window_is_refused() -> None:
    with pytest.raises(InvalidBatch, match="not a zstd frame"):
        decompress(bomb(24, 2 << 20), CODEC_ZSTD)


def test_a_frame_truncated_anywhere_is_an_error() -> None:
    frame = compress(TEXT)
    for end in range(len(frame)):
        with pytest.raises(InvalidBatch):
            decompress(frame[:end], CODEC_ZSTD, LIMIT)


def test_a_flipped_bit_is_an_error_or_stays_within_the_limit() -> None:
    frame = compress(TEXT)
    refused = 0
    for bit in range(len(frame) * 8):
        flipped = bytearray(frame)
        flipped[bit // 8] ^= 1 << bit % 8
        try:
            plain = decompress(flipped, CODEC_ZSTD, LIMIT)
        except InvalidBatch:
            refused += 1
        else:
            assert len(plain) <= LIMIT
    assert refused > len(frame)


@given(st.binary(max_size=100))
def test_any_bytes_are_decompressed_or_refused(data: bytes) -> None:
    for stored in (data, compress(b"")[:4] + data):
        try:
            plain = decompress(stored, CODEC_ZSTD, LIMIT)
        except InvalidBatch:
            continue
        assert len(plain) <= LIMIT


@pytest.mark.parametrize("behind", [b"\0", compress(b"another"), b"\x50\x2a\x4d\x18\0\0\0\0"])
def test_data_after_the_frame_is_refused(behind: bytes) -> None:
    with pytest.raises(InvalidBatch, match=f"{len(behind)} bytes follow"):
        decompress(compress(TEXT) + behind, CODEC_ZSTD, LIMIT)


def test_the_error_names_an_unknown_codec() -> None:
    for codec in (2, 255):
        with pytest.raises(InvalidBatch, match=f"unknown codec {codec}"):
            decompress(b"", codec)
        with pytest.raises(InvalidBatch, match=f"unknown codec {codec}"):
            require_codec(codec)


@pytest.mark.parametrize("level", [0, -1, 23, 3.0, "3"])
def test_the_error_names_an_impossible_level(level: int) -> None:
    with pytest.raises(InvalidArgument, match="must be 1 to 22, not"):
        compress(TEXT, level)


def test_without_the_library_the_error_says_how_to_install_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    frame = compress(TEXT)
    without_zstd(monkeypatch)
    for use in (
        lambda: compress(TEXT),
        lambda: decompress(frame, CODEC_ZSTD),
        lambda: require_codec(CODEC_ZSTD),
    ):
        with pytest.raises(CodecUnavailable, match=r"pip install 'quorumlog\[zstd\]'") as caught:
            use()
        assert isinstance(caught.value, ConfigError)
    require_codec(CODEC_NONE)
    assert decompress(TEXT, CODEC_NONE) == TEXT
