"""An earlier release and this one open the same embedded log in turn, and find the same records."""

import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any, Final
from zlib import crc32

import pytest

from quorumlog.errors import UnusableDirectory
from quorumlog.log.following.follower import FollowedLog
from sim.disk import SimDisk
from upgrade import log_sessions
from upgrade.log_sessions import DIRECTORY, Clock, Files, disk_with
from upgrade.release import (
    RELEASE_0_1,
    RELEASE_0_8,
    source_of,
)

START: Final = int(os.environ.get("UPGRADE_START", "0"))
SEEDS: Final = int(os.environ.get("UPGRADE_SEEDS", "50"))
SESSIONS: Final = 5


class EarlierRelease:
    """A process with the code of a release that calls the functions of ``log_sessions``."""

    def __init__(self, commit: str) -> None:
        source = source_of(commit)
        environment = {**os.environ, "PYTHONPATH": f"{source}:{source.parent / 'tests'}"}
        self._process = subprocess.Popen(
            [sys.executable, str(Path(log_sessions.__file__))],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
        )

    def call(self, function: str, files: Files, *arguments: int) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        pickle.dump((function, files, *arguments), self._process.stdin)
        self._process.stdin.flush()
        return pickle.load(self._process.stdout)

    def close(self) -> None:
        self._process.communicate()


@pytest.fixture(
    params=[
        pytest.param(RELEASE_0_1, id="0.1", marks=pytest.mark.slow),
        pytest.param(RELEASE_0_8, id="0.8"),
    ]
)
def earlier(request: pytest.FixtureRequest) -> Iterator[EarlierRelease]:
    release = EarlierRelease(request.param)
    yield release
    release.close()


def disk_of_this_release(files: Files, seed: int) -> SimDisk:
    """Return a disk with ``files``. Files that did not change keep their modification time."""
    disk = disk_with(files, seed)
    for name, content in files.items():
        disk.inode(f"{DIRECTORY}/{name}").changed = crc32(content)
    return disk


def check_sessions(earlier: EarlierRelease, seed: int) -> None:
    """Run sessions of one log, all with the earlier release, or each with one of the two.

    After each session, both releases must find the same records.
    """
    rng = Random(~seed)
    files: Files = {}
    share_of_this_release = rng.choice((0.0, 0.5))
    for session in range(SESSIONS):
        if session and rng.random() < share_of_this_release:
            files = log_sessions.run_session(disk_of_this_release(files, seed), seed, session)
        else:
            files = earlier.call("run_session", files, seed, session)
        if files and rng.random() < 0.2:
            if share_of_this_release:
                files = log_sessions.damage_and_repair(
                    disk_of_this_release(files, seed), seed, session
                )
            else:
                files = earlier.call("damage_and_repair", files, seed, session)
        expected = earlier.call("read_log", files, seed)
        assert log_sessions.read_log(disk_of_this_release(files, seed), seed) == expected
        try:
            follower = FollowedLog(
                disk_of_this_release(files, seed),
                DIRECTORY,
                Clock(0.0),
                log_sessions.keys_of(seed, Random(0)),
            )
        except UnusableDirectory:
            # The first segment is incomplete.
            assert not expected[2]
        else:
            assert follower.end_offset <= expected[1]
            follower.close()


@pytest.mark.long
def test_both_releases_can_use_the_same_log_in_turn(earlier: EarlierRelease) -> None:
    """``UPGRADE_SEEDS=5000`` runs more seeds, beginning with ``UPGRADE_START``."""
    for seed in range(START, START + SEEDS):
        try:
            check_sessions(earlier, seed)
        except Exception as error:
            error.add_note(f"UPGRADE_START={seed} UPGRADE_SEEDS=1")
            raise
