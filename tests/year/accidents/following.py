"""An operator who has read no manual, and does what the product says until it is content."""

import asyncio
import re
from collections.abc import Callable
from itertools import chain, takewhile
from pathlib import PurePosixPath
from typing import Final

from sim.history import Violation
from year.accidents.advice import (
    Act,
    Command,
    asks_to_stop,
    loses_what_the_node_lacks,
    losses_in,
    steps_in,
)
from year.accidents.checks import CHECK_OBJECTS, Checks, Complaint, paste
from year.accidents.things import TOP, Directory
from year.commands.backups import replace_cluster
from year.office import Office
from year.world import Host

_MOST_ROUNDS: Final = 12
_USAGE: Final = 2

_NOT_PASTED: Final = (("serve",), ("dev",), ("cluster", "status"))
"""Each round starts the nodes, and looks at the status."""
_ONLY_LOOK: Final = {"describe", "list", "members", "verify", "check-objects"}
"""After such a command, there is nothing to wait for."""


class Operator:
    """In each round, it starts the nodes, waits, and follows the first advice that is new to it.

    The ledger gives up only the records that a command has named as lost.

    Attributes:
        survivors: the machines that still have their first disks.
    """

    def __init__(self, office: Office, checks: Checks, echo: Callable[[str], None]) -> None:
        self.survivors: set[Host] = set()
        self._office = office
        self._checks = checks
        self._echo = echo
        self._pasted: set[tuple[str, ...]] = set()
        self._done: set[tuple[Act, Host | None]] = set()
        self._printed: list[Complaint] = []
        """The output of the commands that it has run."""

    async def follow_advice(self, status: list[Complaint]) -> None:
        """Return when all data can be read, and all checks pass. ``status`` is the present one."""
        checks = self._checks
        has_begun_again = False
        for _ in range(_MOST_ROUNDS):
            complaints = await self._complaints(status)
            if not complaints:
                return
            for each in complaints:
                self._echo(f"{each.check}: {each.text}")
            wait_s = checks.wait_s
            if not await self._take_a_step(complaints, may_restore=has_begun_again):
                if has_begun_again:
                    break
                # The cluster may still be at work, and a command may say something else now.
                has_begun_again, wait_s = True, self._office.world.patience_s / 2
                self._pasted.clear()
                if not status:
                    await asyncio.sleep(checks.wait_s)
            for host in self._office.site.hosts:
                if not host.is_running:
                    checks.start(host)
            status = await checks.settled_status(wait_s)
        said = "; ".join(f"{each.check}: {each.text}" for each in complaints)
        raise Violation(f"no advice leads out of this: {said}")

    async def _complaints(self, status: list[Complaint]) -> list[Complaint]:
        """Return those of the first check that fails."""
        office, checks = self._office, self._checks
        if status:
            return checks.exits() + status
        if flaw := await office.read_everything(checks.wait_s / 3):
            return [Complaint("a reader", str(flaw)), *await checks.check_objects()]
        for host in office.site.hosts:
            if complaints := await checks.log_verify(host):
                return complaints
        return await checks.check_objects()

    async def _take_a_step(self, complaints: list[Complaint], *, may_restore: bool) -> bool:
        """Returns false if no advice has changed anything. Only a single node is restored."""
        # The commands add their output to the last list.
        for source in chain(complaints, self._checks.logs(), self._printed):
            for step in _before_a_restore(steps_in(source.text)):
                if await self._follow(step, source):
                    return True
        # A restore must not hide that a repair does not work, unless the repair says so itself.
        repairs = [each for each in self._printed if "--yes" in each.check]
        if not may_restore or len(self._office.site.hosts) > 1:
            return False
        others = [each for each in complaints if not repairs or "--yes" not in each.text]
        refusals = [each for each in self._printed if "cannot be repaired:" in each.text]
        for source in (*(repairs or refusals)[-1:], *others):
            if Act.RESTORE in steps_in(source.text):
                return await self._act(Act.RESTORE, source)
        return False

    async def _follow(self, step: Command | Act, source: Complaint) -> bool:
        if isinstance(step, Command):
            if source.check == CHECK_OBJECTS:  # it is the plan of the trim that it advises
                await self._give_up_what_is_named(source.text, None)
            return await self._run(step, source.host)
        return await self._act(step, source)

    async def _run(self, command: Command, host: Host | None) -> bool:
        """Run a command, and then those that it prints. Returns whether something has changed."""
        arguments = command.arguments
        if any(arguments[: len(it)] == it for it in _NOT_PASTED) or arguments in self._pasted:
            return False
        running = {each.name for each in self.survivors if each.is_running}
        if "remove" in arguments and not running.isdisjoint(arguments):
            return False  # that advice is for a node that will not return
        self._pasted.add(arguments)
        host = self._host_for(command, host)
        has_changed = command.needs_stop and await self._stop(host)
        ended = await paste(self._office, arguments, host)
        if ended.code and asks_to_stop(ended.stderr) and await self._stop(host):
            has_changed, ended = True, await paste(self._office, arguments, host)
        self._echo(f"$ {command}\n{ended.text}")
        self._office.counts["commands that were pasted"] += 1
        if ended.code == _USAGE:
            raise Violation(f"the advice {command} does not work when it is pasted: {ended}")
        await self._give_up_what_is_named(ended.text, host)
        self._printed.append(Complaint(str(command), ended.text, host))
        has_changed |= ended.code == 0 and _ONLY_LOOK.isdisjoint(arguments)
        for step in steps_in(ended.text, command):
            if isinstance(step, Act):
                break  # the rest is for the case that this does not help
            has_changed |= await self._run(step, host)
        return has_changed

    async def _give_up_what_is_named(self, text: str, host: Host | None) -> None:
        topics = self._office.ledger.topics
        for loss in losses_in(text, self._checks.partitions):
            topics[loss.topic].allow_loss(loss.partition, loss.start, loss.end)
        if host is not None and loses_what_the_node_lacks(text):
            for (topic, partition), end in (
                await self._checks.ends_in(host.data_dir, host)
            ).items():
                topics[topic].allow_loss(partition, end, None)

    def _host_for(self, command: Command, about: Host | None) -> Host | None:
        """The machine whose files the command names, or else the one that the advice is about."""
        hosts = self._office.site.hosts
        for host in hosts:
            if any(host.data_dir in argument for argument in command.arguments):
                return host
        if about is None and command.needs_stop:
            return next((host for host in hosts if host in self.survivors), None)
        return about if about in hosts else None

    async def _act(self, act: Act, source: Complaint) -> bool:
        """Returns false if the act is not new, or makes no sense."""
        office, site = self._office, self._office.site
        named = re.search(act.value, source.text)
        host = source.host
        if act is Act.REMOVE_FILES:
            return await self._remove(named[1])
        if act is Act.GIVE_UP:
            host = next((each for each in site.hosts if each.name == named[1]), None)
        worker = re.search(r"/(workers/\d+)\b", source.text)
        empties_cluster = act is Act.EMPTY and len(site.hosts) == 1 and not worker
        is_possible = host in site.hosts and not empties_cluster
        if (act, host) in self._done or not (is_possible or act is Act.RESTORE):
            return False
        self._done.add((act, host))
        self._pasted.clear()
        self._echo(f"$ {act.name.lower()}, for {host.name if host else 'the cluster'}")
        office.counts[f"plain acts: {act.name.lower()}"] += 1
        match act:
            case Act.RESTART:
                await self._stop(host)
            case Act.EMPTY | Act.GIVE_UP:
                await self._stop(host)
                await Directory(host.disk, host.data_dir).replace(worker[1] if worker else TOP, {})
                self.survivors.discard(host)
            case Act.JOIN_ANEW:
                await self._stop(host)
                await Directory(host.disk, named[2]).replace(TOP, {TOP: None})
                site.settings[host.name] = {"join": [named[3]]}
                self.survivors.discard(host)
            case Act.STORE_EMPTY_OBJECT:
                await office.world.bucket(site.bucket).put(named[1], b"")
            case Act.RESTORE:
                backup, owed = list(office.backups.items())[-1]
                await replace_cluster(office, owed.ledger, f"--backup={backup}")
                self._printed.clear()
        return True

    async def _remove(self, pattern: str) -> bool:
        """Remove what a pattern of the shell matches. Returns whether it has matched anything."""
        for host in self._office.site.hosts:
            directory = Directory(host.disk, host.data_dir)
            paths = await directory.read() if pattern.startswith(f"{host.data_dir}/") else ()
            if found := [it for it in paths if PurePosixPath(host.data_dir, it).match(pattern)]:
                self._echo(f"$ rm {pattern}")
                self._office.counts["plain acts: remove_files"] += 1
                for path in found:
                    await directory.replace(path, {})
                return True
        return False

    async def _stop(self, host: Host | None) -> bool:
        """Returns whether the node has been running."""
        if host is None or not host.is_running:
            return False
        await host.stop()
        return True


def _before_a_restore(steps: list[Command | Act]) -> list[Command | Act]:
    """What follows is for those without a backup."""
    return list(takewhile(lambda step: step is not Act.RESTORE, steps))
