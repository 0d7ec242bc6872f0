"""The states through which the reader of a partition goes."""

import pytest

from quorumlog.client.consuming.reader import ReaderState
from quorumlog.errors import InvariantViolation
from support.coordinators import on_nodes
from support.group_members import fill
from support.waiting import until


@on_nodes(1)
async def test_a_reader_that_has_ended_or_failed_cannot_read_again(cluster, client):
    await fill(client, "in", 1, 2)
    async with client.consumer("in", follow=False) as bounded, client.consumer("in") as following:
        ended, cancelled = (each._mode.reader_at("in", 0) for each in (bounded, following))
        await until(lambda: ended.ended and cancelled._state is ReaderState.ON_SHARED_STREAM)
    for reader, state in ((ended, ReaderState.ENDED), (cancelled, ReaderState.FAILED)):
        with pytest.raises(InvariantViolation, match=f"from {state.name} to CATCHING_UP"):
            reader._enter(ReaderState.CATCHING_UP)
        assert reader._state is state
