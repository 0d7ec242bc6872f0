"""A user of a shared directory, for real processes and for the simulator, and the check of what
all users have reported. As a module, it runs one user and prints its reports."""

import asyncio
import json
import os
import random
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final
from uuid import UUID

import quorumlog
from quorumlog import AsyncClient, errors
from quorumlog.eventstore import NewEvent
from support.faults.group_programs import INPUTS, MAX_ATTEMPTS, WORKERS, Program
from support.faults.group_traffic import dead_letters, records_of, wait_until_delivered
from support.history.groups import QueueCheck, value_at
from support.history.tables import Contradiction, check_fenced

Report = list[Any]
"""A time, the name of an event, and its fields."""

TTL_S: Final = 1.0
_PROGRESS: Final = {"appended", "fenced", "enqueued", "settled"}
_STORE, _TABLE, _FENCED = "events", "table", "fenced"
_STREAMS: Final = "ab"


class User(Program):
    """Appends with expected versions, holds a lock, adds jobs and works on them, all at once."""

    def __init__(
        self, seed: int, now_s: Callable[[], float], write: Callable[[Report], object]
    ) -> None:
        super().__init__(WORKERS, random.Random(seed), [TTL_S], stay_s=10)
        self._now_s = now_s
        self._write = write

    def now_s(self) -> float:
        return self._now_s()

    def report(self, event: str, at_s: float, *fields: Any) -> None:
        self._write([at_s, event, *fields])

    async def linger(self) -> None:
        await asyncio.sleep(self.rng.uniform(0, 0.05))

    async def use(self, client: AsyncClient) -> None:
        """Run until the process is killed."""
        self._client, self._store = client, client.event_store(_STORE)
        await client.create_topic(INPUTS, exist_ok=True)
        await asyncio.gather(
            self.run(client),
            self._repeat(self._append, 0.1),
            self._repeat(self._hold_lock, 0.2),
            self._repeat(self._enqueue, 0.4),
        )

    async def _repeat(self, step: Callable[[], Awaitable[None]], pause_s: float) -> None:
        while True:
            with suppress(errors.Unavailable, errors.OutcomeUnknown):
                await step()
            await asyncio.sleep(self.rng.uniform(0, pause_s))

    async def _append(self) -> None:
        stream, event_id = self.rng.choice(_STREAMS), UUID(int=self.rng.getrandbits(128))
        loaded = await self._store.load(stream)
        count = len(loaded.events)
        if count:
            self.report("loaded", self.now_s(), stream, count - 1, loaded.events[-1].id.hex)
        await self.linger()
        event = NewEvent(count, "counted", event_id)
        try:
            await self._store.append(stream, event, expected=loaded.version)
        except errors.WrongExpectedVersion:
            self.report("refused", self.now_s(), event_id.hex)
        else:
            self.report("appended", self.now_s(), stream, count, event_id.hex)

    async def _hold_lock(self) -> None:
        """It writes also when it has lost the lock."""
        table = self._client.table(_TABLE)
        with suppress(errors.LeaseEnded, errors.StaleFencingToken):
            async with table.lock("lock", ttl_s=TTL_S) as held:
                self.report("acquired", self.now_s(), held.token)
                await self.linger()
                at_s = self.now_s()
                if held.is_valid:
                    self.report("valid", at_s, held.token)
                revision = await table.put(_FENCED, b"%d" % held.token, fencing_token=held.token)
                self.report("fenced", self.now_s(), revision, held.token)

    async def _enqueue(self) -> None:
        end = await self._client.offset(INPUTS, 0, "latest")
        with suppress(errors.WrongExpectedOffset):
            await self._client.append_at(INPUTS, 0, end, [value_at(0, end)])
            self.report("enqueued", self.now_s(), end)


def has_progress(reports: Iterable[Report], since_s: float) -> bool:
    """Whether each kind of work was acknowledged after ``since_s``."""
    return {event for at_s, event, *_ in reports if at_s > since_s} >= _PROGRESS


async def check(client: AsyncClient, reports: list[Report], now_s: Callable[[], float]) -> None:
    """Finish the jobs of the users, which have ended, and compare the data with their reports.

    Raises:
        Contradiction
    """
    reports = sorted(reports, key=lambda each: each[0])
    fields = defaultdict(list)
    for _, event, *rest in reports:
        fields[event].append(rest)
    await _check_events(client, fields)
    _check_exclusion(reports)
    await _check_fencing(client, fields["fenced"])
    jobs = await records_of(client, INPUTS, 0)
    if jobs != [(offset, value_at(0, offset)) for offset in range(len(jobs))]:
        raise Contradiction(f"a job is not at its expected offset: {jobs}")
    for offset, count in Counter(offset for (offset,) in fields["enqueued"]).items():
        if offset >= len(jobs):
            raise Contradiction(f"job {offset} is lost")
        if count > 1:
            raise Contradiction(f"job {offset} was acknowledged {count} times")
    await _finish_jobs(client, User(0, now_s, reports.append))
    queue = QueueCheck(WORKERS, MAX_ATTEMPTS, is_ordered=False)
    for at_s, event, *rest in reports:
        if hasattr(queue, event):
            getattr(queue, event)(at_s, *rest)
    queue.check_end([len(jobs)], await dead_letters(client, WORKERS))


async def _check_events(client: AsyncClient, fields: dict[str, list[Any]]) -> None:
    places, lengths = {}, Counter[str]()
    async for event in client.event_store(_STORE).read_all():
        if event.data != lengths[event.stream]:
            raise Contradiction(f"{event} was to follow {event.data} events")
        places[event.id.hex] = event.stream, event.data
        lengths[event.stream] += 1
    for stream, count, event_id in fields["appended"] + fields["loaded"]:
        if places.get(event_id) != (stream, count):
            raise Contradiction(f"event {count} of stream {stream} is lost")
    for (event_id,) in fields["refused"]:
        if event_id in places:
            raise Contradiction(f"the refused event {places[event_id]} is stored")


def _check_exclusion(reports: list[Report]) -> None:
    tokens, newest = set(), 0
    for _, event, token, *_ in reports:
        if event == "acquired":
            if token in tokens:
                raise Contradiction(f"two holders have token {token}")
            tokens.add(token)
            newest = max(newest, token)
        elif event == "valid" and token < newest:
            raise Contradiction(f"token {token} is valid after {newest} was granted")


async def _check_fencing(client: AsyncClient, acknowledged: list[Any]) -> None:
    table, values = client.table(_TABLE), {}
    last, watch = await table.put("last", b""), table.watch(start_revision=1)
    while watch.next_revision <= last:
        values |= {each.revision: each.value for each in await watch.poll() if each.key == _FENCED}
    check_fenced(_FENCED, values.values())
    if len(set(values.values())) < len(values):
        raise Contradiction(f"a write is stored twice: {values}")
    for revision, token in acknowledged:
        if values.get(revision) != b"%d" % token:
            raise Contradiction(f"the write of revision {revision} is lost")


async def _finish_jobs(client: AsyncClient, worker: User) -> None:
    worker.is_calm = True
    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        tasks.create_task(worker.run(client))
        while (await client.group(WORKERS).describe()).lag:
            await asyncio.sleep(0.1)
        await wait_until_delivered(client, WORKERS)
        worker.is_over = True


async def _main(address: str, seed: str) -> None:
    # The input ends with the test, also if that is killed.
    asyncio.get_running_loop().add_reader(0, os._exit, 0)
    user = User(int(seed), time.monotonic, lambda each: print(json.dumps(each), flush=True))
    async with quorumlog.connect_async(address) as client:
        await user.use(client)


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
