"""Chooses the slow tests that a CI run adds to its share, because their packages have changed.

One push can change every package, so the added tests have a budget. It is counted in fixed
estimates, not in measured time: a commit selects the same tests on every machine.
"""

import hashlib
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Mapping
from fractions import Fraction
from pathlib import Path
from typing import Final

from support.packages import BROKER_PACKAGES
from support.risks import DATA_SAFETY

BUDGET_S: Final = 480
"""The estimated seconds of all added tests. Two workers need half of that."""

RECENT_COMMITS: Final = 100
"""Without a base, these commits count as the change. Few pushes have more."""

_ESTIMATES_S: Final = {
    "tests/year/test_year.py": 160,
    "tests/year/accidents/test_accidents.py::test_each_kind": 60,
    "tests/year/accidents/test_accidents.py::test_an_accident_of_real": 60,
    "tests/upgrade/rolling/": 50,
    "tests/sim/test_kafka.py": 35,
    "tests/sim/test_transactions.py": 35,
    "tests/backups/cluster/test_object_storage_commands.py": 30,
    "tests/server/tiering/test_with_s3.py": 30,
    "tests/docs/test_tutorial.py": 30,
    "tests/deploy/test_helm.py": 30,
    "tests/deploy/": 15,
    "tests/server/kafka/test_exactly_once.py": 60,
    "tests/server/kafka/test_franz_go.py": 60,
    "tests/server/kafka/test_librdkafka.py": 100,
    "tests/server/kafka/": 10,
    "tests/systems/": 15,
    "tests/year/": 8,
    "tests/cluster/": 8,
    "tests/sim/": 6,
    "tests/upgrade/": 6,
    "tests/outbox/": 1,
    "tests/projections/": 1,
    "": 4,
}
"""The seconds of a slow test, by the first entry that its id begins with. Correct an entry if the
added tests take much longer than the budget."""

_WINGS: Final = ("server", "_shared", "_base")
_BROKER_FOLDERS: Final = [name.removeprefix("server.") for name in BROKER_PACKAGES]

_ALSO_TESTED_IN: Final = {
    "log": ("sim", "year", "upgrade"),
    "replication": ("sim", "cluster", "year"),
    **dict.fromkeys(_BROKER_FOLDERS, ("broker", "sim", "cluster", "year", "upgrade")),
    "node": ("cluster", "year", "upgrade"),
    "backups": ("sim", "year"),
    "api": ("cluster", "upgrade"),
    "protocol": ("api", "client", "upgrade"),
    "client": ("sim", "cluster", "interruptions"),
    "tables": ("sim", "coordination"),
    "embedded": ("interruptions",),
    "eventstore": ("interruptions",),
    "runtime": ("interruptions", "systems"),
    "django": ("outbox",),
    "monitoring": ("node",),
}
"""The folders of tests that a package needs, beside the folder of its own name."""

_SAFETY_FACTOR: Final = 3


def git(root: Path, *arguments: str) -> str:
    """Return the output. Raises ``CalledProcessError``."""
    return subprocess.run(
        ["git", *arguments], cwd=root, check=True, capture_output=True, text=True
    ).stdout


def folder_of(path: str) -> str:
    """The package of a source file, or the folder of a test, without its wing."""
    parts = path.removeprefix("src/quorumlog/").removeprefix("tests/").split("/")
    return parts[1] if parts[0] in _WINGS else parts[0]


_SAFETY_FOLDERS: Final = {"year", *map(folder_of, DATA_SAFETY)}


def changed_folders(root: Path, base: str | None) -> dict[str, Fraction]:
    """Return the folders of tests that the commits after ``base`` affect, each with a weight.

    The weight grows with the logarithm of a commit's changed lines, so that a rewrite does not
    crowd out a small fix. Without a base, an older commit counts less, because an earlier run has
    probably seen it.
    """
    commits = [f"{base}..HEAD"] if base else [f"--max-count={RECENT_COMMITS}", "HEAD"]
    log = git(root, "log", "--numstat", "--no-renames", "--format=%x00", *commits, "--")
    weights: defaultdict[str, Fraction] = defaultdict(Fraction)
    for age, commit in enumerate(log.split("\0")[1:]):
        for folder, lines in _lines_by_folder(commit).items():
            weights[folder] += Fraction(lines.bit_length(), 1 if base else 1 + age // 5)
    return weights


def _lines_by_folder(numstat: str) -> dict[str, int]:
    lines: defaultdict[str, int] = defaultdict(int)
    for row in filter(None, numstat.splitlines()):
        added, deleted, path = row.split("\t")
        # Git counts no lines of a binary file.
        count = 1 if added == "-" else max(1, int(added) + int(deleted))
        folder = "docs" if path.endswith(".md") else folder_of(path)
        others = () if path.startswith("tests/") else _ALSO_TESTED_IN.get(folder, ())
        for name in {folder, *others}:
            lines[name] += count
    return lines


def estimate_s(test_id: str) -> int:
    return next(seconds for start, seconds in _ESTIMATES_S.items() if test_id.startswith(start))


def choose(
    test_ids: Iterable[str], weights: Mapping[str, Fraction], commit: str, budget_s: int = BUDGET_S
) -> set[str]:
    """Return the tests of changed folders that fit into the budget.

    The folders share the budget by their weights, and tests of data safety get a larger part. The
    commit shuffles each folder, so that successive runs add different tests.
    """
    spent_s: defaultdict[str, int] = defaultdict(int)
    queue: list[tuple[Fraction, str]] = []
    for test in sorted(test_ids, key=lambda it: hashlib.sha256((commit + it).encode()).digest()):
        folder = folder_of(test)
        if folder in weights:
            spent_s[folder] += estimate_s(test)
            factor = _SAFETY_FACTOR if folder in _SAFETY_FOLDERS else 1
            queue.append((spent_s[folder] / (factor * weights[folder]), test))
    chosen = set()
    for _, test in sorted(queue):
        if estimate_s(test) <= budget_s:
            budget_s -= estimate_s(test)
            chosen.add(test)
    return chosen
