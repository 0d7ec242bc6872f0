"""Every decoder returns a value or raises a documented error, and uses little memory."""

import tracemalloc
from base64 import b64encode
from contextlib import suppress
from random import Random
from zlib import compress

import pytest

from fuzz.mutate import mutate
from fuzz.target import Target, WrongResult
from fuzz.targets import TARGETS
from quorumlog.errors import ProtocolError
from quorumlog.server.metadata import snapshot as metadata_snapshot
from quorumlog.server.metadata.snapshot import Contents

MUTATIONS = 1_500
MEMORY_BYTES = 4 * 1024 * 1024
"""The peak memory for decoding some hundred bytes."""


def _named(target: Target) -> str:
    return target.name


@pytest.mark.long
@pytest.mark.parametrize("target", TARGETS, ids=_named)
def test_encoded_values_can_be_decoded(target: Target) -> None:
    for seed in target.seeds():
        target.check(seed)
        target.check(target.repair(seed))


@pytest.mark.long
@pytest.mark.parametrize("target", TARGETS, ids=_named)
def test_mutated_input_returns_a_value_or_raises_a_documented_error(target: Target) -> None:
    rng = Random(target.name)
    seeds = target.seeds()
    decoded = 0
    for _ in range(MUTATIONS):
        data = mutate(seeds, rng)
        try:
            decoded += target.run(data)
        except Exception as error:
            error.add_note(f"{target.name}, deflated: {b64encode(compress(data)).decode()}")
            raise
    assert decoded > MUTATIONS // 100


@pytest.mark.long
@pytest.mark.parametrize("target", TARGETS, ids=_named)
def test_a_large_length_field_does_not_make_a_decoder_allocate_memory(target: Target) -> None:
    rng = Random(f"{target.name} memory")
    seeds = target.seeds()
    tracemalloc.start()
    try:
        for _ in range(100):
            data = mutate(seeds, rng)
            tracemalloc.reset_peak()
            before, _ = tracemalloc.get_traced_memory()
            # The test above checks the errors.
            with suppress(Exception):
                target.run(data)
            _, peak = tracemalloc.get_traced_memory()
            assert peak - before < MEMORY_BYTES
    finally:
        tracemalloc.stop()


def test_a_decoder_with_a_bug_fails() -> None:
    """The first decoder does not check a length, and the second one returns a wrong value."""

    def unchecked(data: bytes) -> None:
        if not data:
            raise ProtocolError("empty")
        data[1 + data[0]]

    target = Target("unchecked", unchecked, (ProtocolError,), lambda: [b"\x02abcd"])
    rng = Random(1)
    mutations = [mutate(target.seeds(), rng) for _ in range(100)]
    with pytest.raises(IndexError):
        any(target.run(data) > 1 for data in mutations)

    def wrong(data: bytes) -> None:
        raise WrongResult("the result is wrong")

    with pytest.raises(WrongResult):
        Target("wrong", wrong, (ProtocolError,), lambda: [b"x"]).run(b"x")


def _snapshot(old: bytes, new: bytes) -> bytes:
    return metadata_snapshot.encode(Contents(9, 2, 5, (), (), (), 0, ())).replace(old, new)


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("metadata-snapshot", _snapshot(b'"applied_index":9', b'"applied_index":1e999')),
        ("metadata-snapshot", b"[" * 100_000),
        ("key-file", b"a = " + b"[" * 5_000),
        ("key-file", b"a = " + b"1" * 5_000),
        ("config-file", b"listen = " + b"[" * 5_000),
        ("config-file", b"bootstrap_expect = " + b"1" * 5_000),
        ("identity", b"[" * 100_000),
        ("identity", b'{"format":1,"node_id":7,"cluster_id":[],"voters":[],"accepted":null}'),
        ("address", b"[]:7400"),
        ("address", b"[:7400"),
        ("server", b"a:" + b"1" * 5_000),
        ("start-on-command-line", b"1" * 5_000),
        ("start-on-command-line", b"0001-01-01T00:00+14:00"),
    ],
    ids=[
        "infinite number",
        "deep nesting",
        "deep keys",
        "long number",
        "deep settings",
        "long setting",
        "deep identity",
        "identity with numbers",
        "address without a host",
        "unclosed bracket",
        "long port",
        "long offset",
        "first day of the calendar",
    ],
)
def test_input_that_once_raised_an_undocumented_error(name: str, data: bytes) -> None:
    (target,) = [each for each in TARGETS if each.name == name]
    target.run(data)
