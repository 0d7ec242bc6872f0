"""``quorumlog log`` with real files: output and exit codes."""

import json
from pathlib import Path

import pytest

import quorumlog
from cli.runner import Outcome, invoke
from quorumlog.log.segments.segment import DATA_START

FIRST = f"{1:020d}.log"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    path = tmp_path / "data"
    with quorumlog.open(path, segment_bytes=1024) as log:
        for number in range(20):
            log.append(b"value %d" % number, key=b"k", headers={"h": b"\xff"})
    return path


def run(*arguments: object) -> Outcome:
    return invoke(None, "log", *map(str, arguments))


def damage(path: Path, position: int) -> None:
    raw = bytearray(path.read_bytes())
    raw[position] ^= 1
    path.write_bytes(raw)


def test_verify_of_a_clean_log_succeeds(directory: Path) -> None:
    outcome = run("verify", directory)
    assert (outcome.code, outcome.err) == (0, "")
    assert "clean" in outcome.out
    assert "[0, 20)" in outcome.out


def test_verify_shows_damage_and_how_to_repair_it(directory: Path) -> None:
    damage(directory / FIRST, DATA_START + 90)
    outcome = run("verify", directory)
    assert outcome.code == 1
    assert f"{directory / FIRST} at byte {DATA_START}" in outcome.out
    assert "offsets [0, 1)" in outcome.out
    assert f"`quorumlog log repair {directory}`" in outcome.out


def test_verify_prints_json(directory: Path) -> None:
    damage(directory / FIRST, DATA_START + 90)
    document = json.loads(run("verify", directory, "--json").out)
    assert document["clean"] is False
    [log] = document["logs"]
    [finding] = log["findings"]
    assert (log["batches"], log["end_offset"], finding["severity"]) == (19, 20, "damage")
    assert (finding["offsets"], finding["position"]) == ([0, 1], DATA_START)


def test_an_open_log_can_be_verified_but_not_repaired(directory: Path) -> None:
    with quorumlog.open(directory) as log:
        log.append(b"more")
        outcome = run("verify", directory)
        assert (outcome.code, "in use" in outcome.out) == (0, True)
        refused = run("repair", directory, "--yes")
    assert refused.code == 1
    assert len(refused.error_lines) == 1
    assert "stop the process" in refused.err


def test_dump_prints_batches_and_records(directory: Path) -> None:
    outcome = run("dump", directory, "--from", 18)
    assert outcome.code == 0
    assert len(outcome.out.splitlines()) == 3
    records = run("dump", directory, "--records", "--from", 18).out.splitlines()
    assert [line.split("\t")[1] for line in records] == ["value 18", "value 19"]
    [line] = run("dump", directory, "--records", "--count", 1, "--json").out.splitlines()
    record = json.loads(line)
    assert (record["offset"], record["value"]) == (0, "value 0")
    assert record["headers"] == {"h_base64": "/w=="}


def test_dump_continues_after_damage(directory: Path) -> None:
    damage(directory / FIRST, DATA_START + 90)
    outcome = run("dump", directory, "--records", "--count", 2)
    assert outcome.code == 1
    lines = outcome.out.splitlines()
    assert lines[0].startswith("--- batches")
    assert lines[1].endswith("value 1")


def test_repair_shows_its_plan_and_repairs_with_yes(directory: Path) -> None:
    damage(directory / FIRST, DATA_START + 90)
    before = (directory / FIRST).read_bytes()
    outcome = run("repair", directory)
    assert outcome.code == 1
    assert "offsets [0, 1) are lost" in outcome.out
    assert f"`quorumlog log repair {directory} --yes`" in outcome.out
    assert (directory / FIRST).read_bytes() == before
    done = run("repair", directory, "--yes")
    assert (done.code, "the log has no errors now" in done.out) == (0, True)
    [kept] = directory.glob("removed-*")
    assert (kept / FIRST).read_bytes() == before
    assert run("verify", directory).code == 0
    assert "nothing to repair" in run("repair", directory).out
    with quorumlog.open(directory) as log:
        assert [record.offset for record in log.read()] == list(range(1, 20))
        assert log.append(b"next") == 20


@pytest.mark.parametrize("bytes_damaged", ["of a batch", "of all batches"])
def test_repair_names_a_missing_start_if_it_also_replaces_the_last_segment(
    directory: Path, bytes_damaged: str
) -> None:
    first, second, *_, last = sorted(directory.glob("*.log"))
    first.unlink()
    if bytes_damaged == "of a batch":
        damage(last, DATA_START + 90)
    else:
        last.write_bytes(last.read_bytes()[:DATA_START])
    start_offset = int(second.stem) - 1
    for options in ([], ["--yes"]):
        summary = run("repair", directory, *options).out.splitlines()[0]
        assert f"offsets [0, {start_offset}), [" in summary
    with quorumlog.open(directory) as log:
        assert next(iter(log.read())).offset == start_offset


def test_repair_reports_all_logs_if_one_is_in_use(directory: Path, tmp_path: Path) -> None:
    damage(directory / FIRST, DATA_START + 90)
    with quorumlog.open(tmp_path / "other") as log:
        log.append(b"value")
        outcome = run("repair", tmp_path, "--yes", "--json")
        text = run("repair", tmp_path).err
    assert outcome.code == 1
    repaired, open_one = json.loads(outcome.out)["logs"]
    assert (repaired["clean"], repaired["error"]) == (True, None)
    assert "stop the process" in open_one["error"]
    assert "failed: " in text


def test_repair_marks_a_partial_plan(directory: Path) -> None:
    (directory / f"{2:020d}.log").write_bytes(b"junk")
    planned = run("repair", directory).out
    assert "these repairs lose no records" in planned
    assert "are known afterwards" in planned
    [log] = json.loads(run("repair", directory, "--json").out)["logs"]
    assert log["partial"] is True
    assert run("repair", directory, "--yes").code == 0
    assert run("verify", directory).code == 0


def test_directory_names_with_invalid_utf_8_are_printed_with_escapes(
    directory: Path,
) -> None:
    (directory / "\udcff").write_bytes(b"")
    (directory / f"{99:020d}.log").mkdir()
    (directory / f"{1:020d}.index").unlink()
    (directory / f"{1:020d}.index").mkdir()
    outcome = run("verify", directory)
    assert (outcome.code, outcome.err) == (1, "")
    assert "\\udcff" in outcome.out
    refused = run("repair", directory, "--yes")
    assert refused.code == 1
    assert "cannot be opened" in refused.out
    (directory / f"{99:020d}.log").rmdir()
    assert run("repair", directory, "--yes").code == 0
    assert run("verify", directory).code == 0


def test_repair_prints_json(directory: Path) -> None:
    (directory / FIRST).unlink()
    document = json.loads(run("repair", directory, "--json").out)
    assert document["done"] is False
    assert document["logs"][0]["actions"][0]["lost_offsets"]
    document = json.loads(run("repair", directory, "--json", "--yes").out)
    assert document["logs"][0]["clean"] is True


def test_keys_open_encrypted_records(tmp_path: Path) -> None:
    from quorumlog.log.segments.key_ring import KeyRing

    keys, data = tmp_path / "keys.toml", tmp_path / "data"
    assert run("new-key", keys, "k1").code == 0
    with quorumlog.open(data, keys=KeyRing.load(str(keys))) as log:
        log.append(b"secret")
    outcome = run("dump", data, "--records")
    assert (outcome.code, "key" in outcome.out, "secret" in outcome.out) == (1, True, False)
    outcome = run("dump", data, "--records", "--keys", keys)
    assert (outcome.code, "secret" in outcome.out) == (0, True)
    assert "no keys were given" in run("verify", data).out
    assert "no keys were given" not in run("verify", data, "--keys", keys).out
    other = tmp_path / "other.toml"
    run("new-key", other, "k1")
    outcome = run("verify", data, "--keys", other)
    assert (outcome.code, "another key" in outcome.out, "log repair" in outcome.out) == (
        1,
        True,
        False,
    )


@pytest.mark.parametrize("command", ["verify", "dump", "repair"])
def test_a_directory_without_a_log_is_one_line_that_says_what_to_do(
    tmp_path: Path, command: str
) -> None:
    for path in (tmp_path, tmp_path / "missing"):
        outcome = run(command, path)
        assert outcome.code == 1
        assert len(outcome.error_lines) == 1
        assert "specify the directory of a log" in outcome.err


def test_new_key_adds_keys_with_unique_names(tmp_path: Path) -> None:
    path = tmp_path / "keys.toml"
    assert "new key one, active now" in run("new-key", path, "one").out
    assert run("new-key", path, "two").code == 0
    refused = run("new-key", path, "two")
    assert refused.code == 2
    assert "there is already a key 'two'" in refused.err
