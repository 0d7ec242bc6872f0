from contextlib import suppress
from dataclasses import replace
from random import Random

from fuzz.repair import repair_batches
from quorumlog.log.format.batch import (
    ENCRYPTED,
    SPARSE,
    TRANSACTIONAL,
    Batch,
    Draft,
    Kind,
    gap_batch,
    join_batches,
)
from twins.case import Case

NO_LIMIT = 2**65


def some_batches(rng):
    batches, index, offset = [], rng.choice([1, 2**40]), rng.choice([0, 2**50])
    for _ in range(rng.randint(1, 8)):
        body = rng.randbytes(rng.choice([0, 1, 7, 8, 9, 30, 100, 100, 2049, 4097]))
        batch = Draft.of(body, rng.choice([1, 1, 9])).stamp(index, 1, offset, rng.getrandbits(64))
        match rng.randrange(12):
            case 0:
                batch = gap_batch(index, rng.randint(1, 3), offset, rng.randrange(3), 1, 0)
            case 1:
                batch = Draft.of(body, 0, Kind.COMMAND).stamp(index, 1, offset, 0)
            case 2 | 3:
                flags = rng.choice([0, SPARSE, ENCRYPTED, TRANSACTIONAL])
                header = replace(batch.header, codec=rng.choice([0, 1, 16]), flags=flags)
                batch = Batch(header, header.encode(), body)
        batches.append(batch)
        index, offset = batch.header.next_index, batch.header.next_offset
    return join_batches(batches)


def field(data, at):
    return int.from_bytes(data[at : at + 8], "little")


def bound(rng, start, most):
    return rng.choice([NO_LIMIT, NO_LIMIT, start + rng.randint(0, most)])


def take_and_join(loops, data):
    rng, offset = Random(data), field(data, 32)
    at = rng.choice([0, 3])
    source = rng.choice([bytes, memoryview])(bytes(at) + data)
    taken = loops.take(source, at, offset, bound(rng, offset, 30), bound(rng, 0, 30))
    rows = taken[-1]
    return taken, rows.typecode, loops.join(data, rows[0::5], rows[1::5])


def skip(loops, data):
    rng, index, offset = Random(data), field(data, 16), field(data, 32)
    at = rng.choice([0, 3])
    indexes, offsets = range(index, bound(rng, index, 9)), range(offset, bound(rng, offset, 30))
    limit, flags = bound(rng, at, len(data)), rng.choices([False, True], k=2)
    return loops.skip(bytes(at) + data, at, limit, indexes, offsets, *flags)


def join_anywhere(loops, data):
    """Each pair of bytes is a position and a length, which may be negative."""
    numbers = memoryview(data).cast("b")
    with suppress(ValueError):
        return loops.join(data, numbers[0::2], numbers[1::2])
    return None


def some_places(rng):
    count = rng.randint(0, 20)
    return bytes(rng.randint(0, count) for _ in range(2 * count))


CASES = [
    Case("take", "runs", take_and_join, some_batches, repair_batches),
    Case("skip", "runs", skip, some_batches, repair_batches),
    Case("join", "runs", join_anywhere, some_places),
]
