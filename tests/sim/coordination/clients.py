"""What the clients of tables and locks do. Each step checks its results against the ledgers."""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from quorumlog.client.client import AsyncClient
from quorumlog.coordination.leases import AsyncLease
from quorumlog.coordination.locks import AsyncHeldLock
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import (
    ComparisonFailed,
    LockLost,
    OutcomeUnknown,
    QuorumlogError,
    RevisionCompacted,
    StaleFencingToken,
)
from sim.coordination.ledger import EXPIRING, OWNER, Ledger
from sim.history import GroupHistory, Violation
from support.history.tables import REGISTERS, Exclusion, RegisterClient, TableOperation

MAIN: Final = "main"
"""The table with the locks."""
OTHER: Final = "other"
ENTRIES: Final = "entries"
FENCED: Final = "fenced"
"""A topic with the records of lock holders, and also with parts of transactions."""

GUARDED: Final = "guarded"
"""A key of ``OTHER`` that lock holders write with their tokens."""

ACCOUNTS: Final = ("account a", "account b", "account c")
TRANSFER: Final = b"transfer "
TTLS_S: Final = (0.2, 0.5, 0.5, 1.0, 2.0)

_SHARED_LOCKS: Final = (*[("semaphore", 2)] * 5, *[("mutex", math.inf)] * 2, ("election", 1))


@dataclass(slots=True)
class Evidence:
    """What all clients of a run have in common."""

    ledgers: Mapping[str, Ledger]
    topics: Mapping[str, GroupHistory]
    operations: list[TableOperation] = field(default_factory=list)
    locks: dict[str, Exclusion] = field(default_factory=dict)
    targets: dict[bytes, list[str]] = field(default_factory=dict)
    """The other tables and topics of each transfer."""
    refused: set[bytes] = field(default_factory=set)
    unchecked: set[bytes] = field(default_factory=set)
    """The transfers that may be incomplete."""
    counts: Counter[str] = field(default_factory=Counter)

    def transfers_in(self, source: str) -> list[bytes]:
        """The transfers that the table ``source`` has committed, in order."""
        changes = self.ledgers[source].changes
        values = (each.value for each in changes if each.key in ACCOUNTS)
        transfers = dict.fromkeys(value.partition(b" ")[2] for value in values)
        return [each for each in transfers if each not in self.unchecked]

    def parts_in(self, target: str, source: str) -> list[bytes]:
        """The transfers of ``source`` whose parts ``target`` has committed, in order."""
        if target in self.topics:
            values = self.topics[target].records
        else:
            values = [each.value or b"" for each in self.ledgers[target].changes]
        prefix = TRANSFER + source.encode()
        return [each for each in values if each.startswith(prefix) and each not in self.unchecked]

    def check_parts(self, *, is_complete: bool) -> None:
        """Check that each target has the parts of committed transfers, once and in order."""
        for source in self.ledgers:
            committed = self.transfers_in(source)
            if both := sorted(self.refused.intersection(committed)):
                raise Violation(f"{both} were refused, but are committed")
            for target in (*self.ledgers, *self.topics):
                expected = [each for each in committed if target in self.targets[each]]
                found = self.parts_in(target, source)
                if found != (expected if is_complete else expected[: len(found)]):
                    raise Violation(f"{target} has the parts {found} instead of {expected}")


@dataclass(frozen=True, slots=True)
class Host:
    """The process of a client."""

    name: str
    """Unique in the run, also after a restart."""
    rng: random.Random
    drift: float
    pause: Callable[[float], None]
    """Pauses the process at its next ``await``, for this time."""
    crash: Callable[[], None]
    """Kills the process at its next ``await``, and starts another one."""


class Steps:
    """The steps of one client. They raise Violation, Contradiction, and the errors of the calls."""

    def __init__(self, host: Host, client: AsyncClient, evidence: Evidence) -> None:
        self._host = host
        self._rng = host.rng
        self._client = client
        self._evidence = evidence
        self._tables: dict[str, AsyncTable[bytes]] = {
            name: client.table(name) for name in evidence.ledgers
        }
        self._main, self._ledger = self._tables[MAIN], evidence.ledgers[MAIN]
        self._now_s = asyncio.get_running_loop().time
        self._registers = RegisterClient(host.name, host.rng, self._now_s, evidence.operations)
        self._count = 0
        self._next_revision = 1

    def _unique(self, first: object) -> bytes:
        self._count += 1
        return f"{first} {self._host.name} {self._count}".encode()

    # -- keys ----------------------------------------------------------------------------------

    async def register(self) -> None:
        if self._rng.random() < 0.5:
            await self._registers.read(self._main)
        else:
            await self._registers.write(self._main)

    async def reader(self) -> None:
        """Read at any replica."""
        ledger = self._evidence.ledgers[self._rng.choice((MAIN, MAIN, OTHER))]
        table = self._tables[ledger.name]
        if self._rng.random() < 0.6 or not ledger.changes:
            listing = await table.list(local=True)
            ledger.check_listing(listing, listing.revision)
        elif (entry := await table.get(ledger.changes[-1].key, local=True)) is not None:
            ledger.check_entry(entry)

    async def watcher(self) -> None:
        rng, ledger = self._rng, self._ledger
        prefix = rng.choice(("", "", REGISTERS))
        if rng.random() < 0.25:
            self._next_revision = rng.randint(1, len(ledger.rows) + 1)
        watch = self._main.watch(prefix, start_revision=self._next_revision)
        try:
            for _ in range(rng.randint(1, 5)):
                found = await watch.poll(rng.choice((0.01, 0.5)))
                ledger.check_watched(found, prefix, self._next_revision, watch.next_revision)
                self._next_revision = watch.next_revision
        except RevisionCompacted as error:
            if error.revision < self._next_revision or not ledger.may_lack(error.revision - 1):
                raise Violation(f"no row from {self._next_revision} on is gone: {error}") from None
            self._evidence.counts["compacted watches"] += 1
            listing = await self._main.list()
            ledger.check_listing(listing, listing.revision)
            self._next_revision = rng.choice((listing.revision + 1, error.resume_revision))

    # -- leases and locks ----------------------------------------------------------------------

    async def tenant(self) -> None:
        """Write keys with a time to live, or with a lease."""
        rng = self._rng
        ttl_s = rng.choice(TTLS_S)
        if rng.random() < 0.6:
            table, value = self._tables[rng.choice((MAIN, OTHER))], self._unique(int(ttl_s * 1000))
            await table.put(f"{EXPIRING}{rng.randrange(6)}", value, ttl_s=ttl_s)
            return
        async with self._main.lease(ttl_s) as lease:
            for _ in range(rng.randint(1, 3)):
                self._ledger.check_lease(lease, self._host.drift)
                await self._main.put(f"leased {rng.randrange(4)}", self._unique(0), lease=lease)
                await self._linger(lease)

    async def locker(self) -> None:
        """Hold the exclusive lock, and write with its token even if it is lost."""
        held = await self._acquire("mutex", 1)
        try:
            for _ in range(self._rng.randint(1, 3)):
                await self._linger(held)
                await self._write_fenced(held)
        except (StaleFencingToken, LockLost) as error:
            if held.is_valid:
                raise Violation(f"the valid holder {held.token} is refused: {error}") from None
            self._evidence.counts["stale holders refused"] += 1
        finally:
            await held.release()

    async def sharer(self) -> None:
        """Hold a semaphore, the exclusive lock as a reader, or a leadership."""
        name, permits = self._rng.choice(_SHARED_LOCKS)
        held = await self._acquire(name, permits)
        await self._linger(held)
        await held.release()

    async def _acquire(self, name: str, permits: float) -> AsyncHeldLock:
        ttl_s, timeout_s = self._rng.choice(TTLS_S), self._rng.choice((0, 0.3, 3.0, 3.0))
        held: AsyncHeldLock
        if name == "election":
            held = await self._main.election(name, ttl_s=ttl_s).campaign(timeout_s=timeout_s)
        elif name == "semaphore":
            semaphore = self._main.semaphore(name, int(permits), ttl_s=ttl_s)
            held = await semaphore.acquire_within(timeout_s)
        else:
            lock = self._main.lock(name, ttl_s=ttl_s, shared=permits > 1)
            held = await lock.acquire_within(timeout_s)
        self._evidence.locks.setdefault(name, Exclusion(name)).acquired(held, permits)
        self._ledger.check_lease(held, self._host.drift)
        return held

    async def _linger(self, lease: AsyncLease) -> None:
        """Keep the lease for some time. Sometimes the process is paused or killed meanwhile."""
        rng = self._rng
        chance = rng.random()
        if chance < 0.15:
            self._host.pause(lease.ttl_s * rng.uniform(0.7, 2.5))
        elif chance < 0.2:
            self._host.crash()
        await asyncio.sleep(rng.uniform(0, rng.choice((0.05, 0.05, 0.6))))
        self._ledger.check_lease(lease, self._host.drift)

    async def _write_fenced(self, held: AsyncHeldLock) -> None:
        value, chance = self._unique(held.token), self._rng.random()
        if chance < 0.3:
            await held.transaction().put(OWNER, self._unique(held.id)).commit()
        elif chance < 0.7:
            # As a process that was only given the token, so that stale writes reach the table.
            held._port.held_locks.pop(held.token, None)
            await self._tables[OTHER].put(GUARDED, value, fencing_token=held.token)
            if chance < 0.55:
                await self._tables[OTHER].delete(GUARDED, fencing_token=held.token)
        else:
            producer = self._client.producer(FENCED, fencing_token=held.token, delivery_timeout_s=2)
            try:
                sent = await producer.send(value)
                self._evidence.topics[FENCED].acknowledged(sent.offset, value)
            finally:
                producer.abort()

    # -- transactions --------------------------------------------------------------------------

    async def teller(self) -> None:
        """Move an amount between two accounts of a table, and tell the other table and topics.

        Accounts begin at 0. The value of each is its balance and its last transfer.
        """
        rng, evidence = self._rng, self._evidence
        source, other = rng.sample((MAIN, OTHER), 2)
        table = self._tables[source]
        accounts = await table.get_many(ACCOUNTS)
        balances = {key: int(entry.value.split()[0]) for key, entry in accounts.items()}
        if sum(balances.values()):
            raise Violation(f"the accounts of {source} do not add up: {accounts}")
        transfer, amount = TRANSFER + self._unique(source), rng.randint(1, 9)
        transaction = table.transaction()
        for key, change in zip(rng.sample(ACCOUNTS, 2), (amount, -amount), strict=True):
            transaction.if_revision(key, accounts[key].revision if key in accounts else 0)
            transaction.put(key, b"%d %s" % (balances.get(key, 0) + change, transfer))
        evidence.targets[transfer] = rng.sample((other, ENTRIES, FENCED), rng.randint(1, 3))
        for target in evidence.targets[transfer]:
            if target == other:
                transaction.put_in(self._tables[other], f"receipt {rng.randrange(3)}", transfer)
            else:
                transaction.append(target, transfer)
        try:
            committed = await transaction.commit()
        except OutcomeUnknown:
            raise
        except QuorumlogError as error:
            evidence.refused.add(transfer)
            if isinstance(error, ComparisonFailed):
                return
            raise
        evidence.counts["transfers"] += 1
        if transfer not in evidence.transfers_in(source):
            raise Violation(f"{transfer!r} is acknowledged, but not committed")
        for target in evidence.targets[transfer] if committed.is_delivered else ():
            if transfer not in evidence.parts_in(target, source):
                raise Violation(f"{transfer!r} is reported as delivered, but {target} lacks it")
