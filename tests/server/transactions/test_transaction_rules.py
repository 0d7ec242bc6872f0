"""Every request to the coordinator of Kafka's transactions, in every state."""

from functools import partial

import pytest

from quorumlog.protocol.group_keys import decode, encode
from quorumlog.protocol.transaction_keys import (
    ABORTED,
    COMMITTED,
    EMPTY,
    ONGOING,
    Ending,
    Entry,
    Producer,
)
from quorumlog.server.transactions import limits, rules
from quorumlog.server.transactions.rules import Cause, Context, NeedsProducerId, TransactionRefused

CONTEXT = Context("x", revision=50, restored_revision=0, now_ms=9, wall_ms=99, new_producer_id=8)
PRESENT, PREVIOUS = Producer(7, 5), Producer(7, 4)
FENCED, WRONG, UNKNOWN = Cause.FENCED, Cause.WRONG_STATE, Cause.UNKNOWN_PRODUCER

REQUESTS = {
    "init": partial(rules.initialize, timeout_ms=1000),
    "add": partial(rules.add, partitions=[4], groups=[]),
    "verify": rules.verify,
    "commit 1": partial(rules.end, is_commit=True, raises_epoch=False),
    "abort 1": partial(rules.end, is_commit=False, raises_epoch=False),
    "commit 2": partial(rules.end, is_commit=True, raises_epoch=True),
    "abort 2": partial(rules.end, is_commit=False, raises_epoch=True),
}
STATES = EMPTY, ONGOING, COMMITTED, ABORTED

# In the order of STATES: the next state and epoch, or the cause of the refusal.
OF_THE_PRESENT = {
    "init": [(EMPTY, 6)] * 4,
    "add": [(ONGOING, 5)] * 4,
    "verify": [(state, 5) for state in STATES],
    "commit 1": [WRONG, (COMMITTED, 5), (COMMITTED, 5), WRONG],
    "abort 1": [WRONG, (ABORTED, 5), WRONG, (ABORTED, 5)],
    "commit 2": [WRONG, (COMMITTED, 6), WRONG, WRONG],
    "abort 2": [(ABORTED, 6)] * 4,
}
OF_THE_PREVIOUS = {
    "init": [(EMPTY, 5), FENCED, (EMPTY, 5), (EMPTY, 5)],
    "add": [FENCED] * 4,
    "verify": [FENCED] * 4,
    "commit 1": [FENCED, FENCED, (COMMITTED, 5), FENCED],
    "abort 1": [FENCED] * 4,
    "commit 2": [FENCED, FENCED, (COMMITTED, 5), FENCED],
    "abort 2": [FENCED, FENCED, WRONG, (ABORTED, 5)],
}


def entry_in(state, epoch=5):
    entry = Entry(7, epoch, 1000, state, 20, 7, epoch - 1, 1, 11, [], [])
    if state == ONGOING:
        return entry._replace(previous_id=0, previous_epoch=0, partitions=[3], groups=["g"])
    return entry


def outcome(request, entry, sender, context=CONTEXT):
    try:
        after, ending = REQUESTS[request](entry, context, sender=sender)
    except TransactionRefused as refusal:
        return refusal.cause
    # Targets get an end exactly when their transaction ceases to be open.
    assert (ending is not None) == (entry.state == ONGOING != after.state)
    assert decode(Entry, encode(after)) == after
    return after.state, after.epoch


@pytest.mark.parametrize("name", REQUESTS)
def test_each_sender_in_each_state(name):
    def outcomes(sender):
        return [outcome(name, entry_in(state), sender) for state in STATES]

    assert outcomes(PRESENT) == OF_THE_PRESENT[name]
    assert outcomes(PREVIOUS) == OF_THE_PREVIOUS[name]
    assert outcomes(Producer(7, 3)) == outcomes(Producer(7, 6)) == [FENCED] * 4
    assert outcomes(Producer(6, 5)) == [FENCED if name == "init" else UNKNOWN] * 4


def test_a_new_producer_aborts_the_transaction_and_leaves_no_way_back():
    entry, ending = REQUESTS["init"](entry_in(ONGOING), CONTEXT, sender=None)
    assert ending == Ending("x", 7, 6, False, 20, 50, [3], ["g"])
    assert (entry.producer, entry.after_revision) == ((7, 7), 50)
    for name in REQUESTS:
        assert outcome(name, entry, PRESENT) == outcome(name, entry, Producer(7, 6)) == FENCED


@pytest.mark.parametrize("name", ["init", "commit 2", "abort 2"])
def test_the_last_epoch_is_followed_by_a_new_producer_id_also_for_a_repetition(name):
    last = entry_in(ONGOING, limits.MAX_EPOCH)
    without_id = CONTEXT._replace(new_producer_id=0)
    with pytest.raises(NeedsProducerId):
        REQUESTS[name](last, without_id, sender=last.producer)
    entry, ending = REQUESTS[name](last, CONTEXT, sender=last.producer)
    assert entry.producer == (8, 0)
    assert (ending.producer_id, ending.epoch) == (7, 2**15 - 1)
    assert REQUESTS[name](entry, without_id, sender=last.producer) == (entry, None)


def test_a_timeout_in_the_last_epoch_gives_out_no_unusable_one():
    last = entry_in(ONGOING, limits.MAX_EPOCH)
    entry, _ = rules.time_out(last, CONTEXT)
    assert outcome("add", entry, entry.producer) == FENCED
    for name in ("init", "abort 2"):
        assert REQUESTS[name](entry, CONTEXT, sender=last.producer).entry.producer == (8, 0)


def test_an_id_from_before_a_restore_is_unknown_and_its_transaction_is_aborted():
    restored = CONTEXT._replace(restored_revision=40)
    assert rules.deadline_of(entry_in(ONGOING), 40) == 0
    timed_out, ending = rules.time_out(entry_in(ONGOING), restored)
    assert not ending.is_commit
    for entry in (*map(entry_in, STATES), timed_out):
        for sender in (entry.producer, entry.previous or PRESENT):
            assert outcome("init", entry, sender, restored) == (EMPTY, 0)
            others = REQUESTS.keys() - {"init"}
            assert {outcome(name, entry, sender, restored) for name in others} == {UNKNOWN}


@pytest.mark.parametrize(
    ("partitions", "groups"),
    [
        (range(limits.MAX_PARTITIONS + 1), []),
        ([], [str(number) for number in range(limits.MAX_GROUPS + 1)]),
        ([], [letter * 30_000 for letter in "abc"]),
    ],
)
def test_a_transaction_has_limits(partitions, groups):
    with pytest.raises(TransactionRefused, match="at most"):
        rules.add(entry_in(EMPTY), CONTEXT, sender=PRESENT, partitions=partitions, groups=groups)
