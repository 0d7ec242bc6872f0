from datetime import UTC, datetime
from random import Random
from types import MappingProxyType

from quorumlog.log._pb.record_pb2 import RecordBatch
from quorumlog.types import MAX_RECORD_BYTES, NO_HEADERS, RecordData
from twins.bodies import NAMES, TIMES_MS, count_of, some_body, some_bytes
from twins.case import Case

USUAL = b"usual"
"""Bytes that begin with this give only usual arguments. Mutations reach the others."""

ODD_CONTENTS = (bytearray(b"a"), memoryview(b"abc")[::2], "text", "\ud800", 1, [], True)
ODD_HEADERS = (
    *(MappingProxyType({"a": b"1"}), [], [("a", b"1")], "a", 0),
    *({b"a": b"1"}, {None: b"1"}, {"\ud800": b"1"}, {"a": None}),
    *({"a": each} for each in ODD_CONTENTS),
)
ODD_TIMES = (datetime(2020, 1, 1), True, 1.5, "1", 2**62, -(2**70))  # noqa: DTZ001
ODD_RECORDS = (*ODD_CONTENTS, None, (), (b"a", b"b", b"c"), [b"a", b"b"])


class Arguments:
    """Draws the arguments of an encoder, with ``data`` as the seed."""

    def __init__(self, data):
        self.rng = Random(data)
        self._odd_share = 0 if data.startswith(USUAL) else self.rng.choice((0.02, 0.2))

    def either(self, usual, odd):
        return self.rng.choice(odd if self.rng.random() < self._odd_share else usual)

    def content(self, *further):
        return self.either((some_bytes(self.rng), some_bytes(self.rng), *further), ODD_CONTENTS)

    def key(self):
        return self.content(None, self.rng.choice(NAMES))

    def headers(self):
        names = self.rng.sample(NAMES, self.rng.choice((0, 1, 2, 9)))
        headers = {name: self.content(self.rng.choice(NAMES)) for name in names}
        return self.either((None, NO_HEADERS, headers, headers), ODD_HEADERS)

    def time(self):
        return self.either((None, None, *TIMES_MS, datetime(2020, 1, 1, tzinfo=UTC)), ODD_TIMES)

    def limit(self):
        return self.either((MAX_RECORD_BYTES,), (-1, 0, 5, 8, 13, 20, 128, 400.0, 2**70))

    def record(self):
        value, key, time = self.content(None), self.key(), self.rng.choice((None, *TIMES_MS))
        data = RecordData(value, key, self.headers(), timestamp=time)
        return self.either((some_bytes(self.rng), (key, value), data), ODD_RECORDS)

    def records(self):
        records = [self.record() for _ in range(self.rng.choice((0, 1, 2, 9)))]
        return self.either((list, tuple), (iter,))(records)


def encode_fields(loops, data):
    some = Arguments(data)
    fields = some.content(None), some.key(), some.headers()
    return loops.encode_fields(*fields, some.limit(), timestamp=some.time())


def encode_body(loops, data):
    some = Arguments(data)
    return loops.encode_body(some.records(), some.limit())


def encode_bodies(loops, data):
    some = Arguments(data)
    body_bytes = some.either((1, 9, 18, 48, 500, 10**6), (-1, 0, 2**70))
    body_records = some.either((1, 3, 100), (-1, 0, 2**70))
    return loops.encode_bodies(some.records(), some.limit(), body_bytes, body_records)


def usual_seed(rng):
    return USUAL + rng.randbytes(5)


def check_body(loops, data):
    rng = Random(data)
    body = rng.choice((bytes, bytearray, memoryview))(data)
    return loops.check_body(body, count_of(data), MAX_RECORD_BYTES)


def check_with_any_limits(loops, data):
    count, limit_bits = data[:2].ljust(2, b"\0")
    return loops.check_body(data[2:], count, 1 << limit_bits)


def sent_body(rng):
    """As a client sends it: without versions."""
    return RecordBatch(records=RecordBatch.FromString(some_body(rng)).records).SerializeToString()


def limited_body(rng):
    body = sent_body(rng)
    return bytes([count_of(body), len(body).bit_length()]) + body


CASES = [
    Case("fields", "encoding", encode_fields, usual_seed),
    Case("body", "encoding", encode_body, usual_seed),
    Case("bodies", "encoding", encode_bodies, usual_seed),
    Case("check", "encoding", check_body, sent_body),
    Case("limits", "encoding", check_with_any_limits, limited_body),
    Case("murmur2", "encoding", lambda loops, data: loops.murmur2(data), some_bytes),
]
