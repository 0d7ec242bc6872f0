"""``Replicated``: one node of a replicated state machine, inside a program."""

import asyncio
import contextlib
import random
import uuid
from collections.abc import Mapping
from functools import partial
from math import inf
from types import TracebackType
from typing import Final, Self

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.pinned_disk import PinnedDisk
from quorumlog._base.runtime.system import (
    PathArgument,
    SystemClock,
    ThreadExecutor,
    absolute_path,
    has_free_descriptor,
)
from quorumlog._base.runtime.tasks import start_task
from quorumlog._shared.net.addresses import parse_address
from quorumlog._shared.net.channels import listen_at
from quorumlog._shared.net.grpc_use import check_grpc
from quorumlog._shared.net.tcp_streams.listener import StreamListener
from quorumlog._shared.net.tls.certificates import NodeCertificates, outgoing
from quorumlog._shared.net.tls.settings import Tls, check_mode
from quorumlog.api.peers.calls import GrpcPeerCalls
from quorumlog.api.peers.streams import GrpcPeers
from quorumlog.client.arguments import checks_arguments
from quorumlog.errors import ConfigError, NodeRemoved, QuorumlogError, TimedOut, Unavailable
from quorumlog.protocol.shared_directory import GROUPS_NAME
from quorumlog.replicated.command import trim_draft
from quorumlog.replicated.config import ReplicatedConfig, check_peers, id_prefix, name_of
from quorumlog.replicated.group_machine import GroupMachine
from quorumlog.replicated.leader_requests import LeaderRequests
from quorumlog.replicated.machine import DEFAULT_TIMEOUT_S, Machine
from quorumlog.replicated.members import MemberChanges, Roster
from quorumlog.replicated.membership_status import MembershipStatus
from quorumlog.replicated.server import GroupPeerPort, start_server
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.ready import Event, LeaderChanged
from quorumlog.replication.host import HARD_STATE_THREADS, GroupHost
from quorumlog.replication.log_trimming import LogTrimming
from quorumlog.replication.quarantine.groups import OneGroup
from quorumlog.replication.quarantine.reconciler import QuarantineReconciler
from quorumlog.replication.replica import Replica
from quorumlog.server.control.members.reachability import Peer, Reachability
from quorumlog.server.node.identity import Seat
from quorumlog.server.node.joining.bootstrap import Bootstrap
from quorumlog.server.node.lifecycle import Lifecycle
from quorumlog.server.node.ports.clear_text import warn_if_exposed
from quorumlog.server.node.storage import DataDirectory, hold_directory, unusable
from quorumlog.types import Index, NodeId, RaftGroupId

_log = get_logger(__name__)

GROUP: Final = RaftGroupId(1)

_DISK_THREADS = 2
_CHECK_INTERVAL_S = 0.2
_READY_POLL_S = 0.05
_WATCH_S = 1.0
_TRANSFER_S = 1.0
_STOP_GRACE_S = 0.5


@checks_arguments
class Replicated:
    """Replicates a state machine of your own with Raft, over nodes with fixed addresses.

    Choose it when every process must apply the same commands to its own state. For shared keys,
    locks or a leader, ``table``, ``lock`` and ``election`` of a client are simpler. For example::

        peers = {"a": "10.0.0.1:7501", "b": "10.0.0.2:7501", "c": "10.0.0.3:7501"}
        async with Replicated(Doors(), node="a", peers=peers, data_dir="data") as group:
            await group.propose(b"open")

    The group forms when all ``peers`` are up for the first time. After that, a majority is
    sufficient. A single peer is a group by itself. Make all calls in the event loop of ``start``.

    ``start`` and ``close`` can be repeated, cancelled and called in any order. After ``close``,
    create a new object with a new machine to start again.

    Args:
        machine: a new state machine without any state. Only this object may call it.
        node: the name of this node, a key of ``peers``.
        peers: HOST:PORT of every node by name, the same on all nodes.
        data_dir: directory of this node. It is created if it is missing. If it is emptied, the
            node is a new one, see :meth:`admit`.
        listen: HOST:PORT to listen at, if it differs from this node's address in ``peers``.
        tls: the files for TLS, with the certificate of a node. Without them, use a network
            that you trust.
        tls_mode: as in :class:`quorumlog.NodeConfig`, to change a running group to TLS.

    Raises:
        ConfigError.
    """

    def __init__(
        self,
        machine: Machine,
        *,
        node: str,
        peers: Mapping[str, str],
        data_dir: PathArgument,
        listen: str = "",
        config: ReplicatedConfig | None = None,
        tls: Tls | None = None,
        tls_mode: str = "",
    ) -> None:
        check_peers(node, peers)
        if tls is not None and not isinstance(tls, Tls):
            raise ConfigError(f"tls must be a quorumlog.Tls or None, not {type(tls).__name__}")
        check_mode(tls_mode, tls)
        self._certificates = None if tls is None else NodeCertificates(tls, tls_mode)
        self.machine = machine
        self.node = node
        self.config = config or ReplicatedConfig()
        self._peer_addresses = dict(peers)
        self._data_dir = absolute_path("data_dir", data_dir)
        if listen:
            parse_address("listen", listen)
        self._listen = listen or peers[node]
        self._rng = random.Random()
        self._group_machine = GroupMachine(machine, f"{self._data_dir}/{GROUPS_NAME}/{GROUP}")
        self._replicas: Mapping[RaftGroupId, Replica] = {}
        self._membership: MembershipStatus | None = None
        self._failure: QuorumlogError | None = None
        self._lifecycle = Lifecycle(
            "this group",
            acquire=self._acquire,
            begin=self._begin,
            hand_over=self._leave_group,
            closed=lambda: _log.info("replicated_stopped", node=self._node_id),
        )

    # -- life ----------------------------------------------------------------------------------

    async def start(self) -> None:
        """Lock the data directory, listen, and begin to look for other nodes. Does nothing if the
        group is running.

        If this fails or is cancelled, everything is released.

        Raises:
            LogLocked, UnusableDirectory, Corrupt, DiskFull: the data directory cannot be used.
            ConfigError: the data directory belongs to another node, or gRPC cannot use ``tls``.
            AddressInUse: the port cannot be used.
            Closed: the group was closed.
        """
        await self._lifecycle.start()

    async def _acquire(self, stack: contextlib.AsyncExitStack) -> None:
        """Create and start the parts of this node. ``stack`` closes them in the reverse order."""
        config = self.config
        executor = ThreadExecutor(_DISK_THREADS)
        disk = PinnedDisk()
        clock = SystemClock()
        hard_state_executor = ThreadExecutor(HARD_STATE_THREADS)
        stack.callback(executor.close)
        if self._certificates is not None:
            check_grpc()
            await executor.run(self._certificates.try_with_grpc)
        data = await hold_directory(
            stack, disk, (executor, hard_state_executor), self._data_dir, id_prefix(self.node)
        )
        self._node_id = data.identity.node_id
        if name_of(self._node_id) != self.node:
            other = name_of(self._node_id)
            owner = f"node {other!r}" if other else "a node of `quorumlog serve`"
            raise ConfigError(f"{self._data_dir} belongs to {owner}, not {self.node!r}")
        listener = StreamListener(certificates=self._certificates)
        stack.push_async_callback(listener.close)
        endpoint = listen_at(self._listen, "`listen` or `peers`", self._certificates)
        stack.push_async_callback(endpoint.stop, _STOP_GRACE_S)
        await listener.start(self._listen, self._peer_addresses[self.node], config.stream_port)
        calls = GrpcPeerCalls(self._address_of, outgoing(self._certificates))
        stack.push_async_callback(calls.close)
        self._peers = GrpcPeers(
            node_id=self._node_id,
            process_id=uuid.uuid4().hex,
            address=self._peer_addresses[self.node],
            resolve=self._address_of,
            rng=self._rng,
            listener=listener,
            certificates=outgoing(self._certificates),
        )
        stack.push_async_callback(self._peers.close)
        self._host = GroupHost(
            node_id=self._node_id,
            directory=data.groups,
            disk=disk,
            clock=clock,
            executor=executor,
            transport=self._peers,
            rng=self._rng,
            config=config._replication(
                sorted(self._peer_addresses).index(self.node), len(self._peer_addresses)
            ),
            events=self._replica_event,
            hard_state_executor=hard_state_executor,
        )
        stack.push_async_callback(self._host.close)
        self._host.file_watch.start()
        self._host.commits.start()
        self._replicas = self._host.replicas
        self._wire(data, calls, executor)
        self._trimming = LogTrimming(
            replica=self._replica,
            clock=clock,
            interval_s=config.trim_interval_s,
            max_lag_s=config.max_lag_s,
            trim_draft=trim_draft,
            on_damage=partial(self._host.report_damage, GROUP),
        )
        self._reachability = Reachability(
            node_id=self._node_id,
            cluster_id=lambda: self._peers.cluster_id,
            peers=self._others,
            own_address=lambda: self._peer_addresses[self.node],
            identify=calls.identify,
            last_contact_at=self._host.last_contact_at,
            clock=clock,
            setting="`peers` and `listen`",
            silent_s=inf,
            can_accept=has_free_descriptor,
        )
        self._host.space.on_low(self._trimming.wake)
        port = GroupPeerPort(
            self._peer_addresses,
            self._peers,
            self._bootstrap,
            self._requests.answer,
            self._reachability,
        )
        await start_server(endpoint, port, self._peers.rpc_handler())

    def _begin(self) -> list[asyncio.Task[None]]:
        _log.info("replicated_started", node=self._node_id, listen=self._listen)
        warn_if_exposed(self._listen, self._certificates)
        self._only_group = OneGroup()
        quarantine = QuarantineReconciler(self._host, self._only_group, self.config._log().keys)
        return [
            *([start_task(self._certificates.watch())] if self._certificates else []),
            start_task(self._enter_group()),
            start_task(self._run_trimming(self._trimming)),
            start_task(self._watch_others()),
            start_task(quarantine.run()),
        ]

    def _wire(self, data: DataDirectory, calls: GrpcPeerCalls, executor: ThreadExecutor) -> None:
        """Create the parts that call other nodes."""
        self._roster = Roster(self.node, self._peer_addresses, self._peers.hello, calls)
        self._membership = MembershipStatus(
            self._node_id, lambda: self._replicas.get(GROUP), self._roster.find_members
        )
        self._requests = LeaderRequests(
            node_id=self._node_id,
            machine=self._group_machine,
            replica=self._replica,
            calls=calls,
            address_of=self._address_of,
            membership_error=self._membership_error,
        )
        self._bootstrap = Bootstrap(
            identity=data.identity,
            seat=Seat(self._node_id, self.node, self._peer_addresses[self.node]),
            expect=len(self._peer_addresses),
            save=lambda changed: executor.run(lambda: data.save(changed)),
            membership=self._roster,
            calls=calls,
        )
        self._changes = MemberChanges(
            self._replica, self._roster, self._address_of, self._update_peers
        )

    async def wait_ready(self, timeout_s: float | None = None) -> None:
        """Wait until the group has a leader, and this node has applied all commands that were
        acknowledged before.

        Raises:
            TimedOut: not ready within ``timeout_s``. The message has the reason.
            Closed: the group was not started, or was closed meanwhile.
            QuorumlogError: this node has failed, see ``failure``.
        """
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    if self.failure is not None:
                        raise self.failure
                    with contextlib.suppress(Unavailable):
                        await self.read()
                        return
                    await asyncio.sleep(_READY_POLL_S)
        except TimeoutError:
            raise TimedOut(f"not ready within {timeout_s} s: {self._readiness_problem()}") from None

    def _readiness_problem(self) -> str:
        try:
            leader = self._replica().core.leader_id
        except QuorumlogError as error:
            return str(error)
        if leader is None:
            return str(
                self._membership_error()
                or "no leader is known: check that a majority of the nodes is up"
            )
        return f"the leader {name_of(leader)} did not confirm a read in time"

    async def close(self) -> None:
        """Transfer the leadership, write a snapshot and stop, within seconds.

        Calls of other tasks return a result, or raise ``OutcomeUnknown``, ``Unavailable`` or
        ``Closed``. Does nothing if the group is not running. If this call is cancelled, the group
        still stops, and the next call waits for it.
        """
        await self._lifecycle.close()

    async def _leave_group(self) -> None:
        await self._transfer_leadership()
        await self._requests.close(_STOP_GRACE_S)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    # -- calls of the program ------------------------------------------------------------------

    async def propose(
        self,
        command: bytes,
        *,
        request_id: str | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        forward: bool = True,
    ) -> bytes:
        """Apply ``command`` on all replicas, and return the result of ``apply``.

        When this returns, the command is on the disks of a majority, and the leader has applied it.
        It is applied exactly once, even if it is retried during an election.

        Args:
            request_id: 1 to 64 bytes of UTF-8. If an earlier command had the same id, this one is
                not applied, and the earlier result is returned. None: a random id.
            timeout_s: time limit, with retries.
            forward: forward the command to the leader. If False, this node must be the leader.

        Raises:
            Refused: the machine refused the command. A repeated ``request_id`` raises it again.
            OutcomeUnknown: the command may have been applied, or may still be applied. It is safe
                to repeat it only with the same ``request_id``.
            NotLeader: ``forward`` is False and another node leads. The error has its address.
            Unavailable: there was no leader within the time limit. The command is not applied.
            InvalidArgument: the command exceeds a limit.
            LogFenced: this replica has stopped.
            Closed.
        """
        self._check_started()
        return await self._requests.propose(
            command, request_id=request_id, timeout_s=timeout_s, forward=forward
        )

    async def read(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> None:
        """Wait until the machine of this node has all commands that were acknowledged on any node
        before this call.

        Read the state before the next ``await``: this read is linearizable.

        Raises:
            Unavailable: not confirmed within the time limit, for example without a majority.
            LogFenced, Closed.
        """
        self._check_started()
        await self._requests.read(timeout_s=timeout_s)

    @property
    def leader(self) -> str | None:
        """The name of the leader as far as this node knows, or None."""
        leader = self._leader_id()
        return None if leader is None else name_of(leader)

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader. Only ``read`` confirms it."""
        replica = self._replicas.get(GROUP)
        return replica is not None and replica.serving

    @property
    def applied_index(self) -> Index:
        """The index of the last batch that this node has applied."""
        return self._group_machine.index

    @property
    def voters(self) -> tuple[str, ...]:
        """The names of the voters, sorted. Empty before the group has formed."""
        replica = self._replicas.get(GROUP)
        members = () if replica is None else replica.core.members.voters
        return tuple(sorted(name_of(node_id) for node_id in members))

    @property
    def failure(self) -> Exception | None:
        """The error that has stopped this node: of its disk or its machine, or ``NodeRemoved``
        until it is admitted again. None if there is none."""
        replica = self._replicas.get(GROUP)
        failure = self._failure or (None if replica is None else replica.failure)
        membership_error = self._membership_error()
        return failure or (membership_error if isinstance(membership_error, NodeRemoved) else None)

    # -- members: call these on the leader -----------------------------------------------------

    async def admit(self, name: str, *, timeout_s: float = 60.0) -> None:
        """Make the node that runs as ``name`` a voter. It replaces any other node of this name.

        Use this for a node with an empty data directory: one that lost its disk, or a new one after
        all nodes were restarted with its name and address in ``peers``. A lost directory must not
        be used again.

        Raises:
            NotLeader: another node leads. The error has its address.
            InvalidArgument: ``name`` is not in ``peers``.
            Unavailable: the node did not respond or catch up in time. It remains a learner, and the
                next call continues.
        """
        self._check_started()
        await self._changes.admit(name, timeout_s)

    async def remove(self, name: str, *, timeout_s: float = 60.0) -> None:
        """Remove the node with this name from the group. Raises as :meth:`admit`, and
        ``InvalidArgument`` if it is not a voter or the only one."""
        self._check_started()
        await self._changes.remove(name, timeout_s)

    async def transfer(self, name: str, *, timeout_s: float = 5.0) -> None:
        """Transfer the leadership to the voter with this name. Raises as :meth:`remove`."""
        self._check_started()
        await self._changes.transfer(name, timeout_s)

    read_barrier = read
    add_voter = admit
    transfer_leadership = transfer
    """The names of these calls in etcd and Raft libraries."""

    # -- joining the group ---------------------------------------------------------------------

    async def _enter_group(self) -> None:
        polling = start_task(self._poll_peers())
        try:
            identity = await self._bootstrap.run()
            polling.cancel()
            self._peers.cluster_id = identity.cluster_id
            voters = Members(tuple(seat.node_id for seat in identity.voters))
            self._peers.set_peers(voters.voters)
            self._only_group.began_alone = voters.voting == (self._node_id,)
            await self._host.open_group(GROUP, voters, self._group_machine, self.config._log())
        except QuorumlogError as error:
            self._fail(error)
        except OSError as error:
            self._fail(unusable(self._data_dir, error))
        else:
            self._update_peers()
            _log.info("replicated_ready", node=self._node_id, group=identity.cluster_id)
        finally:
            polling.cancel()

    async def _poll_peers(self) -> None:
        while True:
            await self._roster.poll()
            await asyncio.sleep(_CHECK_INTERVAL_S)

    async def _run_trimming(self, trimming: LogTrimming) -> None:
        try:
            await trimming.run()
        except QuorumlogError as error:
            self._fail(error)

    async def _watch_others(self) -> None:
        """Check whether the other nodes can reach this node, and whether it is a member."""
        while True:
            await asyncio.sleep(_WATCH_S)
            await self._reachability.reconcile()
            self._transfer_if_unreachable()
            if self._membership is not None:
                await self._membership.update()

    def _transfer_if_unreachable(self) -> None:
        """If the other nodes cannot connect to this one, transfer the leadership."""
        replica = self._replicas.get(GROUP)
        if (
            replica is None
            or not replica.serving
            or replica.transferring
            or not self._reachability.is_unreachable(self._node_id)
        ):
            return
        for voter in replica.core.members.voters:
            is_able = replica.answers(voter) and replica.may_succeed(voter)
            if is_able and not self._reachability.is_unreachable(voter):
                with contextlib.suppress(QuorumlogError):
                    replica.transfer_leadership(voter)
                return

    def _others(self) -> dict[NodeId, Peer]:
        """Return the other members with their addresses."""
        replica = self._replicas.get(GROUP)
        members = () if replica is None else replica.core.members.all_nodes
        found = {node: self._address_of(node) for node in members if node != self._node_id}
        return {node: Peer(name_of(node), address) for node, address in found.items() if address}

    def _fail(self, error: QuorumlogError) -> None:
        _log.error("replicated_failed", node=self._node_id, error=str(error), exc_info=error)
        self._failure = error

    async def _transfer_leadership(self) -> None:
        """If this node leads, transfer the leadership, so that clients do not wait for an
        election."""
        replica = self._replicas.get(GROUP)
        if replica is None or not replica.serving:
            return
        others = (node_id for node_id in replica.core.members.voters if node_id != self._node_id)
        target = min(filter(self._peers.connected, others), key=replica.is_loading_on, default=None)
        if target is not None:
            with contextlib.suppress(QuorumlogError):
                await self._changes.transfer_to(replica, target, _TRANSFER_S)

    # -- replica and peers ---------------------------------------------------------------------

    def _check_started(self) -> None:
        """Raise Closed before ``start`` and after ``close``, and Unavailable during ``start``."""
        self._lifecycle.check()
        if not self._lifecycle.is_running:
            raise Unavailable("this group is starting")

    def _membership_error(self) -> QuorumlogError | None:
        return None if self._membership is None else self._membership.membership_error

    def _replica(self) -> Replica:
        """Return the replica. Raises Unavailable if it is not open yet or being reopened, and
        Closed."""
        self._check_started()
        if self._failure is not None:
            raise self._failure
        replica = self._replicas.get(GROUP)
        if replica is None:
            raise Unavailable("the group has not formed yet: check that all of its nodes are up")
        if not replica.takes_part and replica.failure is None:
            raise Unavailable("this replica is being reopened")
        return replica

    def _leader_id(self) -> NodeId | None:
        replica = self._replicas.get(GROUP)
        return None if replica is None else replica.core.leader_id

    def _address_of(self, node_id: NodeId) -> str | None:
        return self._peer_addresses.get(name_of(node_id))

    def _replica_event(self, replica: Replica, event: Event) -> None:
        if isinstance(event, LeaderChanged):
            self._requests.leader_moved()
        self._update_peers()

    def _update_peers(self) -> None:
        """Keep a stream with every member, and with nodes that may become members."""
        replica = self._replicas.get(GROUP)
        if replica is not None:
            self._peers.set_peers({*replica.core.members.all_nodes, *self._roster.ids()})
