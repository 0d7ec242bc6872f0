"""Runs the tests of earlier releases against the present code: ``make compatibility``.

Further arguments go to pytest.
"""

import argparse
import gc
import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from compatibility.lists import Exclusions, edits, exclusions, expected_failures
from compatibility.plugin import CHECKS, Plan
from compatibility.product import Names, Source, public_paths
from compatibility.selection import REMOVED, RUNS, SAME, Selection
from compatibility.suite import Suite
from compatibility.tree import ROOT, convert, edit, shared_files
from support.shares import Share
from upgrade.release import RELEASES, extract_source

COMMITS: Final = {f"{major}.{minor}": it for (major, minor), it in reversed(RELEASES.items())}
"""The newest first. A test that several releases have runs with the newest of them."""

PRESENT: Final = "the present suite"

MAX_LOST_TESTS: Final = 30
"""The most tests of a release that one removed internal name may keep from running."""


def main() -> int:
    parser = argparse.ArgumentParser("compatibility", description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", choices=COMMITS, help="Run only the tests of this release.")
    parser.add_argument("--only", default="", help="Run only the tests whose id begins with this.")
    parser.add_argument("--share", type=Share.parse, default="1/1", metavar="K/N")
    parser.add_argument("--list", action="store_true", help="Only print the verdict on each test.")
    parser.add_argument(
        "--only-changed",
        action="store_true",
        help="Skip the tests that the present suite has unchanged.",
    )
    options, flags = parser.parse_known_args()
    gc.disable()  # collections would take as long as parsing the tests
    failed, found, unchanged = [], 0, set()
    with tempfile.TemporaryDirectory(prefix="quorumlog-") as directory:
        for selection in _selections(Path(directory)):
            release = selection.title
            if options.release not in (None, release):
                continue
            plan, verdicts = _plan(selection, options.only, options.share)
            found += len(verdicts)
            unchanged |= present_copies(verdicts)
            _print_verdicts(release, verdicts, options.list)
            has_passed = options.list or _passes(selection, plan, flags)
            if not (loses_few_tests(verdicts) and has_passed):
                failed.append(release)
            if release == options.release:
                break
        is_wanted = not (options.list or options.only_changed)
        if unchanged and is_wanted and not _copies_pass(unchanged, Path(directory), flags):
            failed.append(f"their tests in {PRESENT}")
    if not found:
        sys.exit(f"no test id begins with {options.only!r}: give a path such as tests/client/")
    if failed:
        sys.exit(f"failed releases: {', '.join(failed)}")
    return 0


def present_copies(verdicts: dict[str, str]) -> set[str]:
    """The ids of the present tests that run in place of released ones."""
    prefix = f"{SAME} {PRESENT}: "
    return {each.removeprefix(prefix) for each in verdicts.values() if each.startswith(prefix)}


def loses_few_tests(verdicts: dict[str, str]) -> bool:
    lost = Counter(each for each in verdicts.values() if each.startswith(REMOVED))
    excessive = {verdict: count for verdict, count in lost.items() if count > MAX_LOST_TESTS}
    for verdict, count in excessive.items():
        print(
            f"error: {count} tests {verdict}. Give its successor in "
            "tests/compatibility/edits.toml, or add the helper that uses it to SHARED in tree.py."
        )
    return not excessive


def _selections(directory: Path) -> Iterator[Selection]:
    shared, present = shared_files(), Source(ROOT)
    names = Names(present, present, set())
    later = [Selection(PRESENT, Suite(ROOT, shared), names, Exclusions())]
    for release, commit in COMMITS.items():
        tree = directory / release
        try:
            extract_source(commit, tree)
        except subprocess.CalledProcessError:
            sys.exit(f"the git history lacks release {release}: use a complete clone")
        names = Names(Source(tree), present, public_paths(release, tree))
        edit(tree, edits(release))
        convert(tree, shared)
        selection = Selection(release, Suite(tree, shared), names, exclusions(release), later)
        yield selection
        later = [*later, selection]


def _plan(selection: Selection, only: str, share: Share) -> tuple[Plan, dict[str, str]]:
    """Also returns the verdict on each test in the files of the share."""
    suite, failures = selection.suite, expected_failures(selection.title)
    plan = Plan(
        product=str(ROOT / "src" / "quorumlog"),
        tests=[],
        repeated_pages=[
            page
            for page, blocks in suite.pages.items()
            if any(blocks == other.suite.pages.get(page) for other in selection.later)
        ],
        expected_failures={test: it for test, it in failures.items() if test.startswith(only)},
        share=f"{share.number}/{share.count}",
    )
    tests = [test for test in suite.tests if test.startswith(only) and plan.needs_file_of(test)]
    verdicts = {test: verdict for test in tests if (verdict := selection.verdict(test))}
    return replace(plan, tests=[test for test in verdicts if verdicts[test] == RUNS]), verdicts


def _print_verdicts(release: str, verdicts: dict[str, str], each_test: bool) -> None:
    counts = Counter(each.partition(":")[0] for each in verdicts.values())
    print(f"Release {release}: {counts.pop(RUNS, 0)} of {len(verdicts)} test functions run")
    for reason, count in counts.most_common():
        print(f"{count:6} {reason}")
    if each_test:
        for test, verdict in verdicts.items():
            print(f"{release} {test}  {verdict}")
    sys.stdout.flush()


def _passes(selection: Selection, plan: Plan, flags: list[str]) -> bool:
    if not plan.tests and not any(map(plan.is_in_share, plan.expected_failures)):
        return True
    tree = selection.suite.tree
    selection.rewrite(plan.tests)
    plan.write(tree)
    files = sorted({test.partition("::")[0] for test in plan.tests})
    command = [sys.executable, "-m", "pytest", "-p", "compatibility.plugin", *flags, CHECKS, *files]
    # With the present tests in its path, a process could import a helper of the wrong release.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return subprocess.run(command, cwd=tree, env=environment).returncode == 0


def _copies_pass(tests: set[str], directory: Path, flags: list[str]) -> bool:
    print(f"{len(tests)} released test functions run unchanged in {PRESENT}", flush=True)
    arguments = directory / "unchanged"
    arguments.write_text("\n".join(sorted(tests)), "utf-8")
    command = [sys.executable, "-m", "pytest", *flags, f"@{arguments}"]
    # The flags may deselect them all.
    return subprocess.run(command, cwd=ROOT).returncode in (0, pytest.ExitCode.NO_TESTS_COLLECTED)


if __name__ == "__main__":
    sys.exit(main())
