"""The pauses that let other programs write to the database of a read model."""

from types import SimpleNamespace

import pytest

from quorumlog.eventstore import EventStore, NewEvent
from quorumlog.projections import Projection
from quorumlog.projections.database_source import database_source
from quorumlog.projections.projection_loop import Options, ProjectionLoop


@pytest.mark.parametrize(("reading_s", "sleeps_s"), [(0, [0.008]), (0.005, [0.003]), (0.01, [])])
def test_reading_the_next_events_is_part_of_the_pause(
    store: EventStore, reading_s: float, sleeps_s: list[float]
) -> None:
    store.append("order", NewEvent({}, "placed"))
    events = list(store.read_all())
    clock = SimpleNamespace(now_s=1.0, monotonic_s=lambda: clock.now_s)

    def apply(_: object) -> None:
        clock.now_s += 0.08

    session = SimpleNamespace(apply=apply, position=0, blocks_writers=True)
    projection_loop = ProjectionLoop(
        Projection("orders"), database_source(":memory:"), Options(), clock
    )
    slept: list[float] = []
    projection_loop.wakeup.sleep = slept.append
    projection_loop.apply(session, events)
    clock.now_s += reading_s
    projection_loop.apply(session, events)
    assert slept == pytest.approx(sleeps_s)
