"""``batch_at`` finds in the files what a search for the index and a slice find."""

import os
from contextlib import suppress
from itertools import product
from random import Random

import pytest

import quorumlog
from quorumlog.errors import Corrupt, OffsetOutOfRange
from quorumlog.log.format.batch import HEADER_SIZE


@pytest.mark.parametrize("keys", [None, quorumlog.KeyRing.generate("one")], ids=["plain", "keys"])
def test_each_offset_is_found_between_commands_and_across_segments(tmp_path, keys):
    rng, options = Random(1), {"key_index": True, "fsync": "never", "keys": keys}
    with quorumlog.open(tmp_path, segment_bytes=100_000, **options) as log:
        for number in range(40):
            value = rng.randbytes(rng.choice((10, 1000, 20_000)))
            log.append_keyed([(b"key", value)] * rng.randint(1, 3))
            if number % 3 == 0:
                log.truncate_key(b"key", number)
    with quorumlog.open(tmp_path, **options) as log:
        source, offsets = log._source, range(log.end_offset)
        for offset in (*offsets, *rng.sample(offsets, len(offsets))):
            found = source.batch_at(offset)
            expected = source.slice(source.index_of_offset(offset), 1)[0]
            assert (found.header, bytes(found.body)) == (expected.header, bytes(expected.body))
        with pytest.raises(OffsetOutOfRange):
            source.batch_at(log.end_offset)


def test_a_damaged_body_is_reported(tmp_path):
    with quorumlog.open(tmp_path) as log:
        for value in (b"first value", b"second value"):
            log.append(value)
    with quorumlog.open(tmp_path) as log:
        (path,) = (each for each in tmp_path.iterdir() if b"first value" in each.read_bytes())
        with path.open("r+b") as file:
            file.seek(path.read_bytes().index(b"first value"))
            file.write(b"F")
        with pytest.raises(Corrupt):
            log._source.batch_at(0)


def test_a_damaged_header_never_leads_to_another_batch(tmp_path):
    values = [b"value %03d" % number for number in range(300)]
    with quorumlog.open(tmp_path, fsync="never") as log:
        for value in values:
            log.append(value)
    with quorumlog.open(tmp_path) as log:
        (path,) = (each for each in tmp_path.iterdir() if values[0] in each.read_bytes())
        source, intact = log._source, path.read_bytes()
        header_at = intact.index(bytes(source.batch_at(100).body)) - HEADER_SIZE
        with path.open("r+b", buffering=0) as file:
            for at, mask in product(range(header_at, header_at + HEADER_SIZE), (1, 0xFF)):
                os.pwrite(file.fileno(), bytes([intact[at] ^ mask]), at)
                source._files.forget_hints()
                with pytest.raises(Corrupt):
                    source.batch_at(100)
                for offset in (101, 299):
                    with suppress(Corrupt):
                        assert values[offset] in bytes(source.batch_at(offset).body)
                assert values[99] in bytes(source.batch_at(99).body)
                os.pwrite(file.fileno(), intact[at : at + 1], at)
