from operator import length_hint
from random import Random

from quorumlog.client.models import ConsumedRecord
from quorumlog.log.format.record_forms import STORED, RecordForm
from twins.bodies import count_of, some_body
from twins.case import Case

FORMS = (STORED, RecordForm(ConsumedRecord, ("topic", 3)))


def decode(loops, body):
    rng, count = Random(body), count_of(body)
    parsed = loops.parse(body, count)
    wanted = rng.choice([slice(0, None), slice(rng.randint(0, count), rng.randint(0, count + 1))])
    offsets = range(2**40, 2**40 + count)[wanted]
    records = parsed.records(wanted, offsets, [each + 7 for each in offsets], rng.choice(FORMS))
    return (
        parsed.values(wanted),
        [(type(each), list(each.items())) for each in parsed.headers(wanted)],
        parsed.fields(wanted),
        length_hint(records),
        [
            (type(it), it, type(it.headers), it.event_time_ms, length_hint(records))
            for it in records
        ],
    )


def parse_with_any_count(loops, data):
    return loops.parse(data[1:], data[0] if data else 0).values(slice(0, None))


def counted_body(rng):
    body = some_body(rng)
    return bytes([count_of(body)]) + body


CASES = [
    Case("decode", "decoding", decode, some_body),
    Case("count", "decoding", parse_with_any_count, counted_body),
]
