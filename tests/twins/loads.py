from random import Random

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log._pb.record_pb2 import Record, RecordBatch
from quorumlog.log.format.indexed import CRC_BITS, ROW_FIELDS, WHOLE_BATCH
from quorumlog.log.positions.file import ROW_BYTES
from quorumlog.types import RECORD_ID
from twins.bodies import some_body, some_bytes
from twins.case import Case

SEED = CRC_BITS - 2
FIRST_OFFSET = 2**40
SEGMENT = Random(1).randbytes(600)


def rows_in(data):
    return [data[at : at + ROW_BYTES] for at in range(0, len(data) - ROW_BYTES + 1, ROW_BYTES)]


def read_records(loops, data):
    rng, rows, found = Random(data), rows_in(data), {}
    room_bytes = rng.choice((0, 300, 10_000, 10_000))
    places, room_bytes = loops.places_in(rows, range(5, len(SEGMENT)), 200, room_bytes, 50)
    stored = {(at, size): SEGMENT[at : at + size] for at, size in places}
    offsets = list(range(FIRST_OFFSET, FIRST_OFFSET + len(rows)))
    number = loops.add_verified(found, offsets, rows, rng.choice((0, 0, 1)), stored, SEED)
    return places, room_bytes, number, found


def with_checksums(data):
    rows = []
    for offset, row in enumerate(rows_in(data), FIRST_OFFSET):
        at, size, _, _ = ROW_FIELDS.unpack_from(row)
        fields = row[: ROW_FIELDS.size]
        crc = crc32c(fields, crc32c(SEGMENT[at : at + size], SEED + offset & CRC_BITS))
        rows.append(fields + crc.to_bytes(4, "little"))
    return b"".join(rows)


def some_rows(rng):
    data = b""
    for _ in range(rng.randint(1, 8)):
        place = rng.choice([(7, 9), (rng.randrange(450), rng.randrange(210))])
        version = rng.choice((0, 1, 2, 2**62, -1, WHOLE_BATCH))
        data += ROW_FIELDS.pack(*place, rng.getrandbits(64), version) + bytes(4)
    return with_checksums(data)


class Kinds(dict):
    def __missing__(self, headers):
        return None if len(headers) % 5 == 1 else ("kind", headers)


def cut(loops, message):
    start = Random(message).randrange(len(message) + 1)
    records = [(message, 1, 2, 3), (message[:start], 4, 5, 6), (message[start:], 7, 8, 9)]
    return loops.cut_events(iter(records), Kinds(), lambda *parts: list(parts))


def some_event(rng):
    key, value = (some_bytes(rng) if rng.random() < 0.9 else None for _ in range(2))
    record = Record(key=key, value=value)
    record.headers.add(key=RECORD_ID, value=rng.randbytes(rng.choice((16, 16, 16, 15))))
    for name in rng.sample(("type", "codec", "subject"), rng.randrange(4)):
        record.headers.add(key=name, value=some_bytes(rng))
    return record.SerializeToString()


def decode(loops, message):
    record = loops.decoded(message, 2**40, 7, -1)
    return type(record), record, type(record.headers), [*record.headers], record.event_time_ms


def some_message(rng):
    return rng.choice(RecordBatch.FromString(some_body(rng)).records).SerializeToString()


CASES = [
    Case("positions", "loads", read_records, some_rows, with_checksums),
    Case("cut", "loads", cut, some_event),
    Case("decode", "loads", decode, some_message),
]
