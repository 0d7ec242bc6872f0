"""Restores and imports of logs that have key files of their own."""

import hashlib
from datetime import date
from pathlib import Path

import pytest
from click.testing import CliRunner

import quorumlog
from quorumlog.backups import back_up_node, restore_node, restore_partition
from quorumlog.cli.main import cli
from quorumlog.errors import ConfigError, KeyMissing, NotFound, WrongKey
from quorumlog.log.segments.key_ring import KeyRing, write_new_key
from quorumlog.server.node.node import Node
from support.local_nodes import client_of, config_in, produce, read_all, until_alive

DAY = date(2026, 12, 1)


def key_file(path: Path, name: str = "2026-12-01") -> str:
    """Release 0.2 named each key after its day."""
    write_new_key(path, name, DAY)
    return str(path)


def checksums(directory: Path) -> dict[Path, bytes]:
    files = filter(Path.is_file, directory.rglob("*"))
    return {each: hashlib.sha256(each.read_bytes()).digest() for each in files}


@pytest.mark.slow
async def test_nodes_with_different_keys_of_one_name_are_restored_under_the_last_file(tmp_path):
    a, b = key_file(tmp_path / "a.toml"), key_file(tmp_path / "b.toml")
    backups = [tmp_path / "backups/a", tmp_path / "backups/b"]
    async with Node(config_in(tmp_path / "a", keys=a)) as first:
        joining = {"join": (first.gossip_address,), "bootstrap_expect": 0}
        async with (
            Node(config_in(tmp_path / "b", keys=b, **joining)),
            quorumlog.AsyncClient(first.address) as client,
        ):
            await until_alive(client, 2)
            await client.create_topic("events", partitions=2, replicas=1)
            await produce(client, "events", 0, 100)
            expected = await read_all(client, "events")
            for backup in backups:
                back_up_node(tmp_path / backup.name, backup)
    before, other = checksums(tmp_path / "backups"), key_file(tmp_path / "other.toml", "other")
    for keys, error, message in [
        (None, KeyMissing, "no key file was given"),
        (a, WrongKey, r"backups/b/.* another key than '2026-12-01' in key file .*a\.toml"),
        (other, KeyMissing, r"not in key file .*other\.toml"),
        ([a, tmp_path / "none.toml"], ConfigError, r"no key file .*none\.toml"),
        ([a, b, KeyRing("", {})], ConfigError, "key ring 3 has no active key"),
    ]:
        with pytest.raises(error, match=message):
            restore_node(backups, tmp_path / "new", keys=keys)
        assert not list(tmp_path.glob("new*"))
    for last, keys in enumerate(([a, b], [b, a, other])):
        flags = [word for file in keys for word in ("--keys", file)]
        new = tmp_path / f"new-{last}"
        result = CliRunner().invoke(cli, ["restore", *map(str, backups), str(new), *flags])
        assert f"--keys {keys[-1]}`" in result.output
        async with client_of(new, keys=keys[-1]) as client:
            assert await read_all(client, "events") == expected
    assert checksums(tmp_path / "backups") == before


@pytest.mark.long
async def test_the_missing_key_of_an_older_segment_is_found_by_the_restore(tmp_path):
    keys = tmp_path / "keys.toml"
    for name in ("old", "new"):
        async with client_of(tmp_path / "old", keys=key_file(keys, name)) as client:
            if name == "old":
                await client.create_topic("events", partitions=1)
            await produce(client, "events", 0, 5)
    backup = tmp_path / "backup"
    back_up_node(tmp_path / "old", backup)
    only_new = KeyRing("new", {"new": KeyRing.load(keys).key("new")})
    with pytest.raises(KeyMissing, match="key 'old'"):
        restore_node([backup], tmp_path / "new", keys=only_new)
    restore_node([backup], tmp_path / "new", keys=only_new, allow_missing=True)

    with pytest.raises(NotFound, match="add --keys"):
        restore_partition(backup, "events/0", tmp_path / "log")
    other = key_file(tmp_path / "other.toml", "new")
    with pytest.raises(KeyMissing, match=r"other\.toml"):
        restore_partition(backup, "events/0", tmp_path / "log", keys=other)
    restore_partition(backup, "events/0", tmp_path / "log", keys=[keys, other])
    with quorumlog.open(tmp_path / "log", keys=other) as log:
        assert len(list(log.read())) == 10


@pytest.mark.long
async def test_logs_with_different_keys_of_one_name_are_imported_under_the_last_file(tmp_path):
    files = {name: key_file(tmp_path / f"{name}.toml") for name in "ab"}
    values = [bytes([number]) * 5000 for number in range(40)]
    for name, file in files.items():
        with quorumlog.open(tmp_path / name, keys=file, segment_bytes=65536, key_index=True) as log:
            for value in values:
                log.append(value, key=b"k")
    logs = {name: tmp_path / name for name in files}
    with pytest.raises(WrongKey, match=r"/a/.* in key file .*b\.toml"):
        quorumlog.import_logs(logs, tmp_path / "new", keys=files["b"])
    quorumlog.import_logs(logs, tmp_path / "new", keys=[*files.values()])
    async with client_of(tmp_path / "new", keys=files["b"]) as client:
        for name in files:
            assert [*(await read_all(client, name)).values()] == values
