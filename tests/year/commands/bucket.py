"""The bucket fails, and the operator rotates the keys."""

from typing import Final

from year.commands.backups import enter_backup, try_backup
from year.office import Office

_IMPATIENT_S: Final = 2.0


async def interrupt_bucket(office: Office) -> None:
    """The programs write on. A backup fails, unless it has all that it owes."""
    world = office.world
    world.set_reachable(office.site.bucket, False)
    await office.write()
    await world.pass_days(3)
    await office.expect_problem("ObjectStorageFails", "the bucket is away")
    began_ms = world.now_ms()
    ended = await try_backup(office, timeout_s=_IMPATIENT_S)
    if ended.code == 0:
        enter_backup(office, ended.document, began_ms)
    world.set_reachable(office.site.bucket, True)


async def rotate_keys(office: Office) -> None:
    """Give the nodes and the backups a new key."""

    async def restart_all() -> None:
        for host in office.site.hosts:
            await office.site.restart(host)

    await office.new_key(office.site.keys)
    await office.new_key(office.backup_keys)
    await office.under_load(restart_all())
