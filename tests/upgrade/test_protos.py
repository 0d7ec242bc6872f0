"""buf builds the published .proto files, and compares them with those of the last release."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from upgrade.release import RELEASES, source_of

ROOT = Path(__file__).parents[2]
PROTOS = ROOT / "api/_pb"
BUF = shutil.which("buf", path=ROOT / ".cache/buf/bin") or shutil.which("buf")
HAS_FINDINGS = 100

pytestmark = [pytest.mark.long, pytest.mark.skipif(not BUF, reason="buf is not installed")]


def findings(folder, *arguments):
    """They have no line numbers, so those of two releases can be compared."""
    command = [BUF, *arguments, "--error-format=json"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode in (0, HAS_FINDINGS), done.stderr
    found = map(json.loads, (done.stdout + done.stderr).splitlines())
    return {(each.get("path"), each["type"], each["message"]) for each in found}


@pytest.fixture
def released(tmp_path):
    """The files of the last release, with what buf needs to build them."""
    folder = shutil.copytree(source_of(RELEASES[max(RELEASES)]).parent / "api/_pb", tmp_path / "pb")
    shutil.copytree(PROTOS / "quorumlog", folder / "quorumlog", dirs_exist_ok=True)
    shutil.copy(PROTOS / "buf.yaml", folder)
    return folder


def test_the_published_files_build():
    assert not findings(PROTOS, "build")


def test_nothing_breaks_the_code_generated_from_the_last_release(released):
    assert not findings(PROTOS, "breaking", "--against", released)


def test_a_renamed_call_would_be_found(released):
    plain = released / "plain.proto"
    plain.write_text(plain.read_text().replace("rpc Append(", "rpc Add("))
    found = findings(PROTOS, "breaking", "--against", released)
    assert [rule for _, rule, _ in found] == ["RPC_NO_DELETE"]


def test_only_released_names_break_the_rules_of_the_linter(released):
    assert sorted(findings(PROTOS, "lint") - findings(released, "lint")) == []
