"""Random transactions, cleaning and faults, compared with a list of what was committed."""

import pytest

from quorumlog.log.format.transaction_end import Outcome
from quorumlog.server.cleaning import aborted
from quorumlog.server.partition.uploaded import start_of
from support.cleaned_transactions import COMPACTED, Cleaned
from support.kafka_batches import Sent
from support.partition_transactions import Writer
from support.virtual_time import simulated

STEPS = 120
CONFIGS = {
    "kept": {},
    "compacted": COMPACTED,
    "uploaded": {"local_retention_bytes": 65_536},
    "deleted": {"retention_records": 40},
    "compacted and deleted": COMPACTED | {"retention_records": 60},
}


class Run:
    """The cluster and its model.

    Attributes:
        committed: by offset, the records of the committed transactions.
        pending: by producer id, those of its open transaction.
    """

    def __init__(self, cluster, config):
        self.cluster, self.rng, self.config = cluster, cluster.rng, config
        self.writers = [Writer(cluster.broker, number) for number in (1, 2, 3)]
        self.committed, self.pending = {}, {}
        self.leader = "a"
        self.value_bytes = 3000 if "local_retention_bytes" in config else 300
        self.is_compacted = "cleanup" in config

    async def send(self):
        writer, rng = self.rng.choice(self.writers), self.rng
        records = [
            Sent(
                None if rng.random() < 0.2 else rng.randbytes(self.value_bytes),
                b"%d" % rng.randrange(8),
            )
            for _ in range(rng.randint(1, 3))
        ]
        offset = await writer.send(*records)
        self.pending.setdefault(writer.producer_id, {}).update(enumerate(records, offset))

    async def end(self, writer=None):
        writer = writer or self.rng.choice(self.writers)
        outcome = self.rng.choice([Outcome.COMMIT, Outcome.ABORT, Outcome.ABORT])
        await writer.end(outcome)
        records = self.pending.pop(writer.producer_id, {})
        if outcome is Outcome.COMMIT:
            self.committed |= records

    async def pause(self):
        await self.cluster.wait(self.rng.choice([0.25, 0.5, 1]))
        await self.check()

    async def trim(self):
        broker = self.cluster.nodes[self.leader].broker
        start, end = broker.led("t", 0).readable
        await broker.delete_before("t", 0, self.rng.randint(start, (3 * start + end) // 4))

    async def fault(self):
        """Power a node off, or on again. Then choose a leader."""
        cluster = self.cluster
        if cluster.down:
            await cluster.power_on(*cluster.down)
        else:
            await cluster.power_off(self.rng.choice("ac"))
        await self.change_leader()

    async def change_leader(self):
        await self.cluster.wait(1)
        self.leader = self.rng.choice(sorted(set("abc") - self.cluster.down))
        await self.cluster.lead("t", self.leader)
        for writer in self.writers:
            writer.broker = self.cluster.nodes[self.leader].broker

    async def check(self):
        cluster = self.cluster
        for record in cluster.uploaded():
            assert record.offset in self.committed
        for name in sorted(set("abc") - cluster.down):
            replica = cluster.nodes[name].host.replicas.get(cluster.group("t"))
            if replica is not None and replica.applied_index == self.applied_index():
                await self.check_replica(name, start_of(replica))

    def applied_index(self):
        return self.cluster.replica(self.leader).applied_index

    async def check_replica(self, name, start):
        found = {each.offset: each for each in await self.cluster.read(name, start)}
        stable_offset = min(map(min, self.pending.values()), default=float("inf"))
        start = start_of(self.cluster.replica(name))
        expected = {
            offset: sent
            for offset, sent in sorted(self.committed.items())
            if start <= offset < stable_offset
        }
        for offset, record in found.items():
            assert offset < stable_offset
            assert Sent(record.value, record.key) == self.committed.get(offset)
        found = {offset: record for offset, record in found.items() if offset >= start}
        if self.is_compacted:
            assert newest_values(found) == newest_values(expected)
            assert max(found, default=None) == max(expected, default=None)
        else:
            assert [*found] == [*expected]


def newest_values(records):
    newest = {record.key: record.value for record in records.values()}
    return {key: value for key, value in newest.items() if value is not None}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(len(CONFIGS)))
@simulated
async def test_readers_get_exactly_the_committed_records(seed, monkeypatch):
    monkeypatch.setattr(aborted, "PURGE_AT", 2)
    monkeypatch.setattr(aborted, "SEAL_AT", 4)
    config = [*CONFIGS.values()][seed % len(CONFIGS)]
    async with Cleaned(seed=seed) as cluster:
        await cluster.writers()
        run = Run(cluster, config)
        weights = {run.send: 40, run.end: 36, run.pause: 16, run.fault: 4, run.change_leader: 2}
        weights[run.trim] = 1
        configured_at = run.rng.randrange(STEPS // 3)
        for number in range(STEPS):
            if number == configured_at and cluster.down:
                await run.fault()
            if number == configured_at and config:
                await cluster.configure(**config)
            (step,) = run.rng.choices([*weights], weights.values())
            await step()
        if cluster.down:
            await run.fault()
        for writer in run.writers:
            await run.end(writer)
        await cluster.wait(8)
        await run.check()
        assert bool(cluster.uploaded()) == ("local_retention_bytes" in config)
        for name in "abc":
            assert cluster.replica(name).applied_index == run.applied_index()
            assert len(cluster.transactions(name).aborted) < aborted.SEAL_AT
        assert len({cluster.replica(name).state_machine.snapshot() for name in "abc"}) == 1
