from random import Random

from quorumlog.log.format.kafka.layout import ALL_TIMES, FIELDS, PREFIX, fields_of
from quorumlog.log.format.kafka.work import WorkMeter, at_once
from quorumlog.log.format.record_forms import STORED
from support.kafka_batches import TIME_MS, Sent, built
from twins.bodies import NAMES, some_bytes
from twins.case import Case

LIMITS = 1 << 20, 1 << 22


def some_content(rng):
    return some_bytes(rng) if rng.random() < 0.8 else None


def some_sent(rng):
    names = rng.choice([(), NAMES[:2], NAMES[:2], rng.choices(NAMES, k=rng.randrange(12))])
    headers = tuple((name, some_content(rng)) for name in names)
    time_ms = rng.choice((0, TIME_MS, TIME_MS, TIME_MS + rng.randrange(-99, 9999), ALL_TIMES[-1]))
    return Sent(some_content(rng), some_content(rng), headers, time_ms)


def some_kafka_body(rng):
    return built([some_sent(rng) for _ in range(rng.choice((1, 1, 2, 3, 8)))])[PREFIX.size :]


def _arguments(body, limits):
    return body[FIELDS.size :], fields_of(body), *limits, WorkMeter()


def check(loops, body):
    return at_once(loops.check(*_arguments(body, LIMITS)))


def translate(loops, body):
    times = Random(body).choice([ALL_TIMES, ALL_TIMES, None])
    return at_once(loops.translate(*_arguments(body, LIMITS), times))


def within_limits(loops, data):
    """The first bytes narrow the limits, unless they are 0."""
    record, batch, time = data[:3].ljust(3, b"\0")
    body = data[3:]
    limits = record or LIMITS[0], len(body) - 128 + batch if batch else LIMITS[1]
    times = range(TIME_MS - 128 + time, TIME_MS + time) if time else ALL_TIMES
    bounds = at_once(loops.check(*_arguments(body, limits)))
    return bounds, at_once(loops.translate(*_arguments(body, limits), times))


def parse(loops, body):
    rng = Random(body)
    bodies = rng.choice([[body], [memoryview(body), body]])
    counts = [fields_of(body).record_count] * len(bodies)
    parsed = loops.parse(bodies, counts)
    wanted = slice(rng.choice([0, 0, 1]), rng.choice([None, None, 2]))
    offsets = range(sum(counts))[wanted]
    records = parsed.records(wanted, offsets, offsets, STORED)
    return (
        parsed.values(wanted),
        [(type(each), list(each.items())) for each in parsed.headers(wanted)],
        parsed.fields(wanted),
        [(type(it), it, it.event_time_ms) for it in records],
    )


def parse_with_any_count(loops, data):
    return loops.parse([data[1:]], [data[0] if data else 0]).values(slice(0, None))


def counted_body(rng):
    body = some_kafka_body(rng)
    return bytes([fields_of(body).record_count]) + body


CASES = [
    Case("check", "from_kafka", check, some_kafka_body),
    Case("translate", "from_kafka", translate, some_kafka_body),
    Case("limits", "from_kafka", within_limits, lambda rng: bytes(3) + some_kafka_body(rng)),
    Case("parse", "from_kafka", parse, some_kafka_body),
    Case("count", "from_kafka", parse_with_any_count, counted_body),
]
