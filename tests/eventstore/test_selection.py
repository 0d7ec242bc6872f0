"""An event that is cut out of its record equals the one that is decoded."""

import pickle
from itertools import product

import pytest

import quorumlog
from quorumlog import RecordData
from quorumlog.eventstore import EventTypes
from quorumlog.eventstore.selection import EventFilter
from quorumlog.eventstore.translation import events_of
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.log.key_index.reading import EncodedRecords
from quorumlog.log.key_index.versions import RECORD_ID

USUAL = {RECORD_ID: bytes(16), "type": b"placed", "codec": b"json"}
HEADERS = (USUAL, USUAL | {"type": b"paid", "meta-a": b"b"}, dict(reversed(USUAL.items())), {})
KEYS = (None, b"", b"a", b"ab" * 63 + b"c", b"ab" * 64, b"b" * 300)
VALUES = (None, *(b'"%s"' % (b"x" * (size - 2)) for size in (2, 127, 128, 16383, 16384)))
FIELDS = "stream version position type data is_erased id event_time_ms metadata subject record"


def encoded(records):
    batch = Draft.of(encode_body(records), len(records)).stamp(1, 1, 10, 5)
    found = EncodedRecords()
    found.add(batch.header, batch.body, 10)
    return found


def fields_of(events):
    return [[getattr(event, name) for name in FIELDS.split()] for event in events]


@pytest.mark.parametrize(("wanted", "prefix"), [(None, ""), (["paid"], ""), (None, "ab")])
def test_both_ways_give_the_same_events(wanted, prefix):
    shapes = product(VALUES, KEYS, HEADERS, (None, 7))
    records = encoded([RecordData(*shape, timestamp=time) for *shape, time in shapes])
    types = EventTypes()
    chosen = EventFilter(types, wanted, prefix)
    cut, decoded = chosen.plain_events(records), events_of(types, chosen.select(records))
    assert len({type(event) for event in cut}) == 2
    assert fields_of(cut) == fields_of(decoded)
    assert pickle.loads(pickle.dumps(cut)) == decoded


def test_an_encrypted_event_is_never_cut():
    records = [RecordData(b"1", b"a", USUAL), RecordData(b"1", b"a", USUAL | {"subject": b"ada"})]
    assert EventFilter(EventTypes(), None, "").plain_events(encoded(records)) is None


def test_a_reader_of_release_0_2_returns_what_equals_a_list():
    with quorumlog.open(None, key_index=True) as log:
        log.append_batch([b"a", b"b"])
        records, expected = log._open_reader(0).read(wait=False), list(log.read_versioned(0))
        assert (records, records[-1], records[:1]) == (expected, expected[1], expected[:1])
        assert records != expected[:1]
