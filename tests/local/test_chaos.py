"""Real processes share a directory while each kind of process is killed and suspended.

``make chaos SECONDS=120`` adds random faults, also during the recovery from the last one.
"""

import asyncio
import json
import os
import random
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM

import pytest

import quorumlog
from quorumlog.protocol.shared_directory import signature
from support.faults import directory_programs as programs
from support.shared_directories import is_served, released_afterwards
from support.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SECONDS = float(os.environ.get("CHAOS_SECONDS", "0"))
USERS = 3
FAULTS = [
    ("user", SIGKILL),
    ("user", SIGSTOP),
    ("node", SIGKILL),
    ("node", SIGSTOP),
    ("keeper", SIGSTOP),
    ("node", SIGKILL),  # while its keeper is suspended
    ("keeper", SIGKILL),
    ("node", SIGKILL),  # without a keeper
    ("group", SIGSTOP),
    ("group", SIGKILL),
    ("group", SIGTERM),
    ("all", SIGKILL),
]


class Processes:
    def __init__(self, directory, rng):
        self.data = directory / "data"
        self._directory = directory
        self._rng = rng
        self._users = []

    def start_users(self):
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        while len(self._users) < USERS:
            seed = str(self._rng.getrandbits(64))
            command = [sys.executable, "-m", programs.__name__, f"file:{self.data}", seed]
            with open(self._directory / f"{seed}.reports", "wb") as output:
                self._users.append(
                    subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, env=environment)
                )

    def reports(self):
        texts = (each.read_text() for each in self._directory.glob("*.reports"))
        return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]

    def wait_for_progress(self, after_s=0.0):
        since_s = time.monotonic() + after_s
        wait_for("progress", lambda: self._has_progress(since_s), 60)

    def _has_progress(self, since_s):
        self._check_users()
        return programs.has_progress(self.reports(), since_s)

    def _check_users(self):
        assert [each.poll() for each in self._users] == [None] * USERS

    def inject(self, target, number):
        """The test resumes only users. They have to resume the other processes."""
        print(target, number.name)
        self._check_users()
        user = self._rng.choice(self._users)
        if target != "user":
            self._signal_serving(target, number)
        elif number == SIGKILL:
            self._kill(user)
        else:
            user.send_signal(SIGSTOP)
            self.wait_for_progress(after_s=programs.TTL_S)
            user.send_signal(SIGCONT)
        if target == "all":
            self.close()
        self.start_users()

    def _signal_serving(self, target, number):
        node, group = wait_for("a node", lambda: is_served(self.data) and signature(self.data), 60)
        with suppress(ProcessLookupError, FileNotFoundError):  # an earlier fault has ended it
            process = parent_of(node) if target == "keeper" else node
            if os.getpgid(process) == group:  # an orphan has another parent
                os.kill(process if target in ("node", "keeper") else -group, number)

    def _kill(self, user):
        self._users.remove(user)
        with user:
            user.kill()

    def close(self):
        for user in list(self._users):
            self._kill(user)


def parent_of(process):
    return int(Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[1])


async def check(path, reports):
    async with quorumlog.connect_async(path) as client:
        await programs.check(client, reports, time.monotonic)


def test_events_locks_and_jobs_hold_while_processes_are_killed_and_suspended(tmp_path):
    rng = random.Random(1)
    processes = Processes(tmp_path, rng)
    with released_afterwards(processes.data):
        with closing(processes):
            processes.start_users()
            stop_s = time.monotonic() + SECONDS
            while time.monotonic() < stop_s:
                for fault in rng.choices(FAULTS, k=3):
                    processes.inject(*fault)
                    time.sleep(rng.uniform(0, 0.4))
                processes.wait_for_progress()
            for fault in FAULTS:
                processes.wait_for_progress()
                processes.inject(*fault)
            processes.wait_for_progress()
        reports = processes.reports()
        print(Counter(each[1] for each in reports))
        asyncio.run(check(processes.data, reports))
