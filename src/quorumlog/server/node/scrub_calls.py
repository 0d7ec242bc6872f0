"""Serves ``Admin.Scrub``: one pass over replicas of this node, now and faster than usual.

A call has its own thread and scrubbers, so it also works if the background is off, and ends with
its caller. Damage is reported to the host at once, which repairs it. After the pass, the damaged
segments are read again. A place counts as repaired only if that read finds it intact.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from threading import Event
from typing import Final

from quorumlog._base.ports import Clock
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._base.runtime.system import ThreadExecutor
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import Closed, LogFenced, StorageError, Unavailable
from quorumlog.log.inspection.damage import Finding, Flaw, Severity, Span
from quorumlog.log.inspection.scrubber import Checked, Scrubber, log_finding
from quorumlog.log.log import Log
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.wire_errors import clip
from quorumlog.replication.host import GroupHost
from quorumlog.replication.repair.damage import Outlook
from quorumlog.server.control.controller import Controller
from quorumlog.server.node.scrubbing import Pace, error_of
from quorumlog.types import Index, RaftGroupId

MIN_BYTES_S: Final = 32 * 1024 * 1024
"""The rate of all calls together, unless that of the background is higher."""

_MAX_CALLS: Final = 4
_PROGRESS_S: Final = 0.5
_MAX_ITEMS: Final = 1000
"""Places in one response, and as many unchecked replicas."""
_MAX_PLACES: Final = 10_000
"""A call checks no further segment after it has found so many."""
_RETRY_PAUSES_S: Final = (0.0, 1.0, 2.0, 4.0)
"""The pauses before the further checks of replicas that are damaged or closed."""
_REPAIRS_S: Final = 30.0
"""How long a call waits in all for repairs that are in progress."""
_POLL_S: Final = 0.1


class ScrubCalls:
    """The calls that one node serves at the moment."""

    def __init__(self, host: GroupHost, controller: Controller, clock: Clock) -> None:
        self._host = host
        self._controller = controller
        self._clock = clock
        self._calls: set[_Call] = set()

    async def serve(
        self, request: pb.ScrubRequest, background_bytes_s: int
    ) -> AsyncGenerator[pb.ScrubResponse, None]:
        if len(self._calls) >= _MAX_CALLS:
            raise Unavailable(f"this node runs {_MAX_CALLS} scrubs already: wait until one ends")
        call = _Call(self._host, self._controller, self._clock)
        task = start_task(call.run(request))
        self._calls.add(call)
        try:
            while not task.done():
                call.pace.set_rate(max(background_bytes_s, MIN_BYTES_S) // len(self._calls))
                yield call.progress()
                await asyncio.wait([task], timeout=_PROGRESS_S)
        finally:
            self._calls.remove(call)
            task.cancel()
            call.stop()
        corrupt, unchecked = task.result()
        for first in range(0, max(len(corrupt), len(unchecked), 1), _MAX_ITEMS):
            response = call.progress()
            response.corrupt.extend(corrupt[first : first + _MAX_ITEMS])
            response.unchecked.extend(unchecked[first : first + _MAX_ITEMS])
            response.is_done = first + _MAX_ITEMS >= max(len(corrupt), len(unchecked))
            yield response


@dataclass(slots=True)
class _Result:
    """What a call knows about one replica.

    Attributes:
        log, scrubber: those of the last complete pass. None: there was none.
        obstacle: why the last attempt has not checked everything.
        found: all damage that any check has found, by its file and byte position.
        damaged: the damage that is still there, by the first index of its segment.
    """

    log: Log | None = None
    scrubber: Scrubber | None = None
    obstacle: str = ""
    found: dict[tuple[str, int], Finding] = field(default_factory=dict)
    damaged: dict[Index | None, list[Finding]] = field(default_factory=dict)

    @property
    def is_verified(self) -> bool:
        return not (self.obstacle or self.damaged)


class _Call:
    """One call. Only the checks of segments run in its thread."""

    def __init__(self, host: GroupHost, controller: Controller, clock: Clock) -> None:
        self._host = host
        self._controller = controller
        self._clock = clock
        self._stop = Event()
        self.pace = Pace(MIN_BYTES_S, clock, self._stop)
        self._executor = ThreadExecutor(1)
        self._total_bytes = self._places = 0
        self._checked: set[RaftGroupId] = set()

    def progress(self) -> pb.ScrubResponse:
        return pb.ScrubResponse(
            read_bytes=self.pace.read_bytes,
            total_bytes=max(self._total_bytes, self.pace.read_bytes),
            checked_replicas=len(self._checked),
            node_id=self._host.node_id,
        )

    def stop(self) -> None:
        """The thread ends after its present read of 1 MiB at the latest."""
        self._stop.set()
        self._executor.abandon()

    async def run(
        self, request: pb.ScrubRequest
    ) -> tuple[list[pb.ScrubResponse.Place], list[pb.ScrubResponse.Unchecked]]:
        groups = await self._open(request)
        results = {group: _Result() for group in groups}
        await self._check_all(results)
        deadline_s = asyncio.get_running_loop().time() + _REPAIRS_S
        unfinished = results
        for pause_s in _RETRY_PAUSES_S:
            unfinished = {group: it for group, it in unfinished.items() if not it.is_verified}
            if not unfinished:
                break
            await asyncio.sleep(pause_s)
            await self._wait_for_repairs(unfinished, deadline_s)
            await self._check_all(unfinished)
            lost = self._lost_groups()
            unfinished = {group: it for group, it in unfinished.items() if group not in lost}
        corrupt = [
            _place_message(group, finding, _is_repaired(finding, result))
            for group, result in results.items()
            for finding in result.found.values()
        ]
        unchecked = [
            pb.ScrubResponse.Unchecked(group=group, reason=clip(result.obstacle))
            for group, result in results.items()
            if result.obstacle
        ]
        return corrupt, unchecked

    async def _open(self, request: pb.ScrubRequest) -> list[RaftGroupId]:
        """Return the groups to check, after opening those that a directory has not used yet."""
        host, controller = self._host, self._controller
        groups = set(map(RaftGroupId, request.groups))
        if request.all:
            groups.update(host.replicas, controller.closed_partitions(), controller.deferred)
        if deferred := groups & controller.deferred:
            await controller.open_partitions(sorted(deferred))
        logs = [host.replicas[group].log for group in groups if group in host.replicas]
        with suppress(OSError):  # the pass meets the same error
            self._total_bytes = await self._executor.run(
                lambda: sum(log.maintenance.size_bytes() for log in logs)
            )
        return sorted(groups)

    async def _wait_for_repairs(self, groups: Collection[RaftGroupId], deadline_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                # It polls, because each group has its own repair, and no event covers them all.
                while any(map(self._host.repairs.is_examining, groups)):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)

    def _lost_groups(self) -> set[RaftGroupId]:
        """The groups of whose damaged batches no copy is left."""
        return {
            group
            for group, damage in self._host.repairs.damage().items()
            if all(each.outlook is Outlook.LOST for each in damage)
        }

    async def _check_all(self, results: Mapping[RaftGroupId, _Result]) -> None:
        for group, result in results.items():
            await defer_if_long(Work.REQUEST)
            await self._check(group, result)

    async def _check(self, group: RaftGroupId, result: _Result) -> None:
        """Make a pass over a replica. If there was one, check only what it has found damaged."""
        self._checked.discard(group)
        result.obstacle = self._obstacle_of(group)
        if result.obstacle:
            return
        log = self._host.replicas[group].log
        try:
            if log is result.log and result.scrubber is not None:
                for index in filter(None, list(result.damaged)):
                    await self._step(group, log, result, partial(result.scrubber.check, index))
            else:
                await self._make_pass(group, log, result)
        except (Closed, LogFenced, StorageError, OSError) as error:
            result.obstacle = self._obstacle_of(group) or str(error)
        if result.obstacle:
            result.log = result.scrubber = None
            return
        self._checked.add(group)
        if not result.damaged:
            self._controller.survey.note_verified(log)

    async def _make_pass(self, group: RaftGroupId, log: Log, result: _Result) -> None:
        scrubber = Scrubber(
            log,
            self._host.disk,
            self._clock,
            self._stop,
            bytes_s=self.pace,
            on_finding=partial(log_finding, group=group),
        )
        result.log, result.scrubber = log, scrubber
        result.damaged.clear()
        if (damage := await self._host.replace_damaged_state(group)) is not None:
            found = "a damaged one"
            finding = Finding(
                Severity.DAMAGE, Flaw.STATE_SNAPSHOT, log.directory, 0, "a snapshot", found
            )
            result.found[finding.file, 0] = finding
            if await self._host.replace_damaged_state(group) is not None:
                raise damage
        while self._places < _MAX_PLACES:
            if not await self._step(group, log, result, scrubber.check_next):
                return
        result.obstacle = f"the node has stopped after {_MAX_PLACES:,} corrupt places"

    async def _step(
        self, group: RaftGroupId, log: Log, result: _Result, check: Callable[[], Checked | None]
    ) -> bool:
        """Check one segment. Return False at the end of a pass."""
        checked = await self._executor.run(partial(self.pace.run, check))
        if checked is None:
            return False
        result.obstacle = result.obstacle or checked.obstacle
        result.damaged.pop(checked.first_index, None)
        if checked.damage:
            result.damaged[checked.first_index] = checked.damage
        replica = self._host.replicas.get(group)
        for finding in checked.damage:
            place = finding.file, finding.position
            if place not in result.found:
                result.found[place] = finding
                self._places += 1
                if replica is not None and replica.log is log:
                    self._host.report_damage(group, error_of(finding))
        return True

    def _obstacle_of(self, group: RaftGroupId) -> str:
        """Why the replica cannot be checked now, or nothing."""
        replica = self._host.replicas.get(group)
        if replica is None:
            return self._controller.closed_partitions().get(group) or "it is not open on the node"
        if not replica.takes_part:
            return self._host.inactive()[group]
        return "it has lost data, and has not caught up yet" if replica.core.recovering else ""


def _is_repaired(finding: Finding, result: _Result) -> bool:
    """Whether all of its file was intact at the last check, or at least its batches."""
    if result.obstacle:
        return False
    remaining = (each for findings in result.damaged.values() for each in findings)
    return not any(each.file == finding.file and _may_overlap(each, finding) for each in remaining)


def _may_overlap(one: Finding, other: Finding) -> bool:
    return not (
        _ends_before(one.indexes, other.indexes) or _ends_before(other.indexes, one.indexes)
    )


def _ends_before(one: Span | None, other: Span | None) -> bool:
    if one is None or other is None or one.end is None or other.start is None:
        return False
    return one.end <= other.start


def _place_message(
    group: RaftGroupId, finding: Finding, is_repaired: bool
) -> pb.ScrubResponse.Place:
    offsets = finding.offsets or Span(None, None)
    return pb.ScrubResponse.Place(
        group=group,
        file=finding.file,
        byte_position=finding.position,
        cause=clip(f"expected {finding.expected}, found {finding.found}"),
        first_offset=offsets.start,
        next_offset=offsets.end,
        is_repaired=is_repaired,
    )
