"""Reads return the intact batches before a corrupt or unreadable one, and those after it."""

import errno
import os
from random import Random

import pytest

from quorumlog.errors import Corrupt, StorageError
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import HEADER_SIZE, Draft, iterate_batches
from quorumlog.log.segments.cipher import encrypted_size
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.segments.segment import DATA_START
from sim.disk import SimDisk, SimFile
from sim.storage.batches import open_log

KEYS = KeyRing.generate("key", Random(1).randbytes)
COUNT, BAD = 200, 120
SECTOR_BYTES = 512


class Stored:
    """A log with one record in each batch, which reads them all from its file."""

    def __init__(self, body_bytes, keys):
        self.disk = SimDisk(Random(1))
        config = LogConfig(keys=keys)
        log = open_log(self.disk, config)
        self.first_index = log.next_index
        for offset in range(COUNT):
            batch = Draft.of(Random(offset).randbytes(body_bytes), 1).stamp(
                log.next_index, 1, offset, offset
            )
            log.append([batch])
        log.flush()
        log.close()
        self.log = open_log(self.disk, config)
        self.size_bytes = encrypted_size(batch.header) if keys else batch.size_bytes
        self.bad_at = DATA_START + BAD * self.size_bytes
        (name,) = [it for it in self.disk.list_directory(log.directory) if it.endswith(".log")]
        self.path = f"{log.directory}/{name}"

    def flip(self, byte_position):
        file = self.disk.open(self.path)
        file.write_at(byte_position, [bytes([file.read_at(byte_position, 1)[0] ^ 1])])
        file.close()

    def fetch(self, offset, max_bytes):
        fetched = self.log.fetch(offset, max_bytes, COUNT, check_bodies=True)
        return list(iterate_batches(fetched.data))

    def slice(self, offset, max_bytes):
        return self.log.slice(self.first_index + offset, max_bytes)

    def batch_at(self, offset, max_bytes):
        return [self.log.batch_at(offset)]


@pytest.fixture(params=[(40, None), (6000, None), (40, KEYS)], ids=["small", "large", "encrypted"])
def stored(request):
    stored = Stored(*request.param)
    yield stored
    stored.log.close()


def read_from(offset, read, max_bytes):
    """The offset that a reader reaches, and the error that ends it there."""
    try:
        while offset < COUNT:
            for batch in read(offset, max_bytes):
                assert batch.header.base_offset == offset
                offset += 1
    except StorageError as error:
        return offset, error
    return offset, None


READS = pytest.mark.parametrize("read", ["fetch", "slice", "batch_at"])
SIZES = pytest.mark.parametrize("max_bytes", [1, 10_000_000])


@READS
@SIZES
@pytest.mark.parametrize("at", [20, HEADER_SIZE + 20], ids=["header", "body"])
def test_a_reader_gets_all_batches_before_a_corrupt_one(stored, read, max_bytes, at):
    stored.flip(stored.bad_at + at)
    offset, error = read_from(0, getattr(stored, read), max_bytes)
    assert (offset, type(error)) == (BAD, Corrupt)
    assert (error.file, error.position) == (stored.path, stored.bad_at)


@READS
@SIZES
def test_a_reader_can_start_after_a_corrupt_body(stored, read, max_bytes):
    stored.flip(stored.bad_at + HEADER_SIZE + 20)
    assert read_from(BAD + 1, getattr(stored, read), max_bytes) == (COUNT, None)


@READS
@SIZES
def test_a_reader_gets_all_batches_before_an_unreadable_sector(
    stored, read, max_bytes, monkeypatch
):
    sector = (stored.bad_at + stored.size_bytes // 2) // SECTOR_BYTES * SECTOR_BYTES
    read_at = SimFile.read_at

    def failing(file, position, size_bytes):
        if position < sector + SECTOR_BYTES and sector < position + size_bytes:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read_at(file, position, size_bytes)

    monkeypatch.setattr(SimFile, "read_at", failing)
    offset, error = read_from(0, getattr(stored, read), max_bytes)
    assert offset == (sector - DATA_START) // stored.size_bytes
    assert f"{stored.path} cannot be read" in str(error)
