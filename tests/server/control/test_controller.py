"""The controller: bugs in its tasks, catching up and cancellation."""

import asyncio
import random
from types import SimpleNamespace
from typing import cast

import pytest

from quorumlog._shared.net.peer_calls import PeerCalls
from quorumlog.errors import InvariantViolation
from quorumlog.log.config import LogConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.host import GroupHost
from quorumlog.replication.replica import Replica
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.types import METADATA_GROUP, NodeId
from sim.clock import SimClock
from sim.disk import SimDisk
from sim.executor import ExecutorSpeed, SimExecutor
from sim.key_stores import SimKeyStores
from sim.loop import SimLoop
from sim.membership import StaticMembership, member
from sim.process import Process


async def no_groups_behind(offsets):
    return {}


class NoPeers(PeerCalls):
    def send(self, *message: object) -> None: ...

    def on_message(self, handler: object) -> None: ...

    def address_of(self, node: NodeId) -> None:
        return None

    async def unary(self, *call: object) -> bytes:
        raise AssertionError("a single node asks nobody")

    propose = unary


def test_a_bug_in_a_task_of_the_controller_is_reported_and_not_retried() -> None:
    loop = SimLoop(end_s=60)
    failures: list[BaseException] = []
    rounds = 0

    async def broken() -> None:
        nonlocal rounds
        rounds += 1
        raise InvariantViolation("broken on purpose")

    async def scenario() -> None:
        node, peers = NodeId("n1"), NoPeers()
        host = GroupHost(
            node_id=node,
            directory="groups",
            disk=SimDisk(random.Random(1)),
            clock=SimClock(loop),
            executor=SimExecutor(Process("n1"), random.Random(1), ExecutorSpeed()),
            transport=peers,
            rng=random.Random(1),
        )
        controller = Controller(
            node_id=node,
            host=host,
            membership=StaticMembership([member(node, "n1:7400")]),
            calls=peers,
            log_config=lambda topic: LogConfig(segment_bytes=1 << 20, fsync=topic.fsync),
            clock=SimClock(asyncio.get_running_loop()),
            on_failure=failures.append,
            key_stores=SimKeyStores(random.Random(1)),
            index_executor=SimExecutor(Process("n1"), random.Random(1), ExecutorSpeed()),
            compaction_executor=SimExecutor(Process("n1"), random.Random(1), ExecutorSpeed()),
            groups_behind=no_groups_behind,
        )
        controller._local_replicas.reconcile = broken
        await controller.start("cluster", Members((node,)))
        controller._replica_loop.trigger()
        await asyncio.sleep(5)
        await controller.close()
        await host.close()

    try:
        loop.run_until_complete(scenario())
    finally:
        loop.dispose()
    assert rounds == 1
    assert [str(failure) for failure in failures] == ["broken on purpose"]


def make() -> Controller:
    """The controller of a node that has not started."""
    loop = asyncio.get_running_loop()
    peers = NoPeers()
    host = GroupHost(
        node_id=NodeId("n1"),
        directory="groups",
        disk=SimDisk(random.Random(1)),
        clock=SimClock(loop),
        executor=SimExecutor(Process("n1"), random.Random(1), ExecutorSpeed()),
        transport=peers,
        rng=random.Random(1),
    )
    return Controller(
        node_id=NodeId("n1"),
        host=host,
        membership=StaticMembership([member(NodeId("n1"), "n1:7400")]),
        calls=peers,
        log_config=lambda topic: LogConfig(fsync=topic.fsync),
        clock=SimClock(loop),
        key_stores=SimKeyStores(random.Random(1)),
        index_executor=SimExecutor(Process("n1"), random.Random(1), ExecutorSpeed()),
        compaction_executor=SimExecutor(Process("n1"), random.Random(1), ExecutorSpeed()),
        groups_behind=no_groups_behind,
    )


async def test_a_replica_that_resyncs_has_caught_up_only_when_it_has_recovered() -> None:
    """Its log contains a part of the leader's log, and all of that is committed and applied."""
    controller = make()
    core = SimpleNamespace(
        leader_id=NodeId("n2"), commit_index=3, leader_commit_index=3, recovering=True
    )
    log = SimpleNamespace(last_index=3)
    replica = SimpleNamespace(core=core, log=log, pending_state=None, applied_index=3)
    controller._host.replicas[METADATA_GROUP] = cast(Replica, replica)
    waiting = asyncio.create_task(controller.wait_applied(lambda: controller.caught_up))
    await asyncio.sleep(0)
    assert not controller.caught_up
    core.recovering, core.commit_index, replica.applied_index = False, 9, 9
    controller.replica_event(cast(Replica, SimpleNamespace(group=METADATA_GROUP)))
    async with asyncio.timeout(5):
        assert await waiting


async def test_a_cancellation_at_the_same_time_as_the_result_is_not_lost() -> None:
    loop = asyncio.get_running_loop()
    controller = make()
    outcome: asyncio.Future[metadata_pb2.Result] = loop.create_future()
    controller._host.replicas[METADATA_GROUP] = cast(
        Replica, SimpleNamespace(serving=True, propose=lambda draft, uses_reserve: outcome)
    )
    command = metadata_pb2.Command(allocate_producer=metadata_pb2.AllocateProducer())
    proposing = asyncio.create_task(controller.propose_here(command.SerializeToString()))
    await asyncio.sleep(0)
    outcome.set_result(metadata_pb2.Result(index=1))
    proposing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await proposing
