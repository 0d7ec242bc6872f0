from random import Random

from quorumlog.log._pb.record_pb2 import RecordBatch
from twins.bodies import count_of, some_body
from twins.case import Case

NUMBERS = (0, 1, 127, 128, 2**21 - 2, 1_800_000_000_000, 2**63)


def keyed(loops, body):
    return list(loops.keyed(body, range(3, 3 + count_of(body))))


def single_body(rng):
    """Its versions follow its last record."""
    return RecordBatch.FromString(some_body(rng)).SerializeToString()


def divided(loops, body):
    rng, count = Random(body), count_of(body)
    wanted = rng.choice([range(count), range(rng.randint(0, count), rng.randint(0, count))])
    limits = rng.choice((1, 3, 1000)), rng.choice((0, 100, 400, 1 << 20))
    return list(loops.divided(body, count, wanted, *limits))


def placed(loops, body):
    rng, count = Random(body), count_of(body)
    first, timestamps_ms = rng.choice(NUMBERS), rng.choices(NUMBERS, k=count)
    partition = rng.choice((0, 3, 2**32 - 1))
    return loops.placed(body, partition, range(first, first + count), timestamps_ms)


def columns(loops, body):
    return loops.columns([body, memoryview(body)], [count_of(body)] * 2)


def with_any_count(loop):
    """The first byte is the number of records that the loop expects."""
    return lambda loops, data: loop(loops, data[1:], data[0] if data else 0)


def counted_body(rng):
    body = single_body(rng)
    return bytes([count_of(body)]) + body


COUNTING = {
    "keyed": lambda loops, body, count: list(loops.keyed(body, range(count))),
    "divided": lambda loops, body, count: list(loops.divided(body, count, range(count), 2, 300)),
    "placed": lambda loops, body, count: loops.placed(body, 1, range(count), [7] * count),
    "columns": lambda loops, body, count: loops.columns([body], [count]),
}

CASES = [
    Case("keyed", "scanning", keyed, single_body),
    Case("divided", "scanning", divided, some_body),
    Case("placed", "scanning", placed, some_body),
    Case("columns", "scanning", columns, some_body),
    *(
        Case(f"count_of_{name}", "scanning", with_any_count(loop), counted_body)
        for name, loop in COUNTING.items()
    ),
]
