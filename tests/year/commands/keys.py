"""The operator adds keys, and removes those that the tools call unused."""

import tomllib
from collections.abc import Collection
from pathlib import Path

from year.office import Office


async def rotate_keys(office: Office) -> None:
    """Give the nodes and the backups a new key."""
    await office.new_key(office.site.keys)
    await office.new_key(office.backup_keys)
    await office.under_load(_restart_all(office))


async def drop_unused_keys(office: Office) -> None:
    """Keep the keys that the backups name, that objects use, or that a segment needs."""
    # The exit code is 1 if an earlier command has damaged a backup.
    listed = await office.world.run(["cluster", "backups", office.backup_location, "--json"])
    of_backups = {each["key"] for each in listed.document["backups"]}
    unused = _inactive_keys(office.backup_keys) - of_backups
    _copy_without(office.backup_keys, unused, office.backup_keys)
    office.counts["keys of backups dropped"] += len(unused)

    site = office.site
    of_objects = (await site.succeed("cluster", "check-objects"))["keys"]
    unused = set()
    for key in sorted(_inactive_keys(site.keys) - of_objects.keys()):
        if await _segments_open_without(office, key):
            unused.add(key)
    if unused:
        _copy_without(site.keys, unused, site.keys)
        office.counts["keys of nodes dropped"] += len(unused)
        await office.under_load(_restart_all(office))


async def _segments_open_without(office: Office, key: str) -> bool:
    trial = str(office.world.directory / "trial-keys.toml")
    _copy_without(office.site.keys, {key}, trial)
    for host in office.site.hosts:
        verify = "log", "verify", host.data_dir, f"--keys={trial}"
        if (await office.world.run(verify, host)).code != 0:
            return False
    return True


async def _restart_all(office: Office) -> None:
    for host in office.site.hosts:
        await office.site.restart(host)


def _inactive_keys(file: str) -> set[str]:
    content = tomllib.loads(Path(file).read_text())
    return content["keys"].keys() - {content["active"]}


def _copy_without(source: str, keys: Collection[str], target: str) -> None:
    lines = Path(source).read_text().splitlines(keepends=True)
    Path(target).touch(mode=0o600)
    Path(target).write_text("".join(it for it in lines if it.partition(" = ")[0] not in keys))
