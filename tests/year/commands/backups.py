"""The operator takes backups, verifies them, and restores them."""

import re
import shlex
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, Final

from sim.history import Violation
from year.commands.topics import make_room_for_a_topic
from year.ledger import Ledger
from year.office import Office, Snapshot
from year.site import Site, succeeded
from year.workload import PREFIX
from year.world import Ended

_KEEP_DAYS: Final = 30
_DATA_FOLDER: Final = "logs"

_GOES_BACK: Final = re.compile(r"(?P<topic>\S+)/(?P<partition>\d+): goes back to (?P<time>\S+),")
_METADATA_GOES_BACK: Final = "the metadata: goes back"
_NOT_IN_BACKUP: Final = re.compile(r"(?P<topic>\S+): this deleted topic is not in the backup")
_MAY_LACK: Final = re.compile("may be missing the records named above")


async def back_up(office: Office) -> None:
    """Take a backup while the programs write, drop the old ones, and verify all that are left."""
    began_ms, keep = office.world.now_ms(), f"--keep={_KEEP_DAYS * office.world.day_s}s"
    ended = await office.under_load(_run_backup(office, keep))
    taken = succeeded(("cluster", "backup"), ended).document
    _enter_backup(office, taken["backup"], began_ms)
    for dropped in taken["dropped"]:
        office.backups.pop(dropped, None)
        office.counts["backups dropped"] += 1
    listed = await _verify(office)
    if faulty := [listed[each] for each in office.backups if not _is_verified(listed[each])]:
        raise Violation(f"--verify finds faults without a cause: {faulty}")
    oldest_ms = min(each["time_ms"] for each in listed.values())
    if taken["dropped"] and oldest_ms > office.world.now_ms() - office.days_ms(_KEEP_DAYS):
        raise Violation(f"--keep has dropped {taken['dropped']}, which a point in time needs")


async def back_up_now(office: Office) -> None:
    """Take a backup, and nothing else."""
    began_ms = office.world.now_ms()
    taken = succeeded(("cluster", "backup"), await _run_backup(office)).document
    _enter_backup(office, taken["backup"], began_ms)


async def back_up_if_possible(office: Office, timeout_s: float) -> None:
    """A backup may fail. If it does not, it owes everything, and a later restore may use it."""
    began_ms = office.world.now_ms()
    ended = await _run_backup(office, timeout_s=timeout_s)
    if ended.code == 0:
        _enter_backup(office, ended.document["backup"], began_ms)
    else:
        # It may be listed as one that lacks records. A restore to a time near it is then refused.
        office.backups.clear()


async def _run_backup(office: Office, *flags: str, timeout_s: float | None = None) -> Ended:
    backup = "cluster", "backup", office.backup_location, f"--keys={office.backup_keys}"
    return await office.site.run(*backup, "--max-age=off", *flags, timeout_s=timeout_s)


def _enter_backup(office: Office, backup: str, began_ms: int) -> None:
    """A backup owes all that was acknowledged before it began."""
    owed = office.ledger.copy()
    owed.allow_cut(began_ms)
    office.backups[backup] = Snapshot(office.world.now_ms(), owed)


async def _verify(office: Office) -> dict[str, Any]:
    """Return what --verify says of each backup, by its id."""
    verify = "cluster", "backups", office.backup_location, "--verify", "--json"
    ended = await office.world.run(verify)
    listed = {it["backup"]: it for it in ended.document["backups"]} if ended.stdout else {}
    if gone := office.backups.keys() - listed.keys():
        raise Violation(f"the backups {sorted(gone)} are not listed: {ended}")
    if all(map(_is_verified, listed.values())) != (ended.code == 0):
        raise Violation(f"the exit code of --verify does not agree with its list: {ended}")
    return listed


def _is_verified(listed: Any) -> bool:
    return not (listed["damage"] or listed["lacking"] or listed["unchecked"])


async def damage_backup(office: Office) -> None:
    """One bit of the newest backup changes. --verify finds it, and the next backup is whole."""
    bucket = office.world.bucket(office.backup_location)
    before = {each.name for each in await bucket.list(_DATA_FOLDER)}
    await back_up(office)
    added = [each.name for each in await bucket.list(_DATA_FOLDER) if each.name not in before]
    name = office.rng.choice(added)
    content = bytearray(await bucket.get(name))
    content[office.rng.randrange(len(content))] ^= 1
    await bucket.put(name, bytes(content))
    newest = list(office.backups)[-1]
    if _is_verified((await _verify(office))[newest]):
        raise Violation(f"--verify does not find the damage of {name}")
    office.counts["faults that a tool has reported"] += 1
    office.backups.clear()
    await back_up(office)


async def restore_cluster(office: Office) -> None:
    """The cluster, its bucket and its keys are lost. One of the last backups replaces them."""
    if not office.backups or office.rng.random() < 0.5:
        await back_up(office)
    backup = office.rng.choice(list(office.backups)[-2:])
    await replace_cluster(office, office.backups[backup].ledger, f"--backup={backup}")


async def restore_point_in_time(office: Office) -> None:
    moment = await _choose_moment(office)
    await replace_cluster(office, moment.ledger, _at(moment), _backup_before(office, moment))


async def _choose_moment(office: Office) -> Snapshot:
    """Choose a time between two backups."""
    if not office.backups:
        await back_up(office)
    await office.write()
    await office.audit()
    await back_up(office)
    oldest = next(iter(office.backups.values()))
    return office.rng.choice([it for it in office.moments if it.time_ms > oldest.time_ms][-6:])


def _backup_before(office: Office, moment: Snapshot) -> Ledger:
    return [each.ledger for each in office.backups.values() if each.time_ms < moment.time_ms][-1]


def _at(moment: Snapshot) -> str:
    return f"--at={datetime.fromtimestamp(moment.time_ms / 1000, UTC).isoformat()}"


async def replace_cluster(
    office: Office, owed: Ledger, choice: str, earlier: Ledger | None = None
) -> None:
    """``earlier`` is the backup to which the metadata of a point in time may go back."""
    await _destroy(office, office.site)
    site = office.site = await office.new_site()
    keys = f"--keys={office.backup_keys}", f"--keys={site.keys}"

    async def restore(number: int, *flags: str) -> Any:
        host = site.hosts[number]
        arguments = office.backup_location, host.data_dir, f"--object-storage={site.bucket}"
        command = "cluster", "restore", *arguments, *keys, *flags, "--json"
        return _result_of_restore(await office.world.run([*map(str, command)], host))

    restored = await restore(0, "--nodes=3", choice)
    for number, plan in enumerate(restored["plans"], 1):
        await restore(number, f"--plan={plan}")
    office.ledger = owed.copy()
    if earlier and any(each.startswith(_METADATA_GOES_BACK) for each in restored["notes"]):
        office.ledger.take_topics_of(earlier)
        office.counts["restores whose metadata went back"] += 1
    _give_up_what_is_named(office, office.ledger, restored["notes"])
    # The new cluster must not depend on the backups.
    await empty(office, office.backup_location)
    office.begin_backups()
    for host in site.hosts:
        site.start(host)
    await site.wait_until_up()


async def _destroy(office: Office, site: Site) -> None:
    for host in list(site.hosts):
        await site.lose(host)
    await empty(office, site.bucket)


async def empty(office: Office, location: str, folder: str = "") -> None:
    bucket = office.world.bucket(location)
    for each in await bucket.list(folder):
        await bucket.delete(each.name)


async def restore_topic(office: Office) -> None:
    """Restore any topic under a new name, from the newest backup or to a point in time."""
    if office.rng.random() < 0.5:
        moment = await _choose_moment(office)
        owed, flags = moment.ledger.copy(), [_at(moment)]
        # The metadata may go back to the backup before, so the topic has to be the same there.
        before = {it.name: len(it.partitions) for it in _backup_before(office, moment).existing}
        topics = [it for it in owed.existing if before.get(it.name) == len(it.partitions)]
    else:
        await back_up(office)
        owed, flags = list(office.backups.values())[-1].ledger.copy(), []
        topics = owed.existing
    await make_room_for_a_topic(office)
    topic, name = office.rng.choice(topics), office.new_name(f"{PREFIX}copy")
    flags += [f"--as={name}", f"--keys={office.backup_keys}", "--keep-expired"]
    ended = await office.under_load(
        office.site.run("topic", "restore", topic.name, office.backup_location, *flags)
    )
    restored = _result_of_restore(ended)
    _give_up_what_is_named(office, owed, restored["notes"])
    for line in restored["expired"]:  # the ledger expects the limits of the original
        await office.site.succeed(*shlex.split(line.split("`")[1])[1:])
    topic.name = name
    office.ledger.topics[name] = topic


def _result_of_restore(ended: Ended) -> Any:
    """It is a plain success unless it has named, before it began, what it may lack."""
    is_named = bool(_MAY_LACK.search(ended.stderr))
    if not ended.stdout or ended.code != int(is_named):
        raise Violation(f"a restore ends with {ended}")
    return ended.document


def _give_up_what_is_named(office: Office, ledger: Ledger, notes: Sequence[str]) -> None:
    """Only a point in time may lack something, because the records were gone before a backup."""
    for note in notes:
        if (found := _GOES_BACK.match(note)) and found["topic"] in ledger.topics:
            time_ms = round(datetime.fromisoformat(found["time"]).timestamp() * 1000)
            ledger.topics[found["topic"]].allow_cut(int(found["partition"]), time_ms=time_ms)
        elif found := _NOT_IN_BACKUP.match(note):
            ledger.topics.pop(found["topic"], None)
