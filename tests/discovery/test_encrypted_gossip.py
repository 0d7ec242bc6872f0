"""Encryption, labels and key rotation over real sockets on loopback."""

from dataclasses import replace
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from quorumlog._base.ports import MemberState
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.gossip import Gossip
from quorumlog.discovery.keyring import GossipKeys
from support.gossip_members import Start, alive_members, member_of
from support.key_files import write_key_file
from support.waiting import until

pytestmark = pytest.mark.both_loops

OLD, NEW = bytes(16), bytes([1]) * 32
BLUE, GREEN = (replace(GossipConfig.local(), label=label) for label in ("blue", "green"))
WATCHING = replace(GossipConfig.local(), key_check_interval_s=0.05)


async def test_member_with_unknown_primary_key_is_ignored(start: Start) -> None:
    one = await start("one", keys=GossipKeys([OLD]), config=BLUE)
    two = await start("two", one, keys=GossipKeys([NEW, OLD]), config=BLUE)
    three = await start("three", one, keys=GossipKeys([OLD]), config=BLUE)
    await until(lambda: alive_members(three) == {"one", "three"})
    await until(lambda: one.rejected["FOREIGN_PEER"] > 0)
    assert "two" not in alive_members(one)
    assert two.rejected_packets == 0


async def test_key_rotation_through_files_loses_no_member(start: Start, tmp_path: Path) -> None:
    paths = [tmp_path / f"{number}.json" for number in range(3)]
    nodes: list[Gossip] = []
    changes: list[tuple[str, MemberState]] = []
    rings = []
    for path in paths:
        write_key_file(path, OLD)
        rings.append(GossipKeys.load(str(path)))
        nodes.append(await start(path.stem, *nodes[:1], keys=rings[-1], config=WATCHING))
    await until(lambda: all(len(alive_members(node)) == 3 for node in nodes))
    for node in nodes:
        node.on_change(lambda member: changes.append((member.name, member.state)))
    for keys in ((OLD, NEW), (NEW, OLD), (NEW,)):
        for path, ring in zip(paths, rings, strict=True):
            write_key_file(path, *keys)
            await until(lambda ring=ring, keys=keys: ring.keys == keys)
    nodes[2].set_tags({"id": "2", "after": "yes"})
    await until(lambda: all(member_of(node, "2").tags.get("after") == "yes" for node in nodes))
    assert {state for _, state in changes} <= {MemberState.ALIVE, MemberState.SUSPECT}
    assert sum(node.rejected_packets for node in nodes) == 0
    await start("late", nodes[0], keys=GossipKeys([NEW]))
    await until(lambda: all("late" in alive_members(node) for node in nodes))


async def test_invalid_key_file_keeps_old_keys(start: Start, tmp_path: Path) -> None:
    path = tmp_path / "keys.json"
    write_key_file(path, OLD)
    ring = GossipKeys.load(str(path))
    await start("one", keys=ring, config=WATCHING)
    with capture_logs() as logs:
        path.write_text("[")
        await until(lambda: any(line["event"] == "gossip_keys_unusable" for line in logs))
    assert ring.keys == (OLD,)
    write_key_file(path, NEW)
    await until(lambda: ring.keys == (NEW,))


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ({"keys": GossipKeys([OLD])}, {}),
        ({}, {"keys": GossipKeys([OLD])}),
        ({"config": BLUE}, {"config": GREEN}),
        ({"config": BLUE}, {}),
    ],
)
async def test_member_with_other_key_or_label_is_counted_and_not_added(
    start: Start, ours: dict[str, object], theirs: dict[str, object]
) -> None:
    one = await start("one", **ours)
    two = await start("two", one, **theirs)
    await until(lambda: one.rejected["FOREIGN_PEER"] > 2)
    assert alive_members(one) == {"one"}
    assert alive_members(two) == {"two"}
    assert set(one.rejected) == {"FOREIGN_PEER"}
