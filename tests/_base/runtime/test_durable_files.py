"""Replacing a file. The crash tests of the callers interrupt it at each step."""

import errno
import os
import stat
from pathlib import Path

import pytest

from quorumlog._base.runtime.durable_files import replace_file, replace_private_file
from quorumlog._base.runtime.system import SystemDisk


def replace_on_disk(path: Path, contents: bytes) -> None:
    replace_file(SystemDisk(), str(path), contents)


BOTH = pytest.mark.parametrize("replace", [replace_on_disk, replace_private_file])


@BOTH
def test_the_contents_are_synced_before_the_rename_and_the_directory_after_it(
    replace, tmp_path, monkeypatch
):
    path = tmp_path / "file"
    path.write_bytes(b"old")
    synced = []

    def sync(descriptor):
        status = os.fstat(descriptor)
        what = "directory" if stat.S_ISDIR(status.st_mode) else f"{status.st_size} bytes"
        synced.append((what, path.read_bytes()))

    for module in ("system", "durable_files"):
        monkeypatch.setattr(f"quorumlog._base.runtime.{module}.sync_descriptor", sync)
    monkeypatch.setattr(os, "fdatasync", sync, raising=False)
    replace(path, b"newer")
    assert synced == [("5 bytes", b"old"), ("directory", b"newer")]


@BOTH
def test_a_failure_leaves_the_old_file_and_no_draft(replace, tmp_path, monkeypatch):
    path = tmp_path / "file"
    path.write_bytes(b"old")

    def refuse(source, target):
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(os, "replace", refuse)
    with pytest.raises(OSError, match="no space"):
        replace(path, b"new")
    assert os.listdir(tmp_path) == ["file"]
    assert path.read_bytes() == b"old"


def test_nothing_remains_of_a_longer_draft_that_a_crash_left(tmp_path):
    (tmp_path / "file.new").write_bytes(b"a long draft")
    replace_on_disk(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"new"


def test_a_private_file_is_only_for_its_owner_unless_it_gets_permissions(tmp_path):
    replace_private_file(tmp_path / "key", b"secret")
    replace_private_file(tmp_path / "certificate", b"public", permissions=0o644)
    modes = {file.name: stat.S_IMODE(file.stat().st_mode) for file in tmp_path.iterdir()}
    assert modes == {"key": 0o600, "certificate": 0o644}


def test_a_private_file_can_be_written_where_permissions_cannot_be_changed(tmp_path, monkeypatch):
    def refuse(path, permissions):
        raise PermissionError(errno.EPERM, "not permitted")

    monkeypatch.setattr(os, "chmod", refuse)
    replace_private_file(tmp_path / "key", b"secret")
    assert (tmp_path / "key").read_bytes() == b"secret"
