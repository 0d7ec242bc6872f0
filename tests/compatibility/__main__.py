"""Runs the public tests of earlier releases against the present code: ``make compatibility``.

Further arguments go to pytest.
"""

import argparse
import gc
import os
import subprocess
import sys
import tempfile
import tomllib
from collections import Counter
from pathlib import Path
from typing import Final

from compatibility.plugin import CHECKS, Plan
from compatibility.public_names import PublicNames
from compatibility.selection import Selection
from compatibility.tree import ROOT, convert
from support.shares import Share
from upgrade.release import RELEASES, extract_source

COMMITS: Final = {
    f"{major}.{minor}": commit
    for (major, minor), commit in reversed(RELEASES.items())
    if (major, minor) >= (0, 4)
}
"""The newest first. A test that several releases have runs with the newest of them."""

_REPEATED: Final = "the same in a later release"
_LISTS: Final = tomllib.loads(Path(__file__).with_name("expected_failures.toml").read_text("utf-8"))


class Planner:
    """Plans the releases from the newest to the oldest, and remembers their tests."""

    def __init__(self, share: Share) -> None:
        self._share = share
        self._fingerprints: set[bytes] = set()
        self._pages: dict[str, list[str]] = {}

    def prepare(self, release: str, tree: Path) -> tuple[Plan, dict[str, str]]:
        """Convert the files of a release. Also returns the reason for each omitted test."""
        selection = Selection(tree, PublicNames(release, tree))
        selected, omitted = {}, {}
        for name, test in selection.tests():
            if isinstance(test, str):
                omitted[name] = test
            elif name in _LISTS["races"]:
                omitted[name] = f"depends on a race: {_LISTS['races'][name]}"
            elif (fingerprint := selection.fingerprint(test)) in self._fingerprints:
                omitted[name] = _REPEATED
            else:
                selected[name] = fingerprint
        pages = selection.pages
        plan = Plan(
            product=str(ROOT / "src" / "quorumlog"),
            tests=list(selected),
            repeated_pages=[page for page in pages if pages[page] == self._pages.get(page)],
            expected_failures=_expected_failures()[release],
            share=f"{self._share.number}/{self._share.count}",
        )
        self._fingerprints.update(selected.values())
        self._pages = pages
        convert(selection)
        plan.write(tree)
        return plan, omitted


def main() -> int:
    parser = argparse.ArgumentParser("compatibility", description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", choices=COMMITS, help="Run only the part of this release.")
    parser.add_argument("--share", type=Share.parse, default="1/1", metavar="K/N")
    parser.add_argument("--list", action="store_true", help="Only print the verdict on each test.")
    options, flags = parser.parse_known_args()
    gc.disable()  # collections would take as long as parsing the tests
    (ROOT / ".cache").mkdir(exist_ok=True)
    planner, has_failed = Planner(options.share), False
    for release, commit in COMMITS.items():
        with tempfile.TemporaryDirectory(prefix=f"quorumlog-{release}-") as directory:
            try:
                extract_source(commit, Path(directory))
            except subprocess.CalledProcessError:
                sys.exit(f"the git history lacks release {release}: use a complete clone")
            plan, omitted = planner.prepare(release, Path(directory))
            if options.release not in (None, release):
                continue
            _print_counts(release, plan, omitted)
            if options.list:
                for name, verdict in (dict.fromkeys(plan.tests, "selected") | omitted).items():
                    print(f"{release} {name}  {verdict}")
            else:
                has_failed |= not _passes(Path(directory), plan, flags)
        if release == options.release:
            break
    return int(has_failed)


def _expected_failures() -> dict[str, dict[str, dict[str, str]]]:
    by_release: dict[str, dict[str, dict[str, str]]] = {release: {} for release in COMMITS}
    for entry in _LISTS["failure"]:
        for test, error in entry["tests"].items():
            release, _, name = test.partition(" ")
            by_release[release][name] = {"error": error, "reason": entry["reason"]}
    return by_release


def _print_counts(release: str, plan: Plan, omitted: dict[str, str]) -> None:
    print(f"Release {release}: {len(plan.tests)} test functions selected, {len(omitted)} omitted")
    for reason, count in Counter(each.partition(":")[0] for each in omitted.values()).most_common():
        print(f"{count:6}  {reason}", flush=True)


def _passes(tree: Path, plan: Plan, flags: list[str]) -> bool:
    files = plan.files()
    command = [sys.executable, "-m", "pytest", "-p", "compatibility.plugin", *flags, CHECKS, *files]
    # With the present tests in its path, a process could import a helper of the wrong release.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return subprocess.run(command, cwd=tree, env=environment).returncode == 0


if __name__ == "__main__":
    sys.exit(main())
