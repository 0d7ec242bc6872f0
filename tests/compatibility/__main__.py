"""Runs the programs of earlier releases against the present code: ``make compatibility``.

These are the tests of the last release, and the programs in ``frozen`` for older ones.
Further arguments go to pytest.
"""

import argparse
import gc
import os
import subprocess
import sys
import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from compatibility.lists import edits, exclusions, expected_failures
from compatibility.plugin import CHECKS, Plan
from compatibility.product import Names, Source, public_paths
from compatibility.releases import COMMITS, LAST, ROOT
from compatibility.selection import REMOVED, RUNS, SAME, Selection
from compatibility.suite import Suite
from compatibility.tree import convert, edit, shared_files
from support.shares import Share
from upgrade.release import extract_source

FROZEN: Final = [
    f"tests/compatibility/frozen/{name}.py" for name in ("once_broken", "manuals", "examples")
]

MAX_LOST_TESTS: Final = 30
"""The most tests of a release that one removed internal name may keep from running."""


def main() -> int:
    parser = argparse.ArgumentParser("compatibility", description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", choices=COMMITS, help="Run only the programs of this release.")
    parser.add_argument("--only", default="", help="Run only released tests with this prefix.")
    parser.add_argument("--share", type=Share.parse, default="1/1", metavar="K/N")
    parser.add_argument("--list", action="store_true", help="Only print the verdict on each test.")
    parser.add_argument(
        "--only-changed",
        action="store_true",
        help="Skip the tests that the present suite has unchanged.",
    )
    options, flags = parser.parse_known_args()
    gc.disable()  # collections would take as long as parsing the tests
    failed = []
    if options.release in (None, LAST):
        with tempfile.TemporaryDirectory(prefix="quorumlog-") as directory:
            failed += _run_last_release(Path(directory), options, flags)
    if options.release != LAST and not (options.only or options.list):
        print("The frozen programs of older releases", flush=True)
        chosen = ["-k", options.release.replace(".", "_")] if options.release else []
        share = f"--share={options.share.number}/{options.share.count}"
        if not _pass_here([*flags, *chosen, share, *FROZEN]):
            failed.append("the frozen programs")
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")
    return 0


def _run_last_release(directory: Path, options: argparse.Namespace, flags: list[str]) -> list[str]:
    """Returns the parts that have failed."""
    selection = _selection(directory / LAST)
    plan, verdicts = _plan(selection, options.only, options.share)
    if not verdicts:
        sys.exit(f"no test id begins with {options.only!r}: give a path such as tests/client/")
    _print_verdicts(verdicts, options.list)
    has_passed = options.list or _passes(selection, plan, flags)
    failed = [] if loses_few_tests(verdicts) and has_passed else [f"the tests of release {LAST}"]
    copies = {it.removeprefix(f"{SAME}: ") for it in verdicts.values() if it.startswith(SAME)}
    if copies and not (options.list or options.only_changed):
        print(f"{len(copies)} released test functions run in the present suite", flush=True)
        arguments = directory / "unchanged"
        arguments.write_text("\n".join(sorted(copies)), "utf-8")
        if not _pass_here([*flags, f"@{arguments}"]):
            failed.append("their copies in the present suite")
    return failed


def loses_few_tests(verdicts: dict[str, str]) -> bool:
    lost = Counter(each for each in verdicts.values() if each.startswith(REMOVED))
    excessive = {verdict: count for verdict, count in lost.items() if count > MAX_LOST_TESTS}
    for verdict, count in excessive.items():
        print(
            f"error: {count} tests {verdict}. Give its successor in "
            "tests/compatibility/edits.toml, or add the helper that uses it to SHARED in tree.py."
        )
    return not excessive


def _selection(tree: Path) -> Selection:
    try:
        extract_source(COMMITS[LAST], tree)
    except subprocess.CalledProcessError:
        sys.exit(f"the git history lacks release {LAST}: use a complete clone")
    names, shared = Names(Source(tree), Source(ROOT), public_paths(LAST, tree)), shared_files()
    edit(tree, edits())
    convert(tree, shared)
    return Selection(Suite(tree, shared), Suite(ROOT, shared), names, exclusions())


def _plan(selection: Selection, only: str, share: Share) -> tuple[Plan, dict[str, str]]:
    """Also returns the verdict on each test in the files of the share."""
    suite, failures = selection.suite, expected_failures()
    plan = Plan(
        product=str(ROOT / "src" / "quorumlog"),
        tests=[],
        repeated_pages=[
            page
            for page, blocks in suite.pages.items()
            if blocks == selection.present.pages.get(page)
        ],
        expected_failures={test: it for test, it in failures.items() if test.startswith(only)},
        share=f"{share.number}/{share.count}",
    )
    tests = [test for test in suite.tests if test.startswith(only) and plan.needs_file_of(test)]
    verdicts = {test: verdict for test in tests if (verdict := selection.verdict(test))}
    return replace(plan, tests=[test for test in verdicts if verdicts[test] == RUNS]), verdicts


def _print_verdicts(verdicts: dict[str, str], each_test: bool) -> None:
    counts = Counter(each.partition(":")[0] for each in verdicts.values())
    print(f"Release {LAST}: {counts.pop(RUNS, 0)} of {len(verdicts)} test functions run")
    for reason, count in counts.most_common():
        print(f"{count:6} {reason}")
    if each_test:
        for test, verdict in verdicts.items():
            print(f"{test}  {verdict}")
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


def _pass_here(arguments: list[str]) -> bool:
    result = subprocess.run([sys.executable, "-m", "pytest", *arguments], cwd=ROOT)
    # The flags may deselect all tests.
    return result.returncode in (0, pytest.ExitCode.NO_TESTS_COLLECTED)


if __name__ == "__main__":
    sys.exit(main())
