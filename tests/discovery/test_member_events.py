"""The events of ``Gossip.events``, for fast and slow readers."""

import asyncio
import gc
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog._base.ports import Member, MemberState
from quorumlog.discovery.member_events import MemberEvent, MemberEventKind, MemberEvents
from quorumlog.errors import Closed
from support.gossip_members import Start

JOINED, CHANGED, SUSPECTED, FAILED, LEFT = MemberEventKind
ONE = Member("one", "127.0.0.1", 7946, MemberState.ALIVE, {"id": "1"})


async def waiting(events: MemberEvents) -> list[MemberEvent]:
    """The events that can be read without waiting."""
    read = []
    while events.waiting:
        try:
            async with asyncio.timeout(0):
                read.append(await anext(events))
        except TimeoutError:
            break
    return read


async def kinds_of(*states: Member) -> list[MemberEventKind]:
    """The events of a reader that reads after each change."""
    events = MemberEvents(list, 10)
    kinds = []
    for state in states:
        events.note(state)
        kinds += [event.kind for event in await waiting(events)]
    return kinds


def with_state(state: MemberState) -> Member:
    return replace(ONE, state=state)


async def test_each_change_of_a_member_has_its_event_kind() -> None:
    suspect, failed = with_state(MemberState.SUSPECT), with_state(MemberState.FAILED)
    moved = replace(ONE, address="127.0.0.2")
    assert await kinds_of(ONE, suspect, ONE, moved, suspect, failed) == [
        *(JOINED, SUSPECTED, CHANGED, CHANGED, SUSPECTED, FAILED)
    ]
    assert await kinds_of(ONE, with_state(MemberState.LEFT), ONE) == [JOINED, LEFT, JOINED]
    assert await kinds_of(failed, suspect, replace(suspect, tags={})) == [FAILED, JOINED, CHANGED]


async def test_slow_reader_gets_latest_state_of_each_member() -> None:
    events = MemberEvents(list, 10)
    two = replace(ONE, name="two")
    for member in (ONE, two, with_state(MemberState.SUSPECT), replace(ONE, tags={"id": "new"})):
        events.note(member)
    assert events.waiting == 2
    assert await waiting(events) == [
        MemberEvent(JOINED, replace(ONE, tags={"id": "new"})),
        MemberEvent(JOINED, two),
    ]


async def test_changes_that_cancel_each_other_give_no_event() -> None:
    events = MemberEvents(lambda: [ONE], 10)
    assert [event.kind for event in await waiting(events)] == [JOINED]
    events.note(with_state(MemberState.SUSPECT))
    events.note(ONE)
    assert await waiting(events) == []


async def test_waiting_events_stay_within_max_members() -> None:
    known: list[Member] = []
    events = MemberEvents(lambda: known, 3)
    for number in range(20):
        known = [*known[-2:], replace(ONE, name=f"m{number:02}")]
        events.note(known[-1])
        assert events.waiting <= 3
    assert [event.member.name for event in await waiting(events)] == ["m17", "m18", "m19"]


@pytest.mark.long
@given(st.lists(st.tuples(st.sampled_from("abc"), st.sampled_from(MemberState), st.booleans())))
def test_reader_ends_with_present_state_for_any_timing(
    changes: list[tuple[str, MemberState, bool]],
) -> None:
    async def run() -> None:
        events = MemberEvents(list, 3)
        now: dict[str, Member] = {}
        told: dict[str, Member] = {}
        running: set[str] = set()
        for name, state, reads in [*changes, ("a", MemberState.ALIVE, True)]:
            now[name] = replace(ONE, name=name, state=state)
            events.note(now[name])
            for event in await waiting(events) if reads else ():
                told[event.member.name] = event.member
                is_new = event.kind is JOINED
                assert (event.member.name in running) is not is_new or event.kind in (FAILED, LEFT)
                (running.discard if event.kind in (FAILED, LEFT) else running.add)(
                    event.member.name
                )
        assert told == now

    asyncio.run(run())


async def test_events_start_with_known_members_and_report_changes(start: Start) -> None:
    one = await start("one")
    events = one.events()
    assert await anext(events) == MemberEvent(JOINED, one.members()[0])
    two = await start("two", one)
    async with asyncio.timeout(5):
        joined = await anext(events)
        two.set_tags({"id": "two", "rack": "r"})
        changed = await anext(events)
        await two.leave()
        left = await anext(events)
    assert [e.kind for e in (joined, changed, left)] == [JOINED, CHANGED, LEFT]
    assert (changed.member.name, changed.member.tags["rack"]) == ("two", "r")
    late = one.events()
    assert [(await anext(late)).kind, (await anext(late)).kind] == [JOINED, LEFT]
    await two.close()
    await one.close()


async def test_close_ends_readers_after_waiting_events(start: Start) -> None:
    one = await start("one")
    reading, unread = one.events(), one.events()
    await anext(reading)
    waits = asyncio.ensure_future(anext(reading, None))
    await asyncio.sleep(0)
    assert not waits.done()
    await one.close()
    async with asyncio.timeout(5):
        assert await waits is None
        assert [event.member.name async for event in unread] == ["one"]
    with pytest.raises(Closed):
        one.events()


@pytest.mark.long
async def test_abandoned_reader_is_freed(start: Start) -> None:
    one = await start("one")
    async for _ in one.events():
        break
    gc.collect()
    assert not one._subscribers.readers
    await one.close()
