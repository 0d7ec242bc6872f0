"""The operator creates, changes and deletes topics, and erases streams."""

from typing import Final

from sim.history import Violation
from year.ledger import Kind, TopicLedger
from year.office import KEEP_DELETED_DAYS, Office
from year.workload import ACCOUNTS, CLICKS, JOBS, ORDERS, PREFIX, PRICES, read_events

QUOTA: Final = f"prefix:{PREFIX}"
MOST_PARTITIONS: Final = 100

_SHOP: Final = (ORDERS, CLICKS, PRICES, ACCOUNTS, JOBS)
_MOST_SPARE_TOPICS: Final = 2
_MOST_PARTITIONS_OF_A_TOPIC: Final = 3
_LOCAL_DAYS: Final = 2
_RETENTION_DAYS: Final = 20
COMPACTION_LAG_DAYS: Final = 2
"""After this time, a record is compacted even if its segment is not full."""
_TOMBSTONE_DAYS: Final = 10


async def create_shop(office: Office) -> None:
    await create(office, ORDERS, Kind.PLAIN, partitions=2)
    await create(office, CLICKS, Kind.KAFKA, retention_ms=office.days_ms(_RETENTION_DAYS))
    await create(office, PRICES, Kind.COMPACTED)
    await create(office, ACCOUNTS, Kind.EVENTS)
    await create(office, JOBS, Kind.PLAIN)


async def create(
    office: Office,
    name: str,
    kind: Kind,
    *more_flags: str,
    partitions: int = 1,
    retention_ms: int | None = None,
) -> TopicLedger:
    """All but the compacted topics move their old records to the bucket."""
    topic = TopicLedger(name, kind, [{} for _ in range(partitions)], retention_ms)
    flags = [f"--partitions={partitions}", f"--retention-ms={retention_ms or -1}"]
    lags = [
        "--min-compaction-lag-ms=0",
        f"--max-compaction-lag-ms={office.days_ms(COMPACTION_LAG_DAYS)}",
    ]
    if kind is Kind.COMPACTED:
        topic.tombstone_retention_ms = office.days_ms(_TOMBSTONE_DAYS)
        flags += ["--cleanup=compact", f"--tombstone-retention-ms={topic.tombstone_retention_ms}"]
        flags += lags
    else:
        flags.append(f"--local-retention-ms={office.days_ms(_LOCAL_DAYS)}")
    if kind is Kind.EVENTS:
        flags += ["--key-index=on", "--cleanup=scavenge", *lags]
    await office.site.succeed("topic", "create", name, *flags, *more_flags)
    office.ledger.topics[name] = topic
    return topic


def _spare_topics(office: Office) -> list[TopicLedger]:
    """The topics that the shop can do without."""
    return [each for each in office.ledger.existing if each.name not in _SHOP]


async def make_room_for_a_topic(office: Office) -> None:
    spare = _spare_topics(office)
    if len(spare) >= _MOST_SPARE_TOPICS:
        await _delete(office, spare[0])


async def create_topic(office: Office) -> None:
    await make_room_for_a_topic(office)
    await create(office, office.new_name(f"{PREFIX}notes"), Kind.PLAIN)
    await office.write()


async def delete_topic(office: Office) -> None:
    """It stays deleted during the next commands."""
    if not _spare_topics(office):
        await create_topic(office)
        await office.world.pass_days(_LOCAL_DAYS + 1)
    await _delete(office, office.rng.choice(_spare_topics(office)))


async def _delete(office: Office, topic: TopicLedger) -> None:
    topic.kept_until_ms = office.world.now_ms() + office.days_ms(KEEP_DELETED_DAYS)
    await office.site.succeed("topic", "delete", topic.name, "--yes")


async def undelete_topic(office: Office) -> None:
    """Bring back an earlier deletion, or a topic of the shop that is deleted by mistake."""
    if office.ledger.deleted and office.rng.random() < 0.7:
        await make_room_for_a_topic(office)
        topic = office.ledger.deleted[0]
    else:
        topic = office.ledger.topics[office.rng.choice(_SHOP)]
        await _delete(office, topic)
        await office.world.pass_days(1)
    ended = await office.site.run("topic", "undelete", topic.name)
    if ended.code == 0:
        topic.kept_until_ms = None
    elif office.world.now_ms() < topic.kept_until_ms:
        raise Violation(f"{topic.name} cannot be brought back in time: {ended}")


async def purge_topic(office: Office) -> None:
    if not office.ledger.deleted:
        await delete_topic(office)
    topic = office.rng.choice(office.ledger.deleted)
    ended = await office.site.run("topic", "purge", topic.name, "--yes")
    if ended.code != 0 and office.world.now_ms() < topic.kept_until_ms:
        raise Violation(f"{topic.name} cannot be purged: {ended}")
    office.give_up(topic, "a purge")


async def trim_topic(office: Office) -> None:
    """Delete up to half of a partition, mostly in the bucket."""
    names = [JOBS, *(it.name for it in _spare_topics(office) if it.kind is Kind.PLAIN)]
    topic = office.ledger.topics[office.rng.choice(names)]
    partition = office.rng.randrange(len(topic.partitions))
    start = topic.trimmed.get(partition, 0)
    end = max(topic.partitions[partition], default=-1) + 1
    before = topic.trimmed[partition] = office.rng.randint(
        min(start + 1, end), (start + end + 1) // 2
    )
    trim = "topic", "trim", topic.name, f"--partition={partition}", f"--before={before}"
    trimmed = await office.under_load(office.site.succeed(*trim))
    if trimmed["log_start_offset"] < before:
        raise Violation(f"{topic.name}/{partition} is not trimmed to {before}: {trimmed}")


async def add_partition(office: Office) -> None:
    def can_grow(topic: TopicLedger) -> bool:
        has_no_keys = topic.kind in (Kind.PLAIN, Kind.KAFKA)
        return has_no_keys and len(topic.partitions) < _MOST_PARTITIONS_OF_A_TOPIC

    if not any(map(can_grow, office.ledger.existing)):
        await create_topic(office)
    topic = office.rng.choice([each for each in office.ledger.existing if can_grow(each)])
    alter = "topic", "alter", topic.name, f"--partitions={len(topic.partitions) + 1}"
    await office.under_load(office.site.succeed(*alter))
    topic.partitions.append({})


async def tighten_quota(office: Office) -> None:
    """A quota that is reached refuses a topic and slows the programs down, but loses nothing."""
    site = office.site
    await site.succeed("quota", "set", QUOTA, "--partitions=1", "--write-bytes-s=4KiB")
    refused = await site.run("topic", "create", office.new_name(f"{PREFIX}refused"))
    if "QUOTA_EXCEEDED" not in refused.stderr:
        raise Violation(f"a topic beyond the quota is not refused: {refused}")
    await office.write()
    await set_quota(office)


async def set_quota(office: Office) -> None:
    limits = f"--partitions={MOST_PARTITIONS}", "--stored-bytes=1GiB", "--write-bytes-s=1MiB"
    await office.site.succeed("quota", "set", QUOTA, *limits)


async def erase_stream(office: Office) -> None:
    """Delete the oldest stream, and wait until no reader gets its events any more."""
    topic = office.ledger.topics[ACCOUNTS]
    streams = (entry.content.key for _, entry in sorted(topic.partitions[0].items()))
    stream = next(each for each in streams if each not in topic.erased)
    office.workload.close_stream(stream)
    topic.erased.add(stream)
    async with office.site.new_client() as client:
        await client.event_store(ACCOUNTS).delete(stream.decode())

    async def obstacle() -> str | None:
        async with office.site.new_client() as client:
            events = await read_events(client, ACCOUNTS)
        if left := sum(each.key == stream for each in events.values()):
            return f"{left} events of the deleted stream {stream.decode()} can still be read"
        return None

    # Once for the deletion to be sealed, and once for it to be old enough.
    await office.world.pass_days(3)
    await office.world.pass_days(3)
    await office.until(obstacle)
