"""An import is whole or has not begun, and the advice in its errors works when it is followed."""

import gzip
import json
import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from cli.records.test_files import cli, client, directory, stored  # noqa: F401  # fixtures
from quorumlog.cli.files.importing import sample
from quorumlog.cli.records import file_import, import_run
from quorumlog.errors import OutcomeUnknown
from quorumlog.types import MAX_RECORD_BYTES, RecordData

pytestmark = [pytest.mark.cluster, pytest.mark.long]


class Topic:
    """A new topic, so that its table of message ids does not exist yet."""

    def __init__(self, connection, name):
        self.client, self.name = connection, name
        connection.create_topic(name)

    def load(self, *arguments, stdin=b""):
        return cli("produce", self.name, *arguments, stdin=stdin)

    def values(self):
        return [json.loads(record.value) for record in stored(self.client, self.name)]

    def numbers(self):
        return [value["n"] for value in self.values()]

    def is_untouched(self):
        names = [each.name for each in self.client.list_topics() if each.name.endswith(self.name)]
        return names == [self.name] and not self.values()


@pytest.fixture
def topic(client, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(file_import, "TRANSACTION_BYTES", 200)
    return Topic(client, tmp_path.name)


def lines(numbers):
    return "".join(f'{{"n":{n},"at":"2024-01-01T00:00Z"}}\n' for n in numbers)


def write(name, text):
    Path(name).write_text(text)


def append(name, text):
    with open(name, "a") as file:
        file.write(text)


def interrupted(topic, commits, *arguments):
    """Run a command that loses the answer to one of its transactions."""
    commit, calls = file_import.FileImport._commit, []

    async def failing(*given, **named):
        await commit(*given, **named)
        calls.append(None)
        if len(calls) == commits:
            raise OutcomeUnknown("lost")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(file_import.FileImport, "_commit", failing)
        assert "running the command again resumes" in topic.load(*arguments).err


def advised_skip(outcome):
    assert outcome.code == 1
    return re.findall(r"--skip-records \d+", outcome.err)[0].split()


def advised_command(outcome):
    return shlex.split(re.search("import them with: quorumlog (.*)", outcome.err)[1])


TIMED = ("--time-field", "at")
SKIP = ("--last-line", "skip")
IMPORT = ("--last-line", "import")
BAD_LINES = {
    "not JSON": "{]\n",
    "no time": '{"n":0,"at":"soon"}\n',
    "too large": json.dumps({"at": "2024-01-01T00:00Z", "n": "x" * MAX_RECORD_BYTES}) + "\n",
}


@pytest.mark.parametrize("resume", ["--resume", "--no-resume"])
@pytest.mark.parametrize("kind", BAD_LINES)
def test_a_bad_row_in_the_last_file_stops_all_until_it_is_set_aside(topic, kind, resume):
    write("a.jsonl", lines(range(10)))
    write("b.jsonl", lines(range(10, 20)) + BAD_LINES[kind] + lines([20]))
    command = "a.jsonl", "b.jsonl", *TIMED, resume
    refused = topic.load(*command)
    assert (refused.code, topic.is_untouched()) == (1, True)
    assert re.search("b.jsonl: line 11.*--store-rejects FILE", refused.err)
    assert "1 row set aside in bad" in topic.load(*command, "--store-rejects", "bad").out
    assert topic.numbers() == list(range(21))
    assert Path("bad").read_text() == BAD_LINES[kind]


@pytest.mark.parametrize("member", ['"partition":1', f'"event_time_ms":{10**18}'])
def test_what_only_the_topic_would_refuse_is_found_first(topic, member):
    write("a.json", '{"value":"1"}\n' * 100 + f'{{"value":"2",{member}}}\n')
    assert topic.load("a.json", "--input", "json").code == 1
    assert topic.is_untouched()


def test_plain_lines_are_checked_and_set_aside_with_their_keys(topic):
    bad = "none\nk=" + "x" * MAX_RECORD_BYTES + "\n"
    write("a.txt", "k=1\n" + bad + "k=2\n")
    assert topic.load("a.txt", "--key-sep", "=", "--resume").code == 1
    assert topic.is_untouched()
    outcome = topic.load("a.txt", "--key-sep", "=", "--store-rejects", "bad")
    assert Path("bad").read_text() == bad
    write("bad", "k=3\n")
    cli(*advised_command(outcome))
    assert topic.values() == [1, 2, 3]


def test_corrected_rejects_of_parquet_are_json_lines(topic):
    import pyarrow as pa
    import pyarrow.parquet as pq

    os.makedirs("d/shop=a")
    pq.write_table(pa.table({"n": [1, 2], "at": ["2024-01-01T00:00Z", None]}), "d/shop=a/0.parquet")
    outcome = topic.load("d", *TIMED, "--key-field", "shop", "--store-rejects", "bad")
    write("bad", Path("bad").read_text().replace("null", '"2024-01-01T00:00Z"'))
    cli(*advised_command(outcome))
    found = {(each.key, each.event_time_ms) for each in stored(topic.client, topic.name)}
    assert (topic.numbers(), len(found)) == ([1, 2], 1)


def test_a_row_of_parquet_that_is_too_large_to_copy_is_named_among_the_rejects(topic):
    import pyarrow as pa
    import pyarrow.parquet as pq

    pq.write_table(pa.table({"n": ["x" * 49 * 2**20]}), "a.parquet")
    part("b.parquet", [1])
    outcome = topic.load("a.parquet", "b.parquet", "--store-rejects", "bad")
    assert Path("bad").read_text().startswith("row 1 of the Parquet file")
    assert cli(*advised_command(outcome)).code == 1
    assert topic.numbers() == [1]


def test_an_import_into_a_table_creates_no_other_table(topic):
    topic.client.table("settings").put("k", b"v")
    write("a.jsonl", lines([1]))
    assert "is a table" in cli("produce", "settings", "a.jsonl", *TIMED).err
    assert sum(each.name.endswith("settings") for each in topic.client.list_topics()) == 1


def test_json_from_a_pipe_is_checked_with_resume(topic):
    piped = (lines(range(20)) + '{"n":').encode()
    assert topic.load(*TIMED, "--resume", stdin=piped).code == 1
    assert topic.load(*TIMED, stdin=gzip.compress(piped)).code == 1
    assert topic.is_untouched()


def test_a_file_that_is_replaced_after_the_check_is_appended_as_checked(topic, monkeypatch):
    write("a.jsonl", lines(range(20)))
    monkeypatch.setattr(import_run, "set_aside", lambda *_: write("a.jsonl", "{]\n" * 300))
    assert topic.load("a.jsonl", *TIMED).code == 0
    assert topic.numbers() == list(range(20))


@pytest.mark.parametrize("grows", [True, False])
def test_a_file_may_grow_during_the_check_but_not_change(topic, monkeypatch, grows):
    write("a.jsonl", lines(range(5)))
    read = import_run.read

    def changing(*arguments):
        write("a.jsonl", lines(range(9) if grows else range(1, 9)))
        return read(*arguments)

    monkeypatch.setattr(import_run, "read", changing)
    outcome = topic.load("a.jsonl", *TIMED)
    assert ("has changed" in outcome.err) != grows
    assert topic.numbers() == (list(range(5)) if grows else [])


def test_a_dry_run_shows_the_file_and_writes_nothing(topic):
    write("a.csv", "n,zip,at\n1,01234,2024-01-01T00:00Z\n2,,2024-01-02T00:00Z\n3,5,soon\n")
    command = "a.csv", *TIMED, "--key-field", "zip", "--dry-run"
    outcome = topic.load(*command)
    assert (outcome.code, "bad row: line 4" in outcome.err) == (1, True)
    assert re.search(r"n +integer +0\nzip +text +1\n", outcome.out)
    assert re.search(r'01234 +2024-01-01T00:00:00.000Z +\{"n":1,', outcome.out)
    result = json.loads(topic.load(*command, "--store-rejects", "bad", "--json").out)
    assert (result["records"], result["rejected"], len(result["first_records"])) == (2, 1, 2)
    assert (topic.is_untouched(), os.listdir()) == (True, ["a.csv"])


def test_a_dry_run_knows_earlier_imports_and_needs_no_topic(topic):
    write("a.jsonl", lines(range(3)))
    assert "create it" in cli("produce", "absent", "a.jsonl", *TIMED, "--dry-run").err
    topic.load("a.jsonl", *TIMED)
    append("a.jsonl", lines([3]))
    result = json.loads(topic.load("a.jsonl", *TIMED, "--dry-run", "--json").out)
    assert (result["records"], result["skipped"]) == (1, 3)
    assert [each["value"] for each in result["first_records"]] == lines([3]).split()


def test_rejects_are_written_once_and_their_corrections_are_kept(topic):
    write("a.jsonl", lines(range(5)) + "five\n" + lines(range(6, 20)))
    command = "a.jsonl", *TIMED, "--store-rejects", "bad"
    interrupted(topic, 1, *command)
    assert Path("bad").read_text() == "five\n"
    write("bad", lines([5]))
    assert topic.load(*command).code == 0
    append("a.jsonl", "twenty\n" + lines([21]))
    outcome = topic.load(*command)
    assert Path("bad").read_text() == lines([5]) + "twenty\n"
    write("a.jsonl", Path("a.jsonl").read_text().replace("five\n", lines([5])))
    refused = topic.load(*command).err
    assert ("from the file of --store-rejects" in refused, "--skip" in refused) == (True, False)
    write("bad", lines([5, 20]))
    assert cli(*advised_command(outcome)).code == 0
    assert sorted(topic.numbers()) == list(range(22))


def test_corrected_rejects_of_csv_get_the_types_of_the_whole_file(topic):
    text = "n;zip;city;price;at\n1;01234;Köln;1,5;13.01.2024\n2;56789;Köln;1,234;x\n"
    Path("a.csv").write_bytes(text.encode("cp1252"))
    options = "--encoding", "cp1252", "--time-zone", "+01:00", "--store-rejects", "bad.csv"
    outcome = topic.load("a.csv", *TIMED, *options)
    write("bad.csv", Path("bad.csv").read_text().replace(";x", ";02.01.2024"))
    assert cli(*advised_command(outcome)).code == 0
    corrected = {"n": 2, "zip": "56789", "city": "Köln", "price": 1.234, "at": "2024-01-02"}
    assert topic.values()[1] == corrected


def test_rejects_replace_no_other_file_and_hide_no_missing_option(topic):
    write("a.csv", "n,at\n1,2024-01-01 10:00\n2\n")
    write("other.csv", "x,y\n")
    assert topic.load("a.csv", *TIMED, "--store-rejects", "a.csv").code == 2
    assert "no good one" in topic.load("a.csv", *TIMED, "--store-rejects", "bad").err
    zoned = "a.csv", *TIMED, "--time-zone", "UTC", "--store-rejects"
    assert "another name" in topic.load(*zoned, "other.csv").err
    assert topic.load(*zoned, "absent/bad").code == 1
    assert (topic.is_untouched(), Path("other.csv").read_text()) == (True, "x,y\n")


def test_a_copy_continues_an_interrupted_import(topic):
    write("a.jsonl", lines([*range(19), 99]))
    interrupted(topic, 2, "a.jsonl", *TIMED)
    write("copy.jsonl", lines(range(20)))
    assert "continued an earlier import" in topic.load("copy.jsonl", *TIMED).out
    assert topic.load("a.jsonl", *TIMED).code == 1
    assert topic.numbers() == list(range(20))


def test_a_copy_with_a_corrected_row_is_refused_with_a_way_to_add_the_rest(topic):
    write("a.csv", "n,m\n" + "".join(f"{n},{n or 'l'}\n" for n in range(60)))
    interrupted(topic, 1, "a.csv", "--input", "csv")
    imported = len(topic.numbers())
    write("copy.csv", "n,m\n" + "".join(f"{n},{n}\n" for n in range(62)))
    refused = topic.load("copy.csv", "--input", "csv")
    assert re.search("shares many rows with 'a.csv'.* of their own with --again", refused.err)
    assert topic.load("copy.csv", "--input", "csv", "--skip-records", str(imported)).code == 1
    write("rest.csv", "n,m\n" + "".join(f"{n},{n}\n" for n in range(imported, 62)))
    assert topic.load("rest.csv", "--input", "csv", "--again").code == 0
    assert topic.numbers() == list(range(62))


@pytest.mark.parametrize("second", [[0, 1, 2, 3], [0, 9, 2], [1]])
def test_a_changed_copy_is_refused_unless_it_is_a_snapshot(topic, second):
    write("monday.jsonl", lines(range(3)))
    write("tuesday.jsonl", lines(second))
    topic.load("monday.jsonl", *TIMED)
    for options in (["--dry-run"], []):
        outcome = topic.load("tuesday.jsonl", *TIMED, *options)
        assert (outcome.code, topic.numbers()) == (1, [0, 1, 2])
        assert re.search("'monday.jsonl'.*--snapshot", outcome.err)
    for _ in range(2):
        assert topic.load("tuesday.jsonl", *TIMED, "--snapshot").code == 0
    assert topic.numbers() == [0, 1, 2, *second]


@pytest.mark.parametrize("has_sample", [True, False], ids=["now", "release 0.3"])
def test_a_grown_copy_continues_the_import_of_its_original_as_advised(topic, has_sample):
    write("a.jsonl", lines(range(3)))
    with pytest.MonkeyPatch.context() as patch:
        if not has_sample:
            patch.setattr(file_import, "details_entry", lambda id, details: {})
        topic.load("a.jsonl", *TIMED)
    write("copy.jsonl", lines(range(5)))
    refused = topic.load("copy.jsonl", *TIMED)
    assert "begins with all rows of" in refused.err
    topic.load("copy.jsonl", *TIMED, *advised_skip(refused))
    append("a.jsonl", lines(range(3, 7)))
    topic.load("a.jsonl", *TIMED)
    assert topic.numbers() == list(range(7))


def test_a_changed_copy_is_recognized_however_much_it_has_grown(topic):
    write("a.jsonl", lines(range(4)))
    write("copy.jsonl", lines(range(1, 3000)))
    assert "shares many rows" in topic.load("a.jsonl", "copy.jsonl", *TIMED).err
    topic.load("a.jsonl", *TIMED)
    assert "shares many rows with 'a.jsonl'" in topic.load("copy.jsonl", *TIMED).err
    assert topic.numbers() == list(range(4))


def test_a_corrected_copy_is_refused_after_rows_were_set_aside(topic):
    write("a.jsonl", lines(range(5)) + "five\n" + lines([6]))
    topic.load("a.jsonl", *TIMED, "--store-rejects", "bad")
    write("copy.jsonl", lines(range(7)))
    assert "from the file of --store-rejects" in topic.load("copy.jsonl", *TIMED).err
    assert topic.numbers() == [0, 1, 2, 3, 4, 6]


def test_a_file_that_was_cut_off_is_named_in_the_result_and_its_whole_copy_continues(topic):
    write("a.jsonl", lines(range(3))[:-9])
    assert "last line of a.jsonl is not imported" in topic.load("a.jsonl", *TIMED, *SKIP).out
    assert json.loads(topic.load("a.jsonl", *TIMED, *SKIP, "--json").out)["waiting"] == ["a.jsonl"]
    write("whole.jsonl", lines(range(3)))
    assert "waiting" not in json.loads(topic.load("whole.jsonl", *TIMED, "--json").out)
    assert topic.numbers() == [0, 1, 2]


def test_a_finished_file_that_gives_other_records_can_count_as_imported(topic):
    write("a.jsonl", lines(range(3)))
    topic.load("a.jsonl", *TIMED)
    command = "a.jsonl", *TIMED, "--key-field", "n"
    assert topic.load(*command, *advised_skip(topic.load(*command))).code == 0
    assert "already imported" in topic.load(*command).out
    assert topic.numbers() == [0, 1, 2]


def test_other_options_can_finish_an_interrupted_import(topic):
    write("a.jsonl", lines(range(20)))
    interrupted(topic, 1, "a.jsonl", *TIMED)
    command = "a.jsonl", *TIMED, "--key-field", "n"
    skip = advised_skip(topic.load(*command))
    interrupted(topic, 1, *command, *skip)
    assert topic.load(*command, *skip).code == 0
    assert topic.numbers() == list(range(20))


def test_a_grown_file_continues_although_a_column_has_changed_its_type(topic):
    write("a.csv", "n,price\n0,10\n1,11\n")
    topic.load("a.csv", "--input", "csv", "--partition", "0")
    append("a.csv", "2,9.5\n")
    assert "'price'" in topic.load("a.csv", "--input", "csv", "--partition", "0").err
    assert "already" in topic.load("a.csv", "--input", "csv", "--partition", "0").out
    assert topic.numbers() == [0, 1, 2]


@pytest.mark.parametrize("options", [["--input", "jsonl"], ["--input", "lines", "--resume"]])
def test_an_import_continues_after_its_file_was_saved_in_another_encoding(topic, options):
    """The progress is a hash of the records, so it is the same however they were decoded."""
    write("a.txt", lines(range(20)))
    interrupted(topic, 2, "a.txt", *options)
    Path("a.txt").write_text(lines(range(20)), encoding="utf-16", newline="\r\n")
    assert "--encoding" in topic.load("a.txt", "--resume").err
    assert topic.load("a.txt", *options, "--encoding", "utf-16").code == 0
    assert topic.numbers() == list(range(20))


def test_an_encoding_alone_does_not_make_the_first_line_a_header(topic):
    Path("notes.txt").write_text("first\nsecond\n", encoding="utf-16")
    refused = topic.load("notes.txt", "--encoding", "utf-16")
    assert refused.code != 0
    assert "--input lines" in refused.err
    assert topic.numbers() == []


def stop_as_release_0_3(topic, name, text):
    """That release stored no details."""
    write(name, text)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(file_import, "details_entry", lambda id, details: {})
        interrupted(topic, 1, name, "--input", "csv")


ROWS = "n,m\n" + "".join(f"{n},a\n" for n in range(30))


@pytest.mark.parametrize("name", ["a.csv", "copy.csv"])
def test_an_import_continues_whose_empty_rows_release_0_3_has_left_out(topic, name):
    stop_as_release_0_3(topic, "a.csv", ROWS)
    write(name, ROWS.replace("\n1,", "\n,\n1,"))
    assert "empty cells are missing" in topic.load(name, "--input", "csv").err
    assert topic.numbers() == list(range(30))


def test_the_next_file_after_a_stop_of_release_0_3_may_be_a_copy(topic):
    stop_as_release_0_3(topic, "a.csv", ROWS)
    write("copy.csv", ROWS.replace("a", "b"))
    assert "may be a corrected copy" in topic.load("copy.csv", "--input", "csv").err
    rest = range(len(topic.numbers()), 30)
    write("rest.csv", "n,m\n" + "".join(f"{n},b\n" for n in rest))
    assert topic.load("rest.csv", "--input", "csv", "--again").code == 0
    assert topic.numbers() == list(range(30))
    write("other.csv", ROWS.replace("a", "c"))
    assert topic.load("other.csv", "--input", "csv").code == 0


def test_a_file_and_its_copy_in_one_command_are_refused(topic):
    write("a.jsonl", lines(range(9)))
    write("b.jsonl", lines(range(1, 10)))
    assert "twice" in topic.load("a.jsonl", "./a.jsonl", *TIMED).err
    assert "shares many rows with b.jsonl" in topic.load("a.jsonl", "b.jsonl", *TIMED).err
    assert topic.is_untouched()
    for name in ("a.jsonl", "b.jsonl"):
        assert topic.load(name, *TIMED, "--snapshot").out.startswith("9 records")
    assert "already imported" in topic.load("a.jsonl", "b.jsonl", *TIMED).out


def test_samples_tell_copies_from_other_files():
    def of(numbers):
        return sample.extended((), (sample.hash_of(RecordData(b"%d" % n)) for n in numbers))

    assert sample.overlap(of(range(5000)), of(range(500, 6000)))
    assert sample.overlap(of(range(5000)), of(range(1000)))
    assert not sample.overlap(of(range(5000)), of(range(4900, 9900)))
    assert not sample.overlap(of(range(5)), of(range(4, 9)))


@pytest.mark.parametrize("commits", range(1, 5))
def test_again_with_several_files_continues_wherever_it_is_interrupted(topic, commits):
    write("a.jsonl", lines(range(6)))
    write("b.jsonl", lines(range(6, 12)))
    command = "a.jsonl", "b.jsonl", *TIMED
    topic.load(*command)
    interrupted(topic, commits, *command, "--again")
    assert topic.load(*command, "--again").code == 0
    assert "files are already imported (12 records)" in topic.load(*command).out
    assert topic.numbers() == list(range(12)) * 2


def part(name, numbers):
    import pyarrow as pa
    import pyarrow.parquet as pq

    Path(name).parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table({"n": list(numbers)}), name)


def test_the_parts_of_a_directory_are_imported_in_natural_order_even_if_equal(topic):
    for number, numbers in {10: [5], 2: [3, 4], 1: [3, 4], 0: []}.items():
        part(f"d/part-{number}.parquet", numbers)
    part("d/_temporary/0/part-3.parquet", [99])
    for name in ("_SUCCESS", ".part-1.parquet.crc", "_common_metadata"):
        write(f"d/{name}", "x")
    interrupted(topic, 1, "d")
    assert topic.load("d").code == 0
    part("d/part-11.parquet", [3, 4])
    assert topic.load("d").out.startswith("2 records")
    os.rename("d", "moved")
    assert "already imported" in topic.load("moved").out
    assert topic.numbers() == [3, 4, 3, 4, 5, 3, 4]
    write("moved/readme.txt", "x")
    assert "moved/readme.txt: the file is not Parquet" in topic.load("moved").err
    os.mkdir("moved/_delta_log")
    assert "Delta Lake" in topic.load("moved").err


@pytest.mark.parametrize("writer", ["pyarrow", "duckdb"])
def test_columns_in_the_path_become_fields(topic, writer):
    import duckdb
    import pyarrow as pa
    import pyarrow.parquet as pq

    table = pa.table({"n": [1, 1, 1], "day": [2, 10, 10], "shop": ["a/b =ü", "007", None]})
    if writer == "pyarrow":
        pq.write_to_dataset(table, "d", partition_cols=["day", "shop"])
    else:
        with duckdb.connect() as database:
            database.register("sales", table)
            database.execute("COPY sales TO 'd' (FORMAT parquet, PARTITION_BY (day, shop))")
    assert topic.load("d/day=2", "--key-field", "shop").out.startswith("1 records")
    assert topic.load("d", "--key-field", "shop").out.startswith("2 records")
    assert topic.values() == table.to_pylist()


def test_half_a_line_of_json_waits_and_a_whole_one_needs_no_newline(topic):
    text = lines(range(3)).rstrip()
    write("a.jsonl", text[:-9])
    assert "line 3 has no end yet" in topic.load("a.jsonl", *TIMED, *SKIP).err
    assert topic.numbers() == [0, 1]
    append("a.jsonl", text[-9:])
    assert topic.load("a.jsonl", *TIMED).err == ""
    assert topic.numbers() == [0, 1, 2]


def test_json_that_was_cut_off_is_refused(topic):
    write("a.jsonl", lines(range(3))[:-9])
    refused = topic.load("a.jsonl", *TIMED)
    assert re.search("line 3.*the file ends within this line.*--last-line skip", refused.err)
    assert (refused.code, topic.is_untouched()) == (1, True)


@pytest.mark.parametrize(
    "options",
    [[], ["--resume"], ["--input", "lines"], ["--input", "csv"], ["--input", "csv", "--no-resume"]],
    ids=" ".join,
)
@pytest.mark.parametrize("choice", [SKIP, IMPORT], ids=" ".join)
def test_a_last_line_that_may_be_cut_off_needs_a_choice(topic, options, choice):
    write("a.txt", "n\n11\n2")
    refused = topic.load("a.txt", *options)
    assert (refused.code, topic.is_untouched()) == (1, True)
    assert " ".join(choice) in refused.err
    assert topic.load("a.txt", *options, *choice).code == 0
    last = stored(topic.client, topic.name)[-1].value
    assert re.sub(rb"\D", b"", last) == (b"2" if choice == IMPORT else b"11")


def test_csv_from_a_pipe_may_be_cut_off_too_but_plain_lines_need_no_newline(topic):
    assert "may be cut off" in topic.load("--input", "csv", stdin=b"n\n11\n2").err
    assert topic.load(stdin=b"1\n2").code == 0
    assert topic.load(*SKIP, stdin=b"3\n4").code == 0
    assert topic.values() == [1, 2, 3]


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (b'n,m\n1,a\n2,"b,""c"""', ["--input", "csv"]),
        ('n,m\n1,a\n2,"b"'.encode("utf-16"), ["--input", "csv", "--encoding", "utf-16"]),
        ('\ufeffn,m\n1,a\n2,"b"'.encode("utf-16-be"), ["--input", "csv", "--encoding", "utf-16"]),
        (gzip.compress(b"n\n1\n2", mtime=0), ["--input", "csv"]),
        (b'{"n":1}\n{"n":2}', []),
        (b'k={"n":1}\nk={"n":2}', ["--key-sep", "="]),
    ],
    ids=["quoted", "utf-16", "big-endian", "gzip", "json", "keys"],
)
def test_a_last_line_that_shows_its_end_needs_no_newline(topic, data, options):
    Path("a").write_bytes(data)
    assert topic.load("a", *options).code == 0
    assert topic.numbers() == [1, 2]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the writers of a file")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_half_a_cell_waits_while_the_file_is_open(topic, encoding):
    with open("a.csv", "w", encoding=encoding) as file:
        print("m,n\n0,11\n0,2", end="", file=file, flush=True)
        assert "no end yet" in topic.load("a.csv", "--encoding", encoding).err
        file.write("2\n0,3")
    assert "may be cut off" in topic.load("a.csv", "--encoding", encoding).err
    assert "no end yet" in topic.load("a.csv", "--encoding", encoding, *SKIP).err
    assert topic.numbers() == [11, 22]
    with open("a.csv", "a", encoding=encoding) as file:
        file.write("\n")
    topic.load("a.csv", "--encoding", encoding)
    assert topic.numbers() == [11, 22, 3]


def test_a_last_row_that_looked_finished_can_be_appended_again(topic):
    write("a.csv", "m,n\n0,11\n0,2")
    assert topic.load("a.csv", "--input", "csv", *IMPORT).err == ""
    assert "already imported" in topic.load("a.csv", "--input", "csv").out
    append("a.csv", "2\n0,33\n")
    skip = advised_skip(topic.load("a.csv", "--input", "csv"))
    topic.load("a.csv", "--input", "csv", *skip)
    assert topic.numbers() == [11, 2, 22, 33]


def test_no_resume_keeps_all_parts_of_a_record(topic):
    write(
        "a.json", '{"value":null,"key":"k","headers":{"h":"x"},"event_time_ms":0}\n{"value":""}\n'
    )
    topic.load("a.json", "--input", "json", "--no-resume")
    one, other = stored(topic.client, topic.name)
    assert (one.value, one.key, one.headers, one.event_time_ms) == (None, b"k", {"h": b"x"}, 0)
    assert (other.value, other.key, other.headers) == (b"", None, {})


@pytest.mark.parametrize("is_piped", [False, True], ids=["files", "pipes"])
def test_a_snapshot_may_equal_an_older_one(topic, is_piped):
    for day, stock in enumerate([1, 9, 1, 9]):
        text = lines([stock, 2, 3])
        write(f"{day}.jsonl", text)
        for _ in range(2):
            files = [] if is_piped else [f"{day}.jsonl"]
            assert topic.load(*files, *TIMED, "--snapshot", stdin=text.encode()).code == 0
    assert topic.numbers() == [1, 2, 3, 9, 2, 3] * 2


def test_a_snapshot_in_parts_may_equal_an_older_one(topic):
    for day, stock in enumerate([1, 9, 1]):
        part(f"day{day}/0.parquet", [stock])
        part(f"day{day}/1.parquet", [2])
    for day in [0, 1, 2, 0, 1, 2]:
        assert topic.load(f"day{day}", "--snapshot").code == 0
    assert topic.numbers() == [1, 2, 9, 2, 1, 2]


@pytest.mark.parametrize("name", ["monday.jsonl", "tuesday.jsonl"])
def test_no_new_row_is_skipped_in_an_export_that_has_the_newest_first(topic, name):
    write("monday.jsonl", lines([4, 3, 2, 1]))
    topic.load("monday.jsonl", *TIMED)
    write(name, lines([5, 4, 3, 2, 1]))
    refused = topic.load(name, *TIMED)
    assert (refused.code, "--skip-records" in refused.err) == (1, False)
    for options in ([], ["--snapshot"]):
        assert topic.load(name, *TIMED, "--skip-records", "4", *options).code == 1
    assert topic.numbers() == [4, 3, 2, 1]


def test_no_more_records_are_skipped_than_are_imported(topic):
    write("a.jsonl", lines(range(3)))
    topic.load("a.jsonl", *TIMED)
    append("a.jsonl", lines([3, 4]))
    assert topic.load("a.jsonl", *TIMED, "--skip-records", "4").code == 1
    assert topic.numbers() == [0, 1, 2]


def test_a_half_written_line_is_no_reason_to_skip_other_rows(topic):
    write("a.csv", "m,n\n0,11\n0,2")
    topic.load("a.csv", "--input", "csv", *IMPORT)
    write("a.csv", "m,n\n0,33\n0,11\n0,22\n")
    assert "--skip-records" not in topic.load("a.csv", "--input", "csv").err
    assert topic.load("a.csv", "--input", "csv", "--skip-records", "1").code == 1


def restore_before_growth(topic, grown, new_name):
    """Restore the topic with the rows 0 and 1 of a file whose rows are now ``grown``."""
    write("a.jsonl", lines(range(2)))
    topic.load("a.jsonl", *TIMED)
    assert cli("cluster", "backup", "backups").code == 0
    write("a.jsonl", lines(grown))
    topic.load("a.jsonl", *TIMED)
    topic.client.delete_topic(topic.name)
    assert cli("topic", "restore", topic.name, "backups", "--as", new_name).code == 0
    topic.name = new_name


@pytest.mark.parametrize("suffix", ["", "-restored"])
def test_an_import_into_a_restored_topic_repeats_no_row(topic, suffix):
    restore_before_growth(topic, range(9), topic.name + suffix)
    write("other.jsonl", lines([99]))
    assert topic.load("other.jsonl", *TIMED).code == 0
    skip = advised_skip(topic.load("a.jsonl", *TIMED))
    assert topic.load("a.jsonl", *TIMED, "--skip-records", "4").code == 1
    for _ in range(2):
        assert topic.load("a.jsonl", *TIMED, *skip).code == 0
    append("a.jsonl", lines([9]))
    assert topic.load("a.jsonl", *TIMED).code == 0
    assert topic.numbers() == [0, 1, 99, *range(2, 10)]


def test_restored_rows_are_recognized_anywhere_in_a_file(topic):
    restore_before_growth(topic, reversed(range(9)), topic.name)
    refused = topic.load("a.jsonl", *TIMED)
    assert (refused.code, "--skip-records" in refused.err) == (1, False)
    assert topic.load("a.jsonl", *TIMED, "--snapshot").code == 0
    assert topic.numbers() == [0, 1, *reversed(range(9))]
