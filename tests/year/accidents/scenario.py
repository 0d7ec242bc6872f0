"""One accident in a small cluster, and the way out of it.

1. The programs write, while copies are taken of the place that will be hit.
2. A thing there goes missing, is emptied, or is put back from one of the copies.
3. Either all data can be read, or each check that covers the place has to fail.
4. The operator follows the advice that the product prints.
5. The cluster has to work, and may lack only the records that a command has named.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from sim.history import Violation
from sim.swarm import rng_for
from year.accidents import checks as names
from year.accidents.checks import Checks, Complaint
from year.accidents.following import Operator
from year.accidents.things import (
    EMPTIED,
    HARMS,
    MISSING,
    OLDER,
    TOP,
    Directory,
    Objects,
    Store,
    Tree,
    harmed,
    kinds_in,
)
from year.commands import backups, topics
from year.ledger import Kind
from year.office import Office
from year.site import Site
from year.workload import ACCOUNTS, ORDERS, PREFIX, PRICES
from year.world import World

NODE: Final = "node"
WORKER: Final = "worker"
"""The directory of a further worker, and what is directly in it."""
BUCKET: Final = "bucket"
BACKUPS: Final = "backups"
MACHINES: Final = "machines"
"""The kind is their number. If they are missing, other machines come. If they are emptied, they
return under their names."""

STOPPED: Final = "stopped"
KILLED: Final = "killed"
RUNNING: Final = "running"

MOMENTS: Final = {
    NODE: (STOPPED, KILLED, RUNNING),
    WORKER: (STOPPED,),
    BUCKET: (RUNNING,),
    BACKUPS: (RUNNING,),
    MACHINES: (KILLED,),
}
"""For each place, the states of the node in which an accident can happen."""

_NOTES: Final = f"{PREFIX}notes"
"""It has a replica on each node, and several segments in each."""
_SEGMENT_BYTES: Final = 64 * 1024
_NOTE_BYTES: Final = 25_000
_UPLOAD_DAYS: Final = 3
_CLOSE_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class Accident:
    """``replicas`` is the number that each topic has. Without a ``kind``, nothing happens."""

    replicas: int
    nodes: int
    place: str
    moment: str
    kind: str = ""
    harm: str = ""
    seed: int = 0

    @classmethod
    def parse(cls, text: str, seed: int = 0) -> "Accident":
        layout, *rest = text.split(":")
        replicas, nodes = layout.split("of")
        return cls(int(replicas), int(nodes), *rest, seed=seed)

    def __str__(self) -> str:
        layout = f"{self.replicas}of{self.nodes}"
        return ":".join((layout, self.place, self.moment, self.kind, self.harm))


def may_go_unnoticed(accident: Accident) -> bool:
    """Whether the accident can leave a state that a healthy cluster can have.

    1. The whole directory of an only replica is older, alone or with those around it.
    2. After a crash, the file with its last records is older or gone. That is the journal, or a
       last segment that was begun since the last clean stop.
    3. The only node starts with an empty directory, as every new cluster does.
    4. A whole backup location is older.
    """
    if accident.place == BACKUPS:
        return (accident.kind, accident.harm) == (TOP, OLDER)
    kind = accident.kind.removeprefix("workers").removeprefix("/N").removeprefix("/") or TOP
    is_only = accident.nodes == 1 if kind.startswith("groups/0") else accident.replicas == 1
    if accident.place not in (NODE, WORKER) or not is_only:
        return False
    if kind in (TOP, "groups", "groups/0", "groups/N") and accident.harm == OLDER:
        return True
    if accident.moment == KILLED and kind.startswith("groups.journal"):
        return accident.harm == OLDER
    if accident.moment == KILLED and kind.endswith("/LAST.log"):
        return True
    return accident.nodes == 1 and accident.kind == TOP


class AccidentScenario:
    """
    Attributes:
        step: describes what is in progress, for the message of a failure.
        possible: the accidents for all kinds of things that the run has found in its place.
    """

    def __init__(
        self, world: World, accident: Accident, echo: Callable[[str], None] | None
    ) -> None:
        self.step = "the start"
        self.possible: list[Accident] = []
        self._accident = accident
        self._echo = echo or (lambda line: None)
        self._office = office = Office(world, accident.seed)
        self._checks = Checks(office)
        self._operator = Operator(office, self._checks, self._echo)
        self._copies: list[Tree] = []
        self._backed_up: dict[tuple[str, int], int] = {}
        """The ends of the partitions in the backup of the node, before the accident."""
        self._cluster_id = ""
        self._first_copy_ms = 0
        self._is_unnoticed = False
        self._grows_late = accident.seed % 2 and accident.nodes > 1 and accident.harm == OLDER
        """In the first copy, the first node is still the only voter of the metadata."""

    @property
    def counts(self) -> Counter[str]:
        return self._office.counts

    async def run(self) -> None:
        """Raises Violation, or the error of a call that has no reason to fail."""
        await self._install()
        await self._work()
        self.step = "the accident"
        choices = await self._choices()
        accident = self._accident
        self.possible = list(choices)
        if not accident.kind:
            return
        if accident not in choices:
            raise LookupError(f"this run has only {', '.join(map(str, choices))}")
        await self._strike(*rng_for(accident.seed, str(accident)).choice(choices[accident]))
        if accident.place == BACKUPS:
            await self._judge_backups()
            return
        if accident.moment == RUNNING:
            # What the node has open or in its memory can hide a loss until it starts again.
            status = await self._judge()
            if not self._is_unnoticed:
                await self._recover(status)
            if self._victim in self._office.site.hosts and self._victim.is_running:
                await self._victim.stop()
        status = await self._judge()
        if self._is_unnoticed:
            self.counts["accidents that nobody can detect"] += 1
            return
        await self._recover(status)
        await self._expect_working_cluster()

    # -- before the accident -------------------------------------------------------------------

    async def _install(self) -> None:
        office, accident = self._office, self._accident
        site = office.site = Site(office.world, office.new_name("site"))
        self._victim = site.add_host(workers=2 if accident.place == WORKER else 1)
        while len(site.hosts) < accident.nodes:
            site.add_host(workers=1)
        if accident.seed % 2:
            # As in the tutorial, the first node forms the cluster alone.
            site.settings[self._victim.name] = {"join": []}
        else:
            site.settings = {it.name: {"bootstrap_expect": accident.nodes} for it in site.hosts}
        await office.new_key(site.keys)
        await office.new_key(office.backup_keys)
        office.begin_backups()
        self._operator.survivors = set(site.hosts)
        await self._start_all()
        if not self._grows_late:
            await office.until(self._lack_of_voters)
        await topics.set_quota(office)
        replicas = f"--replicas={accident.replicas}"
        local = "--local-retention-ms=-1", f"--segment-bytes={_SEGMENT_BYTES}"
        await topics.create(office, _NOTES, Kind.PLAIN, replicas, *local, partitions=3)
        await topics.create(office, ORDERS, Kind.PLAIN, replicas, partitions=2)
        await topics.create(office, PRICES, Kind.COMPACTED, replicas)
        await topics.create(office, ACCOUNTS, Kind.EVENTS, replicas)
        await self._checks.learn_partitions()

    async def _lack_of_voters(self) -> str | None:
        nodes = (await self._office.site.succeed("cluster", "status"))["nodes"]
        voters = sum(node["role"] == "voter" for node in nodes)
        return None if voters >= min(len(nodes), 3) else f"the metadata has {voters} voters"

    async def _start_all(self) -> None:
        for host in self._office.site.hosts:
            self._checks.start(host)
        await self._office.site.wait_until_up()

    async def _work(self) -> None:
        """Give the cluster a past, with uploads, elections, snapshots, a group and backups."""
        office, accident = self._office, self._accident
        for _ in range(2):
            await self._write()
            await asyncio.sleep(_CLOSE_S)  # no connection may be closing when the time jumps
            await office.world.pass_days(_UPLOAD_DAYS)
        await backups.back_up_now(office)
        self._first_copy_ms = office.world.now_ms()
        await self._copy()
        if self._grows_late:
            await office.until(self._lack_of_voters)
        await asyncio.gather(*(host.stop() for host in office.site.hosts))
        await self._start_all()
        await self._write()
        await office.workload.process(office.site, office.ledger)
        await self._write()
        await backups.back_up_now(office)
        await self._checks.node_backup(self._victim)
        self._backed_up = await self._checks.ends_in_backup(self._victim)
        self._cluster_id = await self._present_cluster_id()
        await self._copy()
        # The kernel would have done so by now. Otherwise a power cut takes further files with it.
        await Directory(self._victim.disk, self._victim.data_dir).sync()
        await self._write()
        if accident.moment == STOPPED:
            await self._victim.stop()
        elif accident.moment == KILLED:
            await self._victim.kill()

    async def _write(self) -> None:
        office = self._office
        await office.write()
        await self._write_to_plain_topics(office.world.patience_s)

    async def _write_to_plain_topics(self, timeout_s: float) -> None:
        office = self._office
        write, owed = office.workload.write_to_each_partition, office.ledger.topics
        async with office.site.new_client(timeout_s) as client:
            await asyncio.gather(
                write(client, owed[_NOTES], _NOTE_BYTES), write(client, owed[ORDERS])
            )

    async def _copy(self) -> None:
        self._copies.append(await self._store().read())

    # -- the accident --------------------------------------------------------------------------

    def _store(self) -> Store:
        office = self._office
        if self._accident.place == BUCKET:
            return Objects(office.world.bucket(office.site.bucket))
        if self._accident.place == BACKUPS:
            return Objects(office.world.bucket(office.backup_location))
        return Directory(self._victim.disk, self._victim.data_dir)

    async def _choices(self) -> dict[Accident, list[tuple[str, Tree]]]:
        """For each possible accident, the paths that it can hit, with what it leaves there."""
        accident, tree = self._accident, await self._store().read()
        if accident.place == MACHINES:
            return {
                replace(accident, kind=str(count), harm=harm): [(TOP, {})]
                for count in range(1, accident.nodes)
                for harm in (MISSING, EMPTIED)
            }
        choices: dict[Accident, list[tuple[str, Tree]]] = {}
        for kind, paths in kinds_in(tree).items():
            if accident.place == WORKER and (not kind.startswith("workers") or kind.count("/") > 2):
                continue
            for harm in HARMS:
                results = [
                    (it, left) for it in paths for left in harmed(harm, it, tree, self._copies)
                ]
                if results:
                    choices[replace(accident, kind=kind, harm=harm)] = results
        return choices

    async def _strike(self, path: str, left: Tree) -> None:
        accident, site = self._accident, self._office.site
        if accident.place == MACHINES:
            for host in site.hosts[: int(accident.kind)]:
                self._echo(f"{host.name} is {accident.harm}")
                await host.lose()
                self._operator.survivors.remove(host)
                if accident.harm == MISSING:
                    site.hosts.remove(host)
                    site.add_host(workers=1)
            return
        self._echo(f"{path} is {accident.harm}")
        await self._store().replace(path, left)
        if self._grows_late and (path, accident.place, accident.moment) == (TOP, NODE, STOPPED):
            await self._start_victim_first()
        has_several_replicas = sum(it.endswith("/hard-state") for it in left) > 1
        if has_several_replicas and may_go_unnoticed(accident):
            # A node that notices the loss of one of them may still not know of the others.
            self._office.ledger.allow_cut(self._first_copy_ms)
        if accident.moment == RUNNING:
            await self._write_to_plain_topics(self._checks.wait_s / 3)

    async def _start_victim_first(self) -> None:
        """So that it elects itself, if it can, before it hears from the others."""
        await asyncio.gather(*(it.stop() for it in self._office.site.hosts if it.is_running))
        self._checks.start(self._victim)
        await asyncio.sleep(self._checks.wait_s)

    # -- after the accident --------------------------------------------------------------------

    async def _judge(self) -> list[Complaint]:
        """Run the checks, start the nodes, and read all data. Returns the status."""
        office, checks, place = self._office, self._checks, self._accident.place
        self.step = "the checks"
        verdicts: dict[str, list[Complaint]] = {}
        if place in (NODE, WORKER) and self._victim in office.site.hosts:
            verdicts[names.LOG_VERIFY] = await checks.log_verify(self._victim)
            backup = await checks.node_backup(self._victim)
            ends = await checks.ends_in_backup(self._victim)
            self._expect_nothing_dropped(ends)
            # What a backup does not need, such as a vote, may keep the node from its data.
            if not self._has_all_records(ends):
                verdicts[names.NODE_BACKUP] = backup
        for host in office.site.hosts:
            if not host.is_running:
                checks.start(host)
        status = await checks.settled_status()
        # Even without a flaw: older metadata shows only when it gives out a producer's id again.
        self._is_unnoticed = not status and may_go_unnoticed(self._accident)
        if flaw := await office.read_everything(checks.wait_s / 3):
            self._echo(f"a reader: {flaw}")
            if place == BUCKET:
                verdicts[names.CHECK_OBJECTS] = await checks.check_objects()
            status = status or await checks.settled_status()
            verdicts[names.STATUS] = status
            self._is_unnoticed &= not status
            passed = [name for name, complaints in verdicts.items() if not complaints]
            if passed and not self._is_unnoticed:
                raise Violation(f"{' and '.join(passed)} found nothing, although {flaw}")
            office.counts["accidents that the checks have reported"] += bool(status)
        return status

    def _expect_nothing_dropped(self, ends: dict[tuple[str, int], int]) -> None:
        """The backup of an only replica is its last good copy."""
        dropped = [it for it, end in self._backed_up.items() if ends.get(it, -1) < end]
        is_repaired = self.counts["commands that were pasted"]
        if dropped and self._accident.replicas == 1 and not is_repaired:
            raise Violation(f"`backup` has replaced a copy that had more of {dropped}")

    def _has_all_records(self, ends: dict[tuple[str, int], int]) -> bool:
        topics = self._office.ledger.topics
        return all(
            ends.get((topic, number), -1) > max(topics[topic].partitions[number], default=-1)
            for topic, number in self._backed_up
        )

    async def _present_cluster_id(self) -> str:
        return (await self._office.site.succeed("cluster", "status"))["cluster_id"]

    async def _recover(self, status: list[Complaint]) -> None:
        self.step = "the way out"
        await self._operator.follow_advice(status)

    async def _judge_backups(self) -> None:
        """A backup that verifies has to restore. Or else the next one has to verify."""
        office, checks = self._office, self._checks
        self.step = "the checks"
        verdicts = await checks.verified_backups()
        self._echo(f"verified: {verdicts}")
        if not verdicts or not all(verdicts.values()):
            office.counts["accidents that the checks have reported"] += 1
            await self._expect_working_cluster()
            verdicts = await checks.verified_backups()
        elif office.backups.keys() - verdicts.keys() and not may_go_unnoticed(self._accident):
            raise Violation(f"--verify passes with only {list(verdicts)} of {list(office.backups)}")
        self.step = "the restore"
        backup = list(verdicts)[-1]
        await backups.replace_cluster(office, office.backups[backup].ledger, f"--backup={backup}")
        if flaw := await office.read_everything():
            raise Violation(f"backup {backup} verifies, but after its restore {flaw}")

    async def _expect_working_cluster(self) -> None:
        office, checks = self._office, self._checks
        self.step = "the end"
        await self._write()
        if flaw := await office.read_everything():
            raise Violation(str(flaw)) from flaw
        await office.workload.process(office.site, office.ledger)
        if await self._present_cluster_id() != self._cluster_id:
            office.begin_backups()
        await backups.back_up_now(office)
        verdicts = await checks.verified_backups()
        if not list(verdicts.values())[-1]:
            raise Violation(f"the new backup does not verify: {verdicts}")
        if complaints := await checks.status() and await checks.settled_status():
            raise Violation(f"the status has problems again: {complaints[0].text}")
