"""The ledger accepts a missing record only for a reason that it was told."""

import pytest

from sim.history import Violation
from year.ledger import Content, Entry, Kind, Ledger, TopicLedger

A, B, C = Content(b"a", b"1"), Content(b"b", b"2"), Content(b"a", b"3")
TOMBSTONE = Content(b"a", None)


def topic_with(*contents, kind=Kind.PLAIN, **settings):
    """The record at offset n was appended at n seconds."""
    topic = TopicLedger("t", kind, [{}], **settings)
    for offset, content in enumerate(contents):
        topic.acknowledge(0, offset, Entry(content, offset * 1000, offset * 1000))
    return topic


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"retention_ms": 2500}, "retention"),
        ({"trimmed": {0: 1}}, "a trim"),
        ({"erased": {b"a"}}, "erasure"),
        ({"kind": Kind.COMPACTED}, "compaction"),
    ],
)
def test_a_reason_covers_its_records_and_no_others(settings, reason):
    topic = topic_with(A, B, C, **settings)
    assert topic.check(0, {1: B, 2: C}, now_ms=3000) == {reason: 1}
    with pytest.raises(Violation, match="has lost 1 of 3 acknowledged records, from offset 1"):
        topic.check(0, {2: C}, now_ms=3000)


@pytest.mark.parametrize("found", [{0: B}, {0: A, 1: B}])
def test_a_record_that_was_not_acknowledged_at_its_offset_is_refused(found):
    with pytest.raises(Violation, match="instead of"):
        topic_with(A).check(0, found, now_ms=0)


def test_an_offset_is_not_acknowledged_twice():
    with pytest.raises(Violation, match="second record"):
        topic_with(A).acknowledge(0, 0, Entry(B, 0, 0))


def test_a_tombstone_goes_only_after_its_time_and_with_the_older_records():
    topic = topic_with(A, TOMBSTONE, kind=Kind.COMPACTED, tombstone_retention_ms=5000)
    assert topic.check(0, {}, now_ms=6000) == {"compaction": 2}
    with pytest.raises(Violation, match="has lost"):
        topic.check(0, {}, now_ms=5999)
    with pytest.raises(Violation, match="deleted key again"):
        topic.check(0, {0: A}, now_ms=6000)


def test_a_restore_may_cut_only_what_was_named_and_only_once():
    topic = topic_with(A, B, C)
    topic.allow_cut(0, time_ms=1000)
    with pytest.raises(Violation, match="lacks 1 acknowledged records up to offset 0"):
        topic.settle(0, end_offset=0)
    assert topic.settle(0, end_offset=2) == 1
    with pytest.raises(Violation, match="lacks 1 acknowledged records up to offset 1"):
        topic.settle(0, end_offset=1)


def test_metadata_that_goes_back_undoes_changes_of_topics_and_keeps_later_records():
    later = topic_with(A, B, kept_until_ms=1)
    later.partitions.append({})
    ledger = Ledger({"t": later, "new": topic_with(C)})
    ledger.take_topics_of(Ledger({"t": topic_with(A)}))
    assert ledger == Ledger({"t": topic_with(A, B)})


def test_a_named_loss_covers_its_offsets_and_no_later_record():
    topic = topic_with(A, B, C)
    topic.allow_loss(0, 1, None)
    assert topic.check(0, {0: A}, now_ms=0) == {"an accident": 2}
    topic.settle(0, end_offset=1)
    topic.acknowledge(0, 1, Entry(C, 0, 0))
    for found in ({0: A}, {1: C}):
        with pytest.raises(Violation, match="has lost 1 of 2"):
            topic.check(0, found, now_ms=0)


def test_a_record_in_doubt_may_appear_but_replaces_no_other():
    topic = topic_with(A, in_doubt={B})
    assert topic.check(0, {0: A, 1: B}, now_ms=0) == {}
    with pytest.raises(Violation, match="instead of"):
        topic.check(0, {0: B}, now_ms=0)
