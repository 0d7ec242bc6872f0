"""A checksum tells which single bit of a body has flipped."""

from random import Random

import pytest
from fastcrc.crc32 import iscsi as crc32c

from quorumlog.log.holes.flipped_bits import flipped_bit_in


@pytest.mark.parametrize("size_bytes", [1, 2, 5, 300])
def test_each_single_bit_is_found_and_no_pair(size_bytes):
    rng = Random(size_bytes)
    intact = rng.randbytes(size_bytes)

    def flipped(*numbers):
        return (int.from_bytes(intact, "little") ^ sum(1 << each for each in numbers)).to_bytes(
            size_bytes, "little"
        )

    assert flipped_bit_in(intact, crc32c(intact)) is None
    for number in range(8 * size_bytes):
        assert flipped_bit_in(flipped(number), crc32c(intact)) == (number // 8, 1 << number % 8)
        pair = rng.sample(range(8 * size_bytes), 2)
        assert flipped_bit_in(flipped(*pair), crc32c(intact)) is None
