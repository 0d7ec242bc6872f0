"""Batches whose compression is valid, but has a form that no usual producer chooses."""

import zlib

from support.kafka_batches import built, repaired

_LZ4_HEADER = b"\x04\x22\x4d\x18\x60\x40\x82"
"""Independent blocks of 64 KiB, without checksums."""
_LZ4_STORED = 1 << 31


def _lz4_with(block):
    def compress(plain):
        stored = (_LZ4_STORED | len(plain)).to_bytes(4, "little") + plain
        return _LZ4_HEADER + block + stored + bytes(4)

    return compress


def _gzip_with_a_long_name(plain):
    stream = zlib.compress(plain, wbits=31)
    return stream[:3] + b"\x08" + stream[4:10] + b"n" * 600 + b"\0" + stream[10:]


ODD_FORMS = {
    "lz4 with an empty uncompressed block": (3, _lz4_with(_LZ4_STORED.to_bytes(4, "little"))),
    "lz4 with an empty compressed block": (3, _lz4_with(b"\1\0\0\0\0")),
    "gzip with a long file name": (1, _gzip_with_a_long_name),
}
"""Java cannot read these lz4 frames, and sarama and kafka-go cannot read this gzip stream."""


def odd_batch(records, form):
    return _compressed(records, *ODD_FORMS[form])


def usual_lz4_batch(records):
    """With one block and no optional field, as Java and librdkafka send a small batch."""
    return _compressed(records, 3, _lz4_with(b""))


def _compressed(records, method, compress):
    plain = built(records)
    return repaired(plain[:22] + bytes([method]) + plain[23:61] + compress(plain[61:]))
