"""The ranges of a member's partition, against sets of offsets."""

from random import Random

import pytest

from quorumlog.server.gateway.unsent_offsets import UnsentOffsets


@pytest.mark.parametrize("seed", range(20))
def test_exactly_the_unfinished_records_are_sent_in_order_also_by_the_next_owner(seed):
    rng = Random(seed)
    log = sorted(rng.sample(range(200), rng.choice((60, 200))))
    unsent, unfinished, pending = UnsentOffsets(0), set(log), {}
    while unfinished:
        start, count = unsent.first - rng.randrange(3), rng.randint(1, 9)
        end = start + rng.randrange(30)
        read = [offset for offset in log if start <= offset < end]
        runs = unsent.take(read, end, count)
        spans = [run.span(at) for run in runs for at in range(len(run.offsets))]
        due = sorted(offset for offset in unfinished - pending.keys() if offset < end)
        assert [span.start for span in spans] == due[:count]
        pending |= {span.start: span for span in spans}
        for offset in rng.sample(sorted(pending), rng.randint(0, len(pending))):
            span = pending.pop(offset)
            if rng.random() < 0.4:
                unsent.put_back(span)
            else:
                unfinished.remove(offset)
        committed, finished = unsent.progress(pending.values())
        assert set(log).difference(range(committed), *finished) == unfinished
        if rng.random() < 0.1:
            unsent, pending = UnsentOffsets(committed), {}
            for each in finished:
                unsent.skip(each)


def test_postponed_neighbours_of_a_compacted_topic_are_one_range():
    unsent = UnsentOffsets(0)
    (run,) = unsent.take([0, 5, 9, 12], 13, 4)
    for index in (2, 0, 1):
        unsent.put_back(run.span(index))
    assert (unsent.gap_count, unsent.progress([])) == (1, (0, [range(12, 13)]))
