"""A later generation of a catalog replaces an earlier one."""

import struct

import pytest

from quorumlog.log.format.batch import gap_batch
from quorumlog.server.partition.bucket.catalog import Catalog, Erasure, Folder, Generation
from quorumlog.server.partition.bucket.objects import Extent, encode_object


def extents(count, size_bytes=100):
    return [Extent(n * 10, n * 10 + 10, n + 2, n, n, n, 0, size_bytes, 9, n) for n in range(count)]


def uploaded(count):
    catalog = Catalog.before_first(0, 3)
    for each in extents(count):
        catalog = catalog.with_object("old/1", each)
    return catalog


@pytest.mark.parametrize("first_number", range(8))
def test_a_replacement_lists_its_objects_at_their_numbers(first_number):
    kept = extents(8, size_bytes=7)[first_number:]
    catalog, pages = uploaded(8).replaced("new/2", kept, 5, first_number)
    assert Catalog.decode(catalog.encode()) == catalog
    assert (catalog.next_number, catalog.size_bytes) == (8, 7 * len(kept))
    assert list(pages) == [catalog.page_name(page) for page in catalog.pages[:-1]]
    listed = [each for page in (*pages.values(), catalog.recent) for each in page]
    assert [each.crc for each in listed[first_number % 3 :]] == list(range(first_number, 8))
    assert catalog.object_name(7, kept[-1]).startswith("new/2/00000002/0000000007-")


@pytest.mark.parametrize("blocks", [1, 2, 3])
def test_no_two_attempts_give_an_object_the_same_name(blocks):
    batches = [gap_batch(n + 1, 1, n, 1, 1, 0) for n in range(blocks)]
    attempts = [0, *(1 << bit for bit in range(32))]
    written = [encode_object(batches, None, 1, each)[1] for each in attempts]
    assert len({uploaded(1).object_name(0, each) for each in written}) == len(attempts)


def test_no_two_attempts_have_a_page_in_common():
    before = uploaded(8)
    attempts = [before.replaced("old/1", extents(8), each).catalog for each in (1, 2)]
    later = attempts[0].replaced("old/1", extents(8), 1).catalog
    assert len({each.page_name(0) for each in (before, *attempts, later)}) == 4


def test_an_earlier_generation_changes_only_the_start_of_a_later_one():
    before = uploaded(8)._replace(start_offset=40, first_number=4, first_byte_position=400)
    after = before.replaced("new/2", extents(8)[4:6], 1).catalog._replace(erasure=Erasure(1, 50))
    stale = before.starting_at(45)
    assert stale.merged(after) == after.merged(stale) == after.starting_at(45)


def test_the_bytes_of_a_catalog_have_each_field_at_its_place():
    extent = Extent(
        base_offset=21,
        next_offset=22,
        next_index=23,
        last_timestamp_ms=24,
        min_ms=25,
        max_ms=26,
        byte_position=27,
        size_bytes=28,
        head_bytes=29,
        crc=30,
    )
    catalog = Catalog(
        start_offset=11,
        first_number=13,
        first_byte_position=14,
        removed_number=12,
        next_number=17,
        page_objects=16,
        folders=(Folder(first_number=0, name="new"),),
        recent=(extent,),
        generation=Generation(number=1, attempt=2),
        erasure=Erasure(step=3, next_offset=4, next_index=5, complete_to=6, former_folders=("a",)),
    )
    stored = b"".join(
        [
            b"QLG\x01\xff\xff\xff\xff",
            struct.pack("<6QHH1s", 1, 2, 3, 4, 5, 6, 1, 1, b"a"),
            struct.pack("<6QHQH3s", 11, 13, 14, 12, 17, 16, 1, 0, 3, b"new"),
            struct.pack("<7Q3I", *range(21, 31)),
        ]
    )
    assert catalog.encode() == stored
    assert Catalog.decode(stored) == catalog
