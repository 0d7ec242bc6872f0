"""Members of consumer groups and workers of queues, for the simulator and for real processes.

They report the events that :mod:`support.history.groups` checks.
"""

import asyncio
import random
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from quorumlog import AsyncClient
from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.client.groups.jobs import AsyncJob, Reject
from quorumlog.client.groups.queue import AsyncQueue
from quorumlog.client.models import ConsumedRecord
from quorumlog.client.routing.retry import can_retry
from quorumlog.errors import AssignmentLost, LeaseEnded, QuorumlogError
from quorumlog.protocol.names import GROUP_TABLE, QUEUE_TABLE
from support.history.groups import value_at
from support.history.tables import Contradiction

INPUTS: Final = "inputs"
COPIES: Final = "copies"
INPUT_PARTITIONS: Final = 3
COPY_PARTITIONS: Final = 2
MAX_ATTEMPTS: Final = 3

READERS: Final = "readers"
COPIERS: Final = "copiers"
WORKERS: Final = "workers"
ORDERED: Final = "ordered"
"""The names of the groups. Each has one kind of members."""

CONSUMER_GROUPS: Final = (READERS, COPIERS)
QUEUES: Final = (WORKERS, ORDERED)

_WAIT_S: Final = 0.5


class Program(ABC):
    """Joins and leaves ``group`` until ``is_over``. Subclasses connect it to its process.

    Attributes:
        is_calm: the faults have ended, so the program no longer leaves its group.
    """

    def __init__(
        self, group: str, rng: random.Random, ttls_s: Sequence[float], stay_s: float
    ) -> None:
        """``stay_s`` is the longest time after which the program leaves, until ``is_calm``."""
        self.group = group
        self.rng = rng
        self.is_calm = self.is_over = False
        self.ttl_s = ttls_s[0]
        self._ttls_s = ttls_s
        self._stay_s = stay_s
        self._leave_at_s = 0.0

    @abstractmethod
    def now_s(self) -> float:
        """The time that all processes share."""

    @abstractmethod
    def report(self, event: str, at_s: float, *fields: Any) -> None:
        """``event`` is a method of the group's check."""

    @abstractmethod
    async def linger(self) -> None:
        """Take the time that processing needs."""

    def got(self, held: AsyncConsumer[bytes] | AsyncJob[bytes]) -> None:  # noqa: B027  # optional
        """Is called with each new consumer and job."""

    async def run(self, client: AsyncClient) -> None:
        while not self.is_over:
            self.ttl_s = self.rng.choice(self._ttls_s)
            self._leave_at_s = self.now_s() + self.rng.uniform(0, self._stay_s)
            try:
                await (self._work(client) if self.group in QUEUES else self._consume(client))
            except QuorumlogError as error:
                _raise_if_final(error)
            await asyncio.sleep(self.rng.uniform(0, 0.3))

    @property
    def _stays(self) -> bool:
        return not self.is_over and (self.is_calm or self.now_s() < self._leave_at_s)

    # -- consumer groups -----------------------------------------------------------------------

    async def _consume(self, client: AsyncClient) -> None:
        rng = self.rng
        auto_commit_s = None if self.group == COPIERS else rng.choice((None, None, 0.1, 1.0))

        async def finish_work(partitions: object) -> None:
            await self.linger()
            self._report_assignment(consumer)

        consumer: AsyncConsumer[bytes] = client.consumer(
            INPUTS,
            group=self.group,
            auto_commit_s=auto_commit_s,
            on_revoked=rng.choice((None, finish_work)),
            ttl_s=self.ttl_s,
            instance=rng.choice((None, None, None, "a", "b")),
            rejoin_s=rng.choice((0.3, 1.5)),
        )
        self.got(consumer)
        async with consumer:
            while self._stays:
                records = await self._read(consumer)
                if not records:
                    continue
                await self.linger()
                self._report_assignment(consumer)
                for record in records:
                    self.report("processed", self.now_s(), record.partition, record.offset)
                try:
                    if auto_commit_s is None or rng.random() < 0.2:
                        # A commit continues when its caller is cancelled.
                        with suppress(TimeoutError):
                            async with asyncio.timeout(rng.choice((None, None, 0.001, 0.1))):
                                await self._commit(consumer, records)
                except QuorumlogError as error:
                    _raise_if_final(error)

    async def _read(self, consumer: AsyncConsumer[bytes]) -> list[ConsumedRecord[bytes]]:
        records = []
        if self.rng.random() < 0.7:
            records = await consumer.getmany(_WAIT_S, self.rng.choice((1, 3, 100)))
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(_WAIT_S):
                    records = [await anext(consumer)]
        at_s, epochs, is_valid = self._report_assignment(consumer)
        for record in records:
            _check_value(record)
            partition = record.partition
            self.report("read", at_s, partition, record.offset, epochs[partition], is_valid)
        return records

    def _report_assignment(
        self, consumer: AsyncConsumer[bytes]
    ) -> tuple[float, dict[int, int], bool]:
        at_s = self.now_s()
        epochs, is_valid = assignment_of(consumer)
        for partition, epoch in epochs.items() if is_valid else ():
            self.report("owns", at_s, partition, epoch)
        return at_s, epochs, is_valid

    async def _commit(
        self, consumer: AsyncConsumer[bytes], records: Sequence[ConsumedRecord[bytes]]
    ) -> None:
        if self.group == COPIERS:
            transaction = consumer.transaction(records)
            for record in records:
                transaction.append(COPIES, record.value, partition=record.offset % COPY_PARTITIONS)
            try:
                if not self.is_calm and self.rng.random() < 0.03:
                    return await transaction.abort()
                positions = await transaction.commit()
            finally:
                epochs = {} if transaction.is_committed else assignment_of(consumer)[0]
                for partition, epoch in epochs.items():
                    self.report("rewound", self.now_s(), partition, epoch)
        else:
            positions = await consumer.commit()
        for place, position in positions.items():
            self.report("committed", self.now_s(), place.partition, position)

    # -- queues --------------------------------------------------------------------------------

    async def _work(self, client: AsyncClient) -> None:
        queue: AsyncQueue[bytes] = client.queue(
            INPUTS,
            self.group,
            max_attempts=MAX_ATTEMPTS,
            ordered=self.group == ORDERED,
            ttl_s=self.ttl_s,
        )
        async with queue:
            if self.rng.random() < 0.5:
                await self._run_handlers(queue)
            while self._stays:
                with suppress(TimeoutError):
                    job = await queue.get(_WAIT_S)
                    await self._settle(job, await self._carry_out(job))

    async def _run_handlers(self, queue: AsyncQueue[bytes]) -> None:
        stop = asyncio.Event()
        concurrency, grace_s = self.rng.choice((1, 2, 5)), self.rng.choice((0.0, 1.0))
        working = asyncio.create_task(
            queue.work(
                self._handle,
                concurrency=concurrency,
                retry_delay_s=0.05,
                stop=stop,
                grace_s=grace_s,
            )
        )
        while self._stays and not working.done():
            await asyncio.wait([working], timeout=_WAIT_S)
        stop.set()
        await working

    async def _handle(self, job: AsyncJob[bytes]) -> None:
        try:
            outcome = await self._carry_out(job)
            if self.rng.random() < 0.5:
                return await self._settle(job, outcome)
        except asyncio.CancelledError:
            if not job.is_settled:
                self.report("cut_off", self.now_s(), job.partition, job.offset, job.attempt)
            raise
        except Exception as error:
            # The worker would take it for a failed attempt.
            asyncio.get_running_loop().call_exception_handler(
                {"message": "a check has failed", "exception": error}
            )
            raise
        if outcome != "accept":
            raise Reject("as planned") if outcome == "reject" else RuntimeError("as planned")

    async def _carry_out(self, job: AsyncJob[bytes]) -> str:
        """Returns the outcome."""
        _check_value(job.record)
        self.report("delivered", self.now_s(), job.partition, job.offset, job.attempt)
        self.got(job)
        self._report_job(job)
        await self.linger()
        self._report_job(job)
        (outcome,) = self.rng.choices(("accept", "release", "reject"), (12, 7, 1))
        self.report("settling", self.now_s(), job.partition, job.offset, outcome)
        return outcome

    def _report_job(self, job: AsyncJob[bytes]) -> None:
        at_s, key = self.now_s(), (job.key or b"").decode()
        if job.is_held:
            self.report("holds", at_s, job.partition, job.offset, job.attempt, key)

    async def _settle(self, job: AsyncJob[bytes], outcome: str) -> None:
        sent_s, delay_s = self.now_s(), self.rng.choice((0.0, 0.1, 0.8))
        with suppress(AssignmentLost):
            if outcome == "release":
                await job.release(delay_s)
            else:
                await (job.accept() if outcome == "accept" else job.reject("as planned"))
            fields = job.partition, job.offset, job.attempt, outcome, sent_s, delay_s
            self.report("settled", self.now_s(), *fields)


def table_of(group: str) -> str:
    return (QUEUE_TABLE if group in QUEUES else GROUP_TABLE) + group


def assignment_of(consumer: AsyncConsumer[bytes]) -> tuple[dict[int, int], bool]:
    """The epoch of each of its partitions, and whether its lease is valid."""
    member = consumer._member
    epochs = {place.partition: owned.epoch for place, owned in member._owned.items()}
    return epochs, member._lease is not None and member._lease.is_valid


def _check_value(record: ConsumedRecord[bytes]) -> None:
    if record.value != value_at(record.partition, record.offset):
        raise Contradiction(f"{record} has the value of another record")


def _raise_if_final(error: QuorumlogError) -> None:
    if not (can_retry(error) or isinstance(error, AssignmentLost | LeaseEnded)):
        raise error
