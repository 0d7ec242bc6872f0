"""The operator adds, removes, restarts and recovers nodes, and some are killed."""

from typing import Final

from quorumlog.protocol.workers import machine_of
from sim.history import Violation
from year.commands.topics import delete_topic
from year.ledger import Kind
from year.office import Office
from year.workload import PRICES
from year.world import MOST_WORKERS, Host

_REPLICAS: Final = 3


async def kill_node(office: Office) -> None:
    """The node is killed while the programs write, and stays away for some days."""
    site, host = office.site, office.rng.choice(office.site.hosts)
    await site.wait_until_it_can_stop(host)
    await office.under_load(host.kill())
    await office.expect_problem("NodeDown", f"{host.name} is killed")
    await office.world.pass_days(office.rng.choice((0, 3)))
    site.start(host)
    await office.under_load(site.wait_until_up())


async def kill_all_nodes(office: Office) -> None:
    await office.write()
    for host in office.site.hosts:
        await host.kill()
    for host in office.site.hosts:
        office.site.start(host)
    await office.site.wait_until_up()


async def fill_disk(office: Office) -> None:
    """Another program fills a disk. The node must not purge the history of a deleted topic."""
    await delete_topic(office)
    host = await _host_with_prices(office)
    await office.site.wait_until_it_can_stop(host)
    for topic in office.ledger.deleted:
        if topic.kind is Kind.COMPACTED:  # it has no objects, so the node may purge it
            topic.kept_until_ms = office.world.now_ms()

    async def obstacle() -> str | None:
        # This may take several attempts, because the node frees space when it seals a segment.
        with host.full_disk():
            await office.workload.write_large_price(office.site, office.ledger)
            await office.write()
            if "DiskFull" not in await office.problems():
                return f"`cluster status` does not report that the disk of {host.name} is full"
            await office.world.pass_days(1)
        return None

    await office.until(obstacle)
    office.counts["faults that a tool has reported"] += 1
    await office.expect_no_problem("DiskFull", f"the disk of {host.name} has space")


async def _host_with_prices(office: Office) -> Host:
    async with office.site.new_client() as client:
        (partition,) = (await client.describe_topic(PRICES)).partitions
        names = {each.id: each.name for each in (await client.cluster_status()).nodes}
    replicas = set(partition.replicas) & set(partition.wanted or partition.replicas)
    name = names[machine_of(office.rng.choice(sorted(replicas)))]
    return next(each for each in office.site.hosts if each.name == name)


async def change_workers(office: Office) -> None:
    """The replicas may still move during the next commands."""
    site, host = office.site, office.rng.choice(office.site.hosts)
    others = [it for it in range(1, MOST_WORKERS + 1) if it != site.workers[host.name]]
    site.workers[host.name] = office.rng.choice(others)
    await office.under_load(site.restart(host))


async def add_node(office: Office) -> None:
    site = office.site
    if len(site.hosts) > _REPLICAS:
        await remove_node(office)
    site.start(site.add_host(workers=1))
    await office.under_load(site.wait_until_up())


async def remove_node(office: Office) -> None:
    """Remove a node that runs, or one whose machine is lost."""
    site = office.site
    if len(site.hosts) == _REPLICAS:
        await add_node(office)
    host = office.rng.choice(site.hosts)
    await site.wait_until_it_can_stop(host)
    site.hosts.remove(host)
    if office.rng.random() < 0.5:
        await host.lose()
    remove = "cluster", "remove", host.name, "--yes", f"--wait={office.world.patience_s}"
    removed = await office.under_load(site.succeed(*remove))
    await host.lose()
    for topic in office.ledger.deleted:
        if topic.name in removed["lost_deleted_topics"]:
            office.give_up(topic, "the removal of a node")


async def recover_survivor(office: Office) -> None:
    """All machines but one are lost. The bucket stays."""
    site, survivor = office.site, office.rng.choice(office.site.hosts)
    if office.rng.random() < 0.5:
        # The survivor has missed the last records.
        await site.wait_until_it_can_stop(survivor)
        await survivor.kill()
    await office.write()
    for host in list(site.hosts):
        await (host.kill() if host is survivor else site.lose(host))
    await _recover(office, survivor)
    office.begin_backups()
    site.start(survivor)
    await site.wait_until_up()
    while len(site.hosts) < _REPLICAS:
        site.start(site.add_host(workers=1))
    await site.wait_until_up()
    await _wait_for_replicas(office)


async def _recover(office: Office, survivor: Host) -> None:
    """Give up only what the command has named before it has acted."""
    recover = "cluster", "recover", f"--config={survivor.config_file}", "--json"
    asked = await office.world.run(recover, survivor)
    if asked.code != 1 or not asked.stdout:
        raise Violation(f"without --yes, `cluster recover` does not show its plan: {asked}")
    plan = asked.document
    for topic in office.ledger.existing:
        for partition in range(len(topic.partitions)):
            name = f"{topic.name}/{partition}"
            if name in plan["missing"]:
                topic.allow_cut(partition)
            elif name in plan["end_offsets"]:
                topic.allow_cut(partition, offset=plan["end_offsets"][name])
    for topic in office.ledger.deleted:
        if any(topic.name in note for note in plan["notes"]):
            office.give_up(topic, "a restore or a recovery")
    await office.run_locally(*recover, "--yes", host=survivor)


async def _wait_for_replicas(office: Office) -> None:
    async def obstacle() -> str | None:
        for topic in await client.list_topics():
            if any(len(each.replicas) < _REPLICAS or each.wanted for each in topic.partitions):
                return f"{topic.name} has not got its replicas back"
        return None

    async with office.site.new_client() as client:
        await office.until(obstacle)
