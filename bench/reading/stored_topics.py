"""A consumer of topics that are stored in another way: encrypted, compacted, or in a bucket."""

from collections.abc import Iterator
from functools import partial
from typing import Final

import obstore
from obstore.store import S3Store

from bench.reading import consumers, writing
from bench.reading.records import BATCH_SIZES, LARGE_BATCH
from bench.reading.site import Site, Sites, topic_of, wait_until
from bench.reading.timings import Timing
from bench.report import say
from bench.s3_server import running_seaweedfs
from quorumlog.cli.main import run as run_command

_OBJECT_RECORDS: Final = 500
_MOST_OBJECTS: Final = 60
"""A node limits the rate of small uploads after the first 64."""
_EAGER: Final = {"QUORUMLOG_RETENTION_INTERVAL_MS": "100"}
_UPLOAD_AT_ONCE: Final = {"local_retention_ms": 1}


def encrypted(sites: Sites) -> Iterator[Timing]:
    keys = sites.directory / "keys.toml"
    run_command(["log", "new-key", str(keys)])
    site = sites.start("encrypted", 1, {"QUORUMLOG_KEYS": str(keys)})
    site.create("encrypted")
    read = partial(_read, site, "encrypted", site.values)
    yield Timing("a consumer, encrypted topic", "1 node", len(site.values), read)


def compacted(sites: Sites) -> Iterator[Timing]:
    """The rate counts the records that remain."""
    site = sites.start("compacted", 1, _EAGER)
    site.create("compacted", cleanup="compact", config={"min_compaction_lag_ms": 3_600_000})
    remaining = site.values[1::2]

    def is_compacted(topic: str) -> bool:
        # Compaction proceeds in the order of offsets.
        with site.client.consumer(topic, start=len(site.values) - 2, follow=False) as consumer:
            return len(list(consumer)) == 1

    for batch in BATCH_SIZES:
        topic = topic_of("compacted", batch)
        lags = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1}
        site.client.alter_topic(topic, config=lags)
        wait_until(partial(is_compacted, topic), f"the compaction of {topic}", poll_s=0.2)
    read = partial(_read, site, "compacted", remaining)
    yield Timing("a consumer, every second record compacted away", "1 node", len(remaining), read)


def in_bucket(weed: str, sites: Sites) -> Iterator[Timing]:
    """A slow partition uploads small objects, and a fast one large objects."""
    s3 = sites.stack.enter_context(running_seaweedfs(weed))
    url = s3.new_url()
    site = sites.start("bucket", 1, {**_EAGER, **s3.environment(), "QUORUMLOG_OBJECT_STORAGE": url})
    store, values = s3.store(url), site.values[: _MOST_OBJECTS * _OBJECT_RECORDS]
    count = len(values)
    for batch, step in ((1, _OBJECT_RECORDS), (LARGE_BATCH, count)):
        topic = topic_of("bucket", batch)
        say(f"filling and uploading {topic}")
        site.client.create_topic(topic)
        earlier = _names(store)
        for first in range(0, count, step):
            site.append(topic, site.records[first : first + step], batch)
            if first == 0:
                site.client.alter_topic(topic, config=_UPLOAD_AT_ONCE)
            is_uploaded = partial(_has_object, store, earlier, min(first + step, count))
            wait_until(is_uploaded, f"an upload of {topic}")
        writing.check_topic(site.client, topic, count, batch)

    def read(batch: int) -> float:
        """A restart empties the cache of the node."""
        site.cluster.stop()
        site.cluster.start()
        site.client.offsets(topic_of("bucket", batch))
        return _read(site, "bucket", values, batch)

    yield Timing("a consumer, from a bucket", "1 node", count, read)


def _read(site: Site, name: str, values: list[bytes], batch: int) -> float:
    return consumers.iterate(site.client, topic_of(name, batch), values)


def _names(store: S3Store) -> set[str]:
    return {each["path"] for page in obstore.list(store) for each in page}


def _has_object(store: S3Store, earlier: set[str], end: int) -> bool:
    return any(f"-{end}-" in name.rpartition("/")[2] for name in _names(store) - earlier)
