import asyncio

from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.proposer import wait_for_metadata
from quorumlog.server.metadata.state import MetadataState

ALLOCATE = pb.Command(allocate_producer=pb.AllocateProducer()).SerializeToString()


async def test_the_condition_is_checked_after_each_command_until_it_holds() -> None:
    state = MetadataState()
    looks: list[int] = []

    def condition() -> bool:
        looks.append(state.applied_index)
        return state.applied_index >= 2

    waiting = asyncio.create_task(wait_for_metadata(state, condition, 60.0))
    await asyncio.sleep(0)
    for index in (1, 2, 3):
        state.apply(ALLOCATE, index)
    assert await waiting
    assert looks == [0, 1, 2]
    state.apply(ALLOCATE, 4)
    assert looks == [0, 1, 2]


async def test_a_condition_that_already_holds_is_not_waited_for() -> None:
    assert await wait_for_metadata(MetadataState(), lambda: True, 0.0)


async def test_waiting_ends_at_the_timeout_and_removes_the_observer() -> None:
    state = MetadataState()
    looks: list[int] = []

    def condition() -> bool:
        looks.append(state.applied_index)
        return False

    assert not await wait_for_metadata(state, condition, 0.001)
    looks.clear()
    state.apply(ALLOCATE, 1)
    assert looks == []
