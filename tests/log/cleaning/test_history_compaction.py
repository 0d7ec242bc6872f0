"""Compaction that keeps the history of keys: it removes what was deleted, and nothing else."""

from random import Random

import pytest

import quorumlog
from quorumlog import Compaction, ConfigError, EmbeddedLog
from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog._base.runtime.system import SystemClock
from quorumlog.embedded.options import Options
from quorumlog.log.config import LogConfig
from quorumlog.log.key_index.store import MemoryKeyStore

KEYS = (b"a", b"b", b"c")


def opened(disk: MemoryDisk, store: MemoryKeyStore, map_bytes: int = 1 << 20) -> EmbeddedLog:
    compaction = Compaction(
        min_dirty_ratio=0,
        max_lag_s=0,
        tombstone_delay_s=0,
        map_bytes=map_bytes,
        bytes_s=1 << 40,
        keeps_history=True,
    )
    return EmbeddedLog(
        disk,
        "data",
        LogConfig(segment_bytes=1024),
        SystemClock(),
        Options(compaction=compaction, housekeeping_interval_s=86_400),
        open_key_store=lambda: store,
    )


def test_only_deleted_records_are_removed() -> None:
    with opened(MemoryDisk(), MemoryKeyStore()) as log:
        for number in range(50):
            log.append_keyed([(b"kept", b"%d" % number), (b"deleted", b"x" * 20), (b"cut", b"")])
        log.append_keyed([(b"deleted", None)])
        log.truncate_key(b"cut", 45)
        log.append_keyed([(b"kept", b"50")])
        report = log.housekeep()
        assert report.errors == ()
        versions: dict[bytes | None, list[int]] = {}
        for record in log.read_versioned():
            versions.setdefault(record.key, []).append(record.version)
        assert versions == {b"kept": [*range(51)], b"deleted": [50], b"cut": [*range(45, 50)]}
        assert log.append_keyed([(b"deleted", b"again")]).versions == (51,)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_compaction_changes_no_read_by_key(seed: int) -> None:
    rng = Random(seed)
    kept: dict[bytes, list[int]] = {key: [] for key in KEYS}
    tombstones: dict[bytes, list[int]] = {key: [] for key in KEYS}
    next_versions = dict.fromkeys(KEYS, 0)
    disk, store = MemoryDisk(), MemoryKeyStore()
    log = opened(disk, store, rng.choice([4096, 1 << 20]))
    for _ in range(12):
        for _ in range(rng.randint(1, 40)):
            key = rng.choice(KEYS)
            if rng.random() < 0.1:
                version = rng.randint(0, next_versions[key] + 1)
                log.truncate_key(key, version)
                kept[key] = [each for each in kept[key][:-1] if each >= version] + kept[key][-1:]
                continue
            is_tombstone = rng.random() < 0.05
            log.append_keyed([(key, None if is_tombstone else b"x" * rng.randint(1, 90))])
            kept[key] = [*([] if is_tombstone else kept[key]), next_versions[key]]
            if is_tombstone:
                tombstones[key].append(next_versions[key])
            next_versions[key] += 1
        assert log.housekeep().errors == ()
        if rng.random() < 0.3:
            log.close()
            if rng.random() < 0.5:
                store.clear()
            log = opened(disk, store, rng.choice([4096, 1 << 20]))
        for key in KEYS:
            assert [each.version for each in log.read_key(key)] == kept[key]
    # Move everything out of the active segment, and compact it.
    log.append_keyed([(b"end", b"x" * 2000)])
    log.append_keyed([(b"end", b"x" * 2000)])
    while log.housekeep().compaction is not None:
        pass
    found: dict[bytes, list[int]] = {key: [] for key in (*KEYS, b"end")}
    for record in log.read_versioned():
        found[record.key or b""].append(record.version)
    for key in KEYS:
        assert found[key] == sorted({*kept[key], *tombstones[key]})
    log.close()


def test_a_log_without_a_key_index_has_no_history_to_keep() -> None:
    with pytest.raises(ConfigError, match="key_index=True"):
        quorumlog.open(None, compaction=Compaction(keeps_history=True))
