"""A year of a cluster that has every feature on, with one command of its operator after another.

Each step has the same parts:

1. The programs write, and days pass, in which records expire, are compacted and are uploaded.
2. The operator carries out a command of ``COMMANDS``, mostly while the programs write.
3. An audit reads everything, and compares it with the ledger.
4. In about half of the steps, the group and the queue catch up.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Final

from sim.swarm import rng_for
from year.commands import backups, bucket, keys, nodes, topics
from year.office import KEEP_DELETED_DAYS, UPKEEP, Office
from year.world import World

COMMANDS: Final[Mapping[str, Callable[[Office], Awaitable[None]]]] = {
    command.__name__: command
    for command in (
        topics.create_topic,
        topics.delete_topic,
        topics.undelete_topic,
        topics.purge_topic,
        topics.trim_topic,
        topics.add_partition,
        topics.tighten_quota,
        topics.erase_stream,
        nodes.kill_node,
        nodes.kill_all_nodes,
        nodes.fill_disk,
        nodes.change_workers,
        nodes.add_node,
        nodes.remove_node,
        nodes.recover_survivor,
        bucket.interrupt_bucket,
        bucket.lose_objects,
        bucket.mistake_bucket,
        bucket.remove_unused_folders,
        keys.rotate_keys,
        keys.drop_unused_keys,
        backups.back_up,
        backups.damage_backup,
        backups.restore_cluster,
        backups.restore_point_in_time,
        backups.restore_topic,
    )
}

YEAR_DAYS: Final = 365

_FURTHER_BACKUPS: Final = 3
"""In each round. So most restores find a location with a history."""

_COMPACTED: Final = "records given up by compaction"

_MUST_HAPPEN: Final = (
    *UPKEEP.values(),
    "records given up by retention",
    _COMPACTED,
    "records of the group",
    "records of the queue",
    "audits of a cluster without problems",
)


@dataclass(frozen=True, slots=True)
class Script:
    """The commands of a year: those that are ``listed``, or else ``rounds`` of all of them."""

    seed: int
    rounds: int = 1
    listed: tuple[str, ...] = ()

    @property
    def commands(self) -> list[str]:
        """The seed decides the order in each round."""
        if self.listed:
            return list(self.listed)
        rng, deck = rng_for(self.seed, "commands"), [*COMMANDS, *["back_up"] * _FURTHER_BACKUPS]
        return [name for _ in range(self.rounds) for name in rng.sample(deck, len(deck))]

    def __str__(self) -> str:
        """The arguments of `make year`."""
        steps = f"COMMANDS={','.join(self.listed)}" if self.listed else f"ROUNDS={self.rounds}"
        return f"START={self.seed} {steps}"


class Scenario:
    """
    Attributes:
        step: describes what is in progress, for the message of a failure.
    """

    def __init__(self, world: World, script: Script, echo: Callable[[str], None] | None) -> None:
        self.step = "the start"
        self._office = Office(world, script.seed)
        self._commands = script.commands
        self._echo = echo or (lambda line: None)
        if not world.can_fill_disks and "fill_disk" in self._commands:
            self._echo("fill_disk is left out, because only root can mount small disks")
            self._commands = [each for each in self._commands if each != "fill_disk"]

    @property
    def counts(self) -> Counter[str]:
        return self._office.counts

    async def run(self) -> None:
        """Raises Violation, or the error of a call that has no reason to fail."""
        office = self._office
        await self._install()
        for number, name in enumerate(self._commands, 1):
            self.step = f"step {number} of {len(self._commands)}, {name}"
            self._echo(self.step)
            await office.write()
            await office.world.pass_days(YEAR_DAYS / len(self._commands))
            await COMMANDS[name](office)
            office.counts[name] += 1
            await office.audit()
            if office.rng.random() < 0.5:
                await office.workload.process(office.site, office.ledger)
        self.step = "the end"
        await office.workload.process(office.site, office.ledger)
        await office.until(self._what_never_happened)

    async def _install(self) -> None:
        office = self._office
        site = office.site = await office.new_site()
        await office.new_key(office.backup_keys)
        office.begin_backups()
        for host in site.hosts:
            site.start(host, bootstrap_expect=len(site.hosts))
        await site.wait_until_up()
        keep_deleted_s = KEEP_DELETED_DAYS * office.world.day_s
        await site.succeed("cluster", "settings", f"--keep-deleted-s={keep_deleted_s}")
        await topics.set_quota(office)
        await topics.create_shop(office)
        await office.write()
        await office.audit()

    async def _what_never_happened(self) -> str | None:
        """A short run goes on until retention and compaction have had something to do."""
        office = self._office
        office.read_logs()
        missing = [name for name in _MUST_HAPPEN if not office.counts[name]]
        if not missing:
            return None
        await office.write()
        # The few records of a short run may all have had different keys. Those that were just
        # written fill no segment, so only their age gets them compacted.
        days = topics.COMPACTION_LAG_DAYS if _COMPACTED in missing else 0.001
        await office.world.pass_days(days)
        await office.audit()
        return f"there were no {', no '.join(missing)}"


def report(counts: Mapping[str, int]) -> str:
    """A line for each command, and then for everything else that was counted."""
    names = [*COMMANDS, *sorted(counts.keys() - COMMANDS.keys())]
    return "\n".join(f"{counts.get(name, 0):>9,}  {name}" for name in names)
