"""The identity of a node is created once, and never changes."""

import json
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.errors import Corrupt, LogLocked, UnusableDirectory
from quorumlog.log.hard_state import HardState, HardStateFile
from quorumlog.replication.group_list import GroupList
from quorumlog.server.node.identity import Identity, IdentityFile, Proposal, Seat
from quorumlog.server.node.storage import DataDirectory
from quorumlog.types import NodeId, RaftGroupId, Term
from sim.disk import SimDisk, SimulatedCrash


def test_an_identity_is_loaded_unchanged(tmp_path: Path) -> None:
    file = IdentityFile(SystemDisk(), str(tmp_path))
    new = file.load_or_create()
    seats = (Seat(NodeId("a"), "one", "h:1"), Seat(new.node_id, "two", "h:2"))
    changed = Identity(new.node_id, "", seats, Proposal("c", NodeId("a"), seats), True)
    file.save(changed)
    assert IdentityFile(SystemDisk(), str(tmp_path)).load_or_create() == changed


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("last_change", range(1, 8))
def test_an_identity_that_a_process_has_loaded_is_durable(seed: int, last_change: int) -> None:
    """The previous process died while it wrote the identity. This one may have used it already."""
    disk = SimDisk(Random(seed))
    first = DataDirectory.open(disk, "data")
    disk.crash_before(last_change)
    with suppress(SimulatedCrash):
        first.save(replace(first.identity, cluster_id="c"))
    disk.kill()
    second = DataDirectory.open(disk, "data")
    disk.crash()
    assert DataDirectory.open(disk, "data").identity == second.identity


@pytest.mark.parametrize("content", [b"", b"{", b"{}", b'{"format": 2}', b"\xff\xfe"])
def test_a_damaged_identity_is_an_error_and_is_not_changed(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "node.json").write_bytes(content)
    with pytest.raises(Corrupt, match=r"node\.json.*nothing was changed\. Restore the file\. In a"):
        DataDirectory.open(SystemDisk(), str(tmp_path))
    assert (tmp_path / "node.json").read_bytes() == content


def test_data_without_an_identity_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "groups").mkdir()
    with pytest.raises(UnusableDirectory, match="its owner is unknown"):
        DataDirectory.open(SystemDisk(), str(tmp_path))


def test_a_new_node_does_not_use_the_directory_of_a_log_or_another_node(tmp_path: Path) -> None:
    with quorumlog.open(tmp_path / "log") as log:
        log.append(b"x")
    DataDirectory.open(SystemDisk(), str(tmp_path / "node")).release()
    for name in ("log", "node/groups", "node/groups/1"):
        with pytest.raises(UnusableDirectory, match="--data-dir"):
            DataDirectory.open(SystemDisk(), str(tmp_path / name))
    assert [path.name for path in (tmp_path / "node" / "groups").iterdir()] == []
    assert not (tmp_path / "log" / "node.json").exists()


def test_a_node_does_not_use_the_directory_of_a_replicated_state_machine(tmp_path: Path) -> None:
    DataDirectory.open(SystemDisk(), str(tmp_path), "a.").release()
    with pytest.raises(UnusableDirectory, match=r"member 'a' of a quorumlog\.Replicated"):
        DataDirectory.open(SystemDisk(), str(tmp_path))
    DataDirectory.open(SystemDisk(), str(tmp_path), "a.").release()


def test_only_one_process_can_use_a_directory(tmp_path: Path) -> None:
    first = DataDirectory.open(SystemDisk(), str(tmp_path))
    with pytest.raises(LogLocked, match="--data-dir"):
        DataDirectory.open(SystemDisk(), str(tmp_path))
    first.release()
    again = DataDirectory.open(SystemDisk(), str(tmp_path))
    assert again.identity == first.identity
    again.release()


def test_a_file_instead_of_the_directory_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("")
    with pytest.raises(UnusableDirectory, match="--data-dir"):
        DataDirectory.open(SystemDisk(), str(tmp_path / "data"))


def test_an_emptied_directory_gets_a_new_identity(tmp_path: Path) -> None:
    first = DataDirectory.open(SystemDisk(), str(tmp_path))
    old = replace(first.identity, cluster_id="c")
    first.save(old)
    first.release()
    shutil.rmtree(tmp_path)
    again = DataDirectory.open(SystemDisk(), str(tmp_path))
    assert again.identity.node_id != old.node_id
    assert again.identity.cluster_id == ""


def test_an_identity_without_logs_is_refused(tmp_path: Path) -> None:
    first = DataDirectory.open(SystemDisk(), str(tmp_path))
    first.save(replace(first.identity, cluster_id="c"))
    first.release()
    shutil.rmtree(tmp_path / "groups")
    for _ in range(2):
        with pytest.raises(UnusableDirectory, match="must not rejoin with its old id"):
            DataDirectory.open(SystemDisk(), str(tmp_path))


def test_a_new_directory_has_a_complete_group_list(tmp_path: Path) -> None:
    DataDirectory.open(SystemDisk(), str(tmp_path)).release()
    assert (tmp_path / "groups.list").exists()
    assert GroupList(SystemDisk(), str(tmp_path / "groups")).is_complete


def test_a_directory_of_an_older_release_gets_a_group_list(tmp_path: Path) -> None:
    directory = DataDirectory.open(SystemDisk(), str(tmp_path))
    directory.save(replace(directory.identity, cluster_id="c"))
    directory.release()
    (tmp_path / "groups.list").unlink()
    identity = json.loads((tmp_path / "node.json").read_text())
    del identity["lists_groups"]
    (tmp_path / "node.json").write_text(json.dumps(identity))
    (tmp_path / "groups" / "7").mkdir()
    file = HardStateFile(SystemDisk(), str(tmp_path / "groups" / "7" / "hard-state"))
    file.save(HardState(Term(5)))
    file.close()
    again = DataDirectory.open(SystemDisk(), str(tmp_path))
    again.release()
    assert again.identity.cluster_id == "c"
    listed = GroupList(SystemDisk(), str(tmp_path / "groups"))
    assert listed.is_complete
    assert (listed.term_bound(RaftGroupId(7)) or 0) > 5


def test_a_lost_group_list_is_marked_as_incomplete(tmp_path: Path) -> None:
    DataDirectory.open(SystemDisk(), str(tmp_path)).release()
    (tmp_path / "groups.list").unlink()
    for _ in range(2):
        DataDirectory.open(SystemDisk(), str(tmp_path)).release()
        listed = GroupList(SystemDisk(), str(tmp_path / "groups"))
        assert listed.groups() == []
        assert listed.may_have_lost(RaftGroupId(7))


def test_a_lost_group_stays_in_the_list_after_restarts(tmp_path: Path) -> None:
    DataDirectory.open(SystemDisk(), str(tmp_path)).release()
    GroupList(SystemDisk(), str(tmp_path / "groups")).cover(RaftGroupId(7), Term(3))
    for _ in range(2):
        DataDirectory.open(SystemDisk(), str(tmp_path)).release()
        listed = GroupList(SystemDisk(), str(tmp_path / "groups"))
        assert listed.groups() == [RaftGroupId(7)]
        assert listed.is_complete
