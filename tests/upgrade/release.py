"""Extracts the data of an earlier release, and its source from the history of this repository."""

import io
import shutil
import subprocess
import tarfile
import tempfile
from pathlib import Path
from typing import Final
from unittest import mock

import pytest

RELEASE_0_1: Final = "c6cea4ed"
RELEASE_0_2: Final = "7de5bd52"
RELEASE_0_3: Final = "a40b4d6c"
RELEASE_0_4: Final = "8c5be8b2"
RELEASE_0_5: Final = "b1263493"
RELEASE_0_6: Final = "824d1d23"
RELEASE_0_7: Final = "67d5dfed"
RELEASE_0_8: Final = "cda8b605"
RELEASES: Final = {
    (0, 1): RELEASE_0_1,
    (0, 2): RELEASE_0_2,
    (0, 3): RELEASE_0_3,
    (0, 4): RELEASE_0_4,
    (0, 5): RELEASE_0_5,
    (0, 6): RELEASE_0_6,
    (0, 7): RELEASE_0_7,
    (0, 8): RELEASE_0_8,
}

DOWNGRADES: Final = [release for release in RELEASES if release >= (0, 8)]
"""The releases to which a cluster can be downgraded."""

REFUSALS: Final = {
    (0, 1): "Is a directory",
    (0, 2): "format 2",
    **dict.fromkeys([(0, 3), (0, 4), (0, 5)], "run release 0.6 or later"),
}
"""What the releases of earlier levels say about a directory on which this one has run."""

_PARTS: Final = ("src", "api", "log", "replication", "discovery", "tests/sim")
_ROOT: Final = Path(__file__).parents[2]


def accepting_older_nodes():
    """A block or a decorator in which the clients of this process use a node of any release. That
    is good enough to give it data."""
    never = mock.Mock(return_value=False)
    return mock.patch("quorumlog.client.routing.node_release.is_older_peer", never)


def level_of(release: str) -> str:
    """The feature level of a new cluster of ``release``. Not every release has its own."""
    return {"0.5": "0.4", "0.7": "0.6", "0.8": "0.6"}.get(release, release)


def extract_data(release: str, target: Path) -> None:
    """Extract the golden files that ``make_data.py`` has written with ``release``."""
    with tarfile.open(Path(__file__).parent / f"data-{release}.tar.xz") as archive:
        archive.extractall(target, filter="data")


def extract_source(commit: str, target: Path, *folders: str) -> None:
    """Extract these folders of ``commit``, or else all its files."""
    packed = subprocess.check_output(["git", "-C", str(_ROOT), "archive", commit, *folders])
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        archive.extractall(target, filter="tar")


def environment_of(commit: str | None) -> dict[str, str]:
    """The variables with which a Python process runs that release. None: this tree."""
    return {"PYTHONPATH": str(source_of(commit))} if commit else {}


def source_of(commit: str) -> Path:
    """Return the directory for ``PYTHONPATH``. If the history lacks ``commit``, the test is
    skipped.

    ``tests/sim`` of the release is in ``tests`` next to this directory.
    """
    target = _ROOT / ".cache" / f"source-{commit}"
    if not target.exists():
        if shutil.which("git") is None:
            pytest.skip(f"git is not installed, so the source of release {commit} is missing")
        target.parent.mkdir(exist_ok=True)
        # Several test processes may extract it at the same time. The first one renames its copy.
        with tempfile.TemporaryDirectory(dir=target.parent) as directory:
            try:
                extract_source(commit, Path(directory, "source"), *_PARTS)
            except subprocess.CalledProcessError:
                pytest.skip(f"the git history lacks release {commit}: use a complete clone")
            try:
                Path(f"{directory}/source").rename(target)
            except OSError:
                if not target.exists():
                    raise
    return target / "src"
