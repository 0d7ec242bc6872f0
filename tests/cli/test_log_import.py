"""``quorumlog import`` with real files. ``tests/backups/test_log_import.py`` tests the result."""

import json
from pathlib import Path

import quorumlog
from cli.runner import Outcome, invoke


def run(*arguments: object) -> Outcome:
    return invoke(None, "import", *map(str, arguments))


def test_several_logs_are_imported_together(tmp_path: Path) -> None:
    for name in "ab":
        with quorumlog.open(tmp_path / name) as log:
            log.append(b"value")
    sources = tmp_path / "a", tmp_path / "b"
    target = "--data-dir", tmp_path / "node"
    for topics in (["a"], ["a", "a"], ["a", "b", "c"]):
        outcome = run(*sources, *(f"--topic={topic}" for topic in topics), *target)
        assert (outcome.code, "each DIR needs one --topic" in outcome.err) == (2, True)
    outcome = run(*sources, "--topic", "a", "--topic", "b", *target)
    assert "imported offsets [0, 1) as topic b" in outcome.out
    outcome = run(sources[0], "--topic", "c", "--data-dir", tmp_path / "other", "--json")
    (topic,) = json.loads(outcome.out)["topics"]
    assert topic == {"name": "c", "start_offset": 0, "end_offset": 1, "key_index": False}


def test_tables_are_imported_without_a_log(tmp_path: Path) -> None:
    with quorumlog.open_tables(tmp_path / "tables") as tables:
        tables.table("config").put("mode", b"fast")
    target = "--data-dir", tmp_path / "node"
    assert run(*target).code == 2
    assert "import it with --tables" in run(tmp_path / "tables", "--topic", "a", *target).err
    assert "imported table config" in run("--tables", tmp_path / "tables", *target).out
