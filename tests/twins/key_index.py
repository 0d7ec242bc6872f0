"""The loops get only verified blocks, so most cases derive valid rows from their bytes."""

import struct
from array import array
from contextlib import suppress
from random import Random

from quorumlog.log.format.indexed import (
    KEY,
    LABEL_TAGS,
    LIBRARY_KEY,
    LIBRARY_TAGS,
    TAGS,
    Entry,
    name_of,
)
from quorumlog.log.format.loops.plain.key_index import encode_block
from quorumlog.log.format.records import encode_body
from quorumlog.types import MAX_VERSION, RECORD_ID, RecordData
from twins.bodies import some_body, some_bytes
from twins.case import Case

_TAG_HEADERS = (b"", b"[]", b'["a"]', b'["a","b","a"]', b'["a\\"", "b"]', b'["a",1]')


def index_body(loops, body):
    records, versions = loops.keyed_records(memoryview(body))
    added = [], [], {}
    has_tombstone = loops.add_entries(2**40, records, range(len(records)), *added)
    return repr((records, versions, has_tombstone, added))


def keyed_body(rng):
    records = []
    for _ in range(rng.randint(1, 4)):
        names = rng.sample([RECORD_ID, *LABEL_TAGS, "other"], rng.randrange(6))
        headers = {name: rng.choice((b"", b"a", some_bytes(rng))) for name in names}
        for name in rng.sample([TAGS, LIBRARY_TAGS], rng.randrange(3)):
            headers[name] = rng.choice(_TAG_HEADERS)
        key = rng.choice((some_bytes(rng), LIBRARY_KEY))
        records.append(RecordData(rng.choice((None, b"", b"v")), key, headers))
    return encode_body(records) + rng.choice((b"", some_body(rng)))


def some_seed(rng):
    return rng.randbytes(20)


def some_text(rng):
    return bytes(rng.choices(b"\0\1\2a\xff", k=rng.randrange(4)))


def some_names(rng):
    return sorted({name_of(KEY, some_text(rng)) for _ in range(rng.randint(1, 20))})


def some_histories(rng):
    """Oldest first. Some hide or replace earlier entries, and some begin at version 0 again."""
    histories, offset, version = [], 0, 0
    for _ in range(rng.randrange(5)):
        numbers = [0, 0]
        if rng.random() < 0.2:
            numbers = sorted(rng.randint(0, offset + 4) for _ in range(2))
        if rng.random() < 0.2:
            version = rng.choice((0, rng.randint(0, version)))
        for _ in range(rng.choice((0, 1, 1, 2, 7))):
            offset += rng.randint(1, 3)
            numbers += version, offset << 1 | (rng.random() < 0.1)
            version += rng.choice((1, 1, 1, 2))
        histories.append(array("Q", numbers).tobytes())
    return histories


def new_rows(loops, data):
    rng = Random(data)
    texts = [data, *(some_text(rng) for _ in range(10))]
    entries = [Entry(rng.getrandbits(64), rng.getrandbits(63), rng.random() < 0.5) for _ in texts]
    rows = loops.id_rows((text, rng.getrandbits(64)) for text in texts)
    several = loops.add_key_rows(rows, zip(texts, entries, strict=True))
    return [*rows.items()], [*several.items()]


def read_histories(loops, data):
    rng = Random(data)
    histories = some_histories(rng)
    if histories and not data[:1].strip(b"\0\xff"):  # `some_short_seed` has no long value
        number = rng.randrange(len(histories))
        histories[number] = memoryview(histories[number]).cast("Q")
    results = [loops.continued(histories)]
    for _ in range(10):
        unread = reversed(histories)
        start_offset = rng.choice((0, rng.randrange(30)))
        version = rng.choice((0, rng.randrange(15), MAX_VERSION))
        limit, reverse = rng.choice((1, 2, 5, 1000)), rng.random() < 0.5
        results += repr(loops.entries(unread, start_offset, version, limit, reverse)), [*unread]
    return results


def some_short_seed(rng):
    return b"\1" + some_seed(rng)


def write_block(loops, data):
    rng = Random(data)
    names = some_names(rng)
    values = [rng.randbytes(rng.choice((8, 17, 32))) for _ in names]
    words = array("Q", [0] * rng.randint(1, 5))
    loops.add_to_filter(words, array("Q", [rng.getrandbits(64) for _ in range(7)]), names)
    block = loops.encode_block(names, values)
    assert loops.rows_in(block) == (names, values)
    return block, words, [loops.value_in(block, name) for name in some_names(rng)]


def read_any_block(loops, block):
    """An invalid block has no defined result, but the loops must stay within it."""
    with suppress(struct.error, ValueError):
        loops.value_in(block, name_of(KEY, b"a"))
    with suppress(struct.error, ValueError):
        loops.rows_in(block)


def some_block(rng):
    names = some_names(rng)
    return encode_block(names, [bytes(8)] * len(names))


def merge(loops, data):
    rng, parts = Random(data), []
    for _ in range(rng.randrange(7)):
        names = some_names(rng)[rng.randrange(3) :]
        sizes = rng.choices((8, 8, 16, 24), k=len(names))
        parts.append((names, [rng.choice((rng.randbytes(it), range(it))) for it in sizes]))
    return loops.merged(parts, rng.choice((-1, 16))), parts


CASES = [
    Case("records", "key_index", index_body, keyed_body),
    Case("new", "key_index", new_rows, some_seed),
    Case("histories", "key_index", read_histories, some_short_seed),
    Case("block", "key_index", write_block, some_seed),
    Case("any_block", "key_index", read_any_block, some_block),
    Case("merge", "key_index", merge, some_seed),
]
