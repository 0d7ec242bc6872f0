"""A CI run adds the slow tests of changed packages to its share, within a budget."""

import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from fractions import Fraction
from pathlib import Path

import pytest

from support import changes
from support.changes import BUDGET_S, changed_folders, choose, estimate_s, folder_of
from support.shares import Share

TESTS = Path(__file__).parents[1]


@pytest.fixture
def commit(tmp_path, monkeypatch):
    """Commits files with the given numbers of new lines to a repository in ``tmp_path``."""
    if shutil.which("git") is None:
        pytest.skip("needs git")
    # A git hook that runs the tests passes on the location of its own repository.
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    changes.git(tmp_path, "init")

    def commit(files):
        for name, lines in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            with open(tmp_path / name, "a") as file:
                file.write("pass\n" * lines)
        author = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
        changes.git(tmp_path, "add", ".")
        changes.git(tmp_path, *author, "commit", "--allow-empty", "-m", "change")

    commit({})
    return commit


def ids_in(*folders, count=500):
    return [f"tests/{name}/test_a.py::test_b[{n}]" for name in folders for n in range(count)]


@pytest.mark.parametrize(
    ("path", "folders"),
    [
        ("src/quorumlog/server/http/routes/topics.py", {"http"}),
        ("log/log.py", {"log", "sim", "year", "upgrade"}),
        ("log/README.md", {"docs"}),
        ("tests/log/test_crash.py", {"log"}),
        ("deploy/Dockerfile", {"deploy"}),
    ],
)
def test_a_changed_file_selects_the_folders_that_test_it(tmp_path, commit, path, folders):
    commit({"src/quorumlog/cli/main.py": 1})
    commit({path: 1})
    assert set(changed_folders(tmp_path, "HEAD~1")) == folders


def test_a_binary_or_empty_file_counts_as_a_change(tmp_path, commit):
    (tmp_path / "deploy").mkdir()
    (tmp_path / "deploy" / "picture").write_bytes(b"\0\1")
    commit({"bench/__init__.py": 0})
    assert changed_folders(tmp_path, "HEAD~1") == {"deploy": 1, "bench": 1}


def test_without_a_base_only_recent_commits_count_and_older_ones_less(
    tmp_path, commit, monkeypatch
):
    monkeypatch.setattr(changes, "RECENT_COMMITS", 6)
    for files in [{"deploy/a": 9}, {"bench/a": 9}, {}, {}, {}, {}, {"examples/a": 9}]:
        commit(files)
    weights = changed_folders(tmp_path, None)
    assert set(weights) == {"bench", "examples"}
    assert weights["bench"] < weights["examples"]


def test_a_small_change_adds_all_tests_of_its_folder_and_no_others():
    tests = ids_in("cli", "http", count=20)
    assert choose(tests, {"cli": Fraction(1)}, "a") == set(ids_in("cli", count=20))
    assert choose(tests, {}, "a") == set()


def test_a_change_of_everything_fills_the_budget_and_does_not_exceed_it():
    folders = [path.name for path in TESTS.iterdir() if path.is_dir()]
    chosen = choose(ids_in(*folders, count=50), dict.fromkeys(folders, Fraction(1)), "a")
    assert 0.95 * BUDGET_S < sum(map(estimate_s, chosen)) <= BUDGET_S


def test_risk_and_the_size_of_the_change_divide_the_budget():
    weights = {"cli": Fraction(1), "http": Fraction(2), "log": Fraction(1)}
    counts = Counter(map(folder_of, choose(ids_in(*weights), weights, "a")))
    assert 0 < counts["cli"] < counts["http"] < counts["log"]


def test_the_choice_depends_on_the_commit_and_not_on_the_order_of_the_tests():
    tests, weights = ids_in("cli"), {"cli": Fraction(1)}
    assert choose(tests, weights, "a") == choose(reversed(tests), weights, "a")
    assert choose(tests, weights, "a") != choose(tests, weights, "b")


def test_the_tables_name_tests_that_exist():
    for start in changes._ESTIMATES_S:
        file, _, function = start.partition("::")
        assert (TESTS.parent / file).exists()
        assert not function or f"def {function}" in (TESTS.parent / file).read_text()
    for folders in changes._ALSO_TESTED_IN.values():
        assert {*folders} <= {folder_of(str(it.relative_to(TESTS))) for it in TESTS.glob("*/*")}


def run_pytest(directory, *options):
    plugins = ["-p", "support.shares", "-p", "xdist", "--import-mode=importlib"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "-q", "-rA", "--add-changed", *options],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(TESTS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )


@pytest.mark.long
def test_workers_run_the_added_tests_and_the_summary_counts_those_that_did_not_fit(
    tmp_path, commit
):
    source = "import pytest\n@pytest.mark.parametrize('n', range(200))\ndef test_b(n): ...\n"
    for folder in ("cli", "http"):
        (tmp_path / "tests" / folder).mkdir(parents=True)
        (tmp_path / "tests" / folder / "test_a.py").write_text(source)
    commit({})
    commit({"src/quorumlog/cli/main.py": 1})
    done = run_pytest(tmp_path, "--share=1/4", "--changed-since=HEAD~1", "-n", "2")
    assert done.returncode == 0, done.stdout
    ran = set(re.findall(r"PASSED (\S+)", done.stdout))
    due = set(filter(Share(1, 4).includes, ids_in("cli", "http", count=200)))
    assert due < ran
    assert set(map(folder_of, ran - due)) == {"cli"}
    omitted = set(ids_in("cli", count=200)) - ran
    assert f"cli: {len(ran - due)} added, {len(omitted)} did not fit" in done.stdout


@pytest.mark.long
def test_a_base_that_does_not_exist_is_refused(tmp_path, commit):
    done = run_pytest(tmp_path, "--share=1/4", "--changed-since=nowhere")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "nowhere" in done.stderr
