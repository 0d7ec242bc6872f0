"""The bucket is away, loses objects, or is the wrong one, and the operator tidies it up."""

from typing import Final

from quorumlog.protocol.topic_id import first_group_of, parse_topic_id
from sim.history import Violation
from year.commands.backups import back_up_if_possible, empty
from year.office import Office
from year.workload import ORDERS

_IMPATIENT_S: Final = 2.0
"""The time limit of commands that are expected to fail."""


async def interrupt_bucket(office: Office) -> None:
    """The programs write on while the bucket is away."""
    world = office.world
    await _wait_for_objects(office)
    world.set_reachable(office.site.bucket, False)
    await office.write()
    await world.pass_days(3)
    await _expect_failed_check(office, "the bucket is away")
    await office.expect_problem("ObjectStorageFails", "the bucket is away")
    await back_up_if_possible(office, _IMPATIENT_S)
    world.set_reachable(office.site.bucket, True)


async def lose_objects(office: Office) -> None:
    """A rule of the bucket deletes the objects of a topic, until versioning brings them back."""
    groups = await _wait_for_objects(office)
    bucket = office.world.bucket(office.site.bucket)
    # The name of an object begins with its cluster and its partition.
    names = [it.name for it in await bucket.list("") if it.name.split("/")[1] in groups]
    versions = {name: await bucket.get(name) for name in names}
    for name in versions:
        await bucket.delete(name)
    await _expect_failed_check(office, f"the objects of {ORDERS} are deleted")
    await office.expect_problem("ObjectsLost", f"the objects of {ORDERS} are deleted")
    await back_up_if_possible(office, _IMPATIENT_S)
    for name, content in versions.items():
        await bucket.put(name, content)
    await office.check_objects()
    await office.expect_no_problem("ObjectsLost", "the objects are back")


async def mistake_bucket(office: Office) -> None:
    """A node runs with another bucket for some days. That bucket is then deleted."""
    site, host = office.site, office.rng.choice(office.site.hosts)
    await _wait_for_objects(office)
    wrong = office.world.new_location(office.new_name("wrong"))
    await office.under_load(site.restart(host, object_storage=wrong))
    await office.expect_problem("WrongBucket", f"{host.name} has another bucket")
    await office.world.pass_days(3)
    await office.under_load(site.restart(host))
    await empty(office, wrong)
    await office.expect_no_problem("WrongBucket", "all nodes have the right bucket")


async def remove_unused_folders(office: Office) -> None:
    """Remove the folders of earlier clusters that the check of the objects does not name."""
    report = await office.site.succeed("cluster", "check-objects")
    objects = await office.world.bucket(office.site.bucket).list("")
    folders = {each.name.partition("/")[0] for each in objects}
    for folder in sorted(folders - {report["cluster_id"], *report["folders"]}):
        await empty(office, office.site.bucket, folder)
        office.counts["folders removed"] += 1


async def _wait_for_objects(office: Office) -> set[str]:
    """Wait until the orders have objects. Returns the groups of their partitions."""

    async def obstacle() -> str | None:
        if (await client.describe_topic(ORDERS, usage=True)).object_bytes:
            return None
        await office.write()
        await office.world.pass_days(1)
        return f"{ORDERS} has no objects"

    async with office.site.new_client() as client:
        await office.until(obstacle)
        topic = await client.describe_topic(ORDERS)
    # The first two partitions were created with the topic.
    first = first_group_of(parse_topic_id(topic.id))
    return {str(first), str(first + 1)}


async def _expect_failed_check(office: Office, because: str) -> None:
    ended = await office.check_objects(wait_s=0)
    if ended.code == 0:
        raise Violation(f"`cluster check-objects` passes, although {because}: {ended}")
    office.counts["faults that a tool has reported"] += 1
