"""The proposers of a leader learn the result of their own batch, or that its outcome is unknown."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.errors import NotLeader, OutcomeUnknown
from quorumlog.replication.proposals import Proposals
from sim.raft.memory_log import batches_of

terms = st.lists(st.integers(1, 4), min_size=1, max_size=8).map(sorted)


@pytest.mark.long
@given(proposed=terms, committed=terms, applied=st.integers(0, 8))
def test_a_proposal_is_acknowledged_by_term_and_index(
    proposed: list[int], committed: list[int], applied: int
) -> None:
    async def scenario() -> None:
        proposals = Proposals()
        outcomes = [proposals.add(batch) for batch in batches_of(proposed)]
        for batch in batches_of(committed)[:applied]:
            proposals.committed(batch.header, f"offset of {batch.header.index}")
        applied_count = min(applied, len(committed))
        for index, (term, outcome) in enumerate(zip(proposed, outcomes, strict=True), 1):
            if index > applied_count:
                assert not outcome.done()
            elif committed[index - 1] == term:
                assert outcome.result() == f"offset of {index}"
            else:
                assert isinstance(outcome.exception(), NotLeader)
        proposals.fail(OutcomeUnknown("deposed"))
        assert proposals.pending_bytes == 0
        assert all(
            isinstance(each.exception(), OutcomeUnknown) for each in outcomes[applied_count:]
        )

    asyncio.run(scenario())


async def test_commits_of_another_leader_acknowledge_no_proposal() -> None:
    proposals = Proposals()
    old, new = batches_of([1, 1]), batches_of([2, 2])
    outcomes = [proposals.add(batch) for batch in old]
    proposals.fail(OutcomeUnknown("deposed"))
    for batch in new:
        proposals.committed(batch.header, "an offset of somebody else's")
    for outcome in outcomes:
        with pytest.raises(OutcomeUnknown):
            outcome.result()


async def test_a_follower_of_a_proposal_gets_its_result_although_the_proposer_has_left() -> None:
    proposals, batches = Proposals(), batches_of([1, 1])
    first, second = map(proposals.add, batches)
    followers = [proposals.follow(1), proposals.follow(1)]
    first.cancel()
    proposals.committed(batches[0].header, "first")
    assert [each.result() for each in followers] == ["first", "first"]
    assert proposals.follow(1) is None
    assert not second.done()
    assert proposals.pending_bytes == batches[1].header.size_bytes


async def test_callers_that_give_up_a_proposal_do_not_accumulate() -> None:
    proposals, (batch,) = Proposals(), batches_of([1])
    proposals.add(batch).cancel()
    for _ in range(10):
        proposals.follow(1).cancel()
    assert len(proposals.waiting) == 1
    assert proposals.pending_bytes == batch.header.size_bytes
