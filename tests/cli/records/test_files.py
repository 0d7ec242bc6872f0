"""Imports and exports of files, and the filters of ``quorumlog consume``."""

import csv
import gzip
import io
import json
import subprocess
import sys
from collections import Counter

import pytest
from click.testing import CliRunner

import quorumlog
from cli.runner import Outcome, invoke
from quorumlog.cli.connect import CliContext
from quorumlog.cli.main import run
from quorumlog.cli.records import file_import
from quorumlog.errors import OutcomeUnknown
from quorumlog.types import RecordData
from support.hooked_cluster import fill, filled

JULY_MS = 1372636800000


def rows(count):
    return "k,n\n" + "".join(f"k{number % 7},{number}\n" for number in range(count))


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    address = f"file:{tmp_path_factory.mktemp('node')}"
    with quorumlog.connect(address) as client:
        yield address, client


@pytest.fixture
def client(directory, monkeypatch):
    """Of a whole node with the topic ``t``, because imports need tables."""
    address, client = directory
    monkeypatch.setenv("QUORUMLOG_SERVER", address)
    client.create_topic("t", partitions=3)
    yield client
    for topic in client.list_topics():
        if not topic.name.startswith("quorumlog-"):
            client.delete_topic(topic.name)


def cli(*arguments, stdin=b""):
    with CliRunner().isolation(input=stdin) as (out, err, _):
        code = run(arguments)
        sys.stderr.flush()
        return Outcome(code, out.getvalue().decode(), err.getvalue().decode())


def stored(client, topic):
    with client.consumer(topic, follow=False) as consumer:
        return sorted(consumer, key=lambda record: record.partition)


def numbers(client):
    found = [(each.partition, json.loads(each.value)["n"]) for each in stored(client, "t")]
    assert found == sorted(found)
    return sorted(number for _, number in found)


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(file_import, "TRANSACTION_BYTES", 300)
    path = tmp_path / "rows.csv"
    path.write_text(rows(30))
    return path


def load(path, *options):
    return cli("produce", "t", str(path), "--key-field", "k", *options)


def test_without_options_a_csv_file_is_lines_each_time(cluster, path):
    (partition,) = cluster.add_topic("t")
    assert "--input csv" in invoke(cluster, "produce", "t", str(path)).err
    assert invoke(cluster, "produce", "t", str(path), "--json").err == ""
    assert partition.values() == path.read_bytes().split() * 2


def test_binary_input_is_split_only_on_request(cluster):
    (partition,) = cluster.add_topic("t")
    outcome = invoke(cluster, "produce", "t", stdin=b"a\0\nb")
    assert (outcome.code, "binary" in outcome.err) == (1, True)
    invoke(cluster, "produce", "t", "--input", "lines", stdin=b"a\0\nb")
    assert partition.values() == [b"a\0", b"b"]


@pytest.mark.cluster
def test_an_import_that_has_kept_carriage_returns_continues(client, tmp_path):
    path = tmp_path / "lines.txt"
    command = ("produce", "t", str(path), "--resume", "--partition", "0")
    path.write_bytes(b"a\r\n")
    cli(*command, "--input", "lines")
    path.write_bytes(b"a\r\nb\r\n")
    assert "carriage returns" in cli(*command).err
    assert "already imported" in cli(*command).out
    assert [record.value for record in stored(client, "t")] == [b"a\r", b"b"]


@pytest.mark.cluster
def test_finished_grown_and_changed_files(client, path):
    assert load(path).out == "30 records acknowledged in topic t\n"
    assert "already imported (30 records)" in load(path).out
    piped = gzip.compress(path.read_bytes())
    assert "already" in cli("produce", "t", "--key-field", "k", stdin=piped).out
    path.write_text(rows(40))
    result = json.loads(load(path, "--json").out)
    assert result == {"topic": "t", "records": 10, "contiguous": 40, "skipped": 30}
    assert "options have changed" in load(path, "--type", "n=text").err
    for text in (rows(50).replace(",3\n", ",4\n"), "k,n\nk0,40\n"):
        path.write_text(text)
        outcome = load(path)
        assert (outcome.code, "--again" in outcome.err) == (1, True)
    assert load(path, "--again").code == 0
    assert numbers(client) == list(range(41))
    client.delete_topic("t")
    client.create_topic("t")
    assert load(path).out.startswith("1 records")


@pytest.mark.parametrize("options", [(), ("--again",)])
@pytest.mark.cluster
def test_an_import_continues_after_each_lost_response(client, path, monkeypatch, options):
    commit = file_import.FileImport._commit

    async def failing(self, entries, records, is_last):
        await commit(self, entries, records, is_last)
        if not is_last:
            raise OutcomeUnknown("lost")

    monkeypatch.setattr(file_import.FileImport, "_commit", failing)
    outcomes = [load(path, *options) for _ in range(3)]
    assert [each.code for each in outcomes] == [1, 1, 0]
    assert "running the command again resumes" in outcomes[0].err
    assert "continued an earlier import" in outcomes[2].out
    assert numbers(client) == list(range(30))


@pytest.mark.cluster
def test_the_late_transaction_of_another_command_is_not_repeated(client, path, monkeypatch):
    commit = file_import.FileImport._commit

    async def overtaken(self, entries, records, *others):
        if records:
            revisions = dict(self._history._revisions)
            await commit(self, entries, records, *others)
            self._history._revisions = revisions
        await commit(self, entries, records, *others)

    monkeypatch.setattr(file_import.FileImport, "_commit", overtaken)
    assert "another command" in load(path).err
    assert numbers(client) == list(range(30))


@pytest.mark.cluster
def test_a_refused_import_says_that_nothing_was_appended(client, path):
    client.table("table").put("k", b"v")
    outcome = cli("produce", "table", str(path), "--input", "csv")
    assert outcome.err.endswith("is a table: put keys into it; nothing was appended\n")


@pytest.mark.slow
@pytest.mark.cluster
def test_killed_and_concurrent_imports_append_each_row_once(tmp_path):
    address, path, count = f"file:{tmp_path}/data", tmp_path / "rows.jsonl", 12_000
    lines = [json.dumps({"k": n % 97, "n": n, "pad": "x" * 1000}).encode() for n in range(count)]
    path.write_bytes(b"\n".join(lines))
    command = [sys.executable, "-m", "quorumlog", "produce", "t", str(path)]
    command += ["--key-field", "k", "--server", address]
    with quorumlog.connect(address) as client:
        client.create_topic("t", partitions=3)
        with client.producer("t") as other:
            for _ in range(4):
                other.send(b"other")
                ends = {at: each.end for at, each in client.offsets("t").items()}
                with client.consumer("t", start=ends) as new, subprocess.Popen(command) as process:
                    while process.poll() is None and not new.getmany(0.1):
                        pass
                    process.kill()
        with subprocess.Popen(command) as one, subprocess.Popen(command) as another:
            assert (one.wait(), another.wait()) == (0, 0)
        with client.consumer("t", follow=False) as consumer:
            assert Counter(each.value for each in consumer) == Counter(lines + [b"other"] * 4)


@pytest.mark.parametrize("options", [(), ("--resume",)])
@pytest.mark.cluster
def test_json_output_is_read_back_whole(client, options):
    client.create_topic("copy", partitions=3)
    client.create_topic("small")
    client.append_at(
        "t", 0, 0, [RecordData(b"\xff\0", b"\xfe", {"b": b"\xff", "t": b"x"}, timestamp=-5)]
    )
    client.append_at("t", 1, 0, [RecordData(None, b"k", timestamp=0), RecordData(b"", b"")])
    headers = {"s_base64": b"/w==", "s": b"\xfe"}
    client.append_at("t", 2, 0, [RecordData("\u2028\r\n".encode(), None, headers)])
    printed = cli("consume", "t", "--output", "json").out.encode()
    assert cli("produce", "copy", "--input", "json", *options, stdin=printed).code == 0

    def content(topic):
        return [
            (r.partition, r.key, r.value, r.headers, r.event_time_ms) for r in stored(client, topic)
        ]

    assert content("copy") == content("t")
    command = "produce", "small", "--input", "json", *options
    assert "--repartition" in cli(*command, stdin=printed).err
    assert cli(*command, "--repartition", stdin=printed).out.startswith("4 records")


def test_filters_and_relative_positions(cluster):
    records = [RecordData(b"v%d" % n, f"k{n % 2}", timestamp=JULY_MS - 2 + n) for n in range(4)]
    fill(cluster.add_topic("t", 2)[0], records)
    for options, expected in {
        "--key k1": "v1 v3",
        "--key k1 --count 1": "v1",
        "--contains 2": "v2",
        "--since 2013-07-01T00:00Z": "v2 v3",
        "--before 2013-07-01T02:00+02:00 --key k0": "v0",
        "--since -1h": "",
        "--from -3 --until -1": "v1 v2",
        "--from -10 --until -9": "",
        "--from -10 --partition 0": "v0 v1 v2 v3",
        "--from -1h": "",
        "--until -1h30m": "v0 v1 v2 v3",
    }.items():
        outcome = invoke(cluster, "consume", "t", *options.split())
        assert (outcome.err, outcome.out.split()) == ("", expected.split()), options
    assert "so it is local" in invoke(cluster, "consume", "t", "--since", "2013-07-01").err


def test_from_hints_at_since_only_for_imported_history(cluster):
    fill(cluster.add_topic("t", 2)[1], [RecordData(b"old", timestamp=-JULY_MS)])
    filled(cluster.add_topic("live")[0])
    assert "pass --since" in invoke(cluster, "consume", "t", "--from", "1960-01-01").err
    assert invoke(cluster, "consume", "live", "--from", "1960-01-01").err == ""


def table(cluster, *options):
    text = invoke(cluster, "consume", "t", "--output", "csv", *options).out
    return list(csv.DictReader(io.StringIO(text.removeprefix("\ufeff"), newline="")))


def test_csv_has_no_formulas(cluster):
    cells = {
        b"=1+1": "'=1+1",
        b" @a": "' @a",
        b"-1+2": "'-1+2",
        b"-1.5": "-1.5",
        b'a;=b\n+c,"': "a;'=b\n'+c,\"",
        b"\xff": "base64:/w==",
    }
    fill(cluster.add_topic("t")[0], [RecordData(each, each) for each in cells])
    assert [(row["key"], row["value"]) for row in table(cluster)] == [
        (each, each) for each in cells.values()
    ]
    assert "offset 0" in invoke(cluster, "consume", "t", "--output", "csv", "--fields").err


def test_csv_has_a_column_for_the_fields_of_all_values(cluster):
    values = [b'{"key":-1.10}', RecordData(None), b'{"=b":"=c","key":[1.10,"x"]}']
    fill(cluster.add_topic("t")[0], values)
    found = [(row["value_key"], row["'=b"], row["tombstone"]) for row in table(cluster, "--fields")]
    assert found == [("-1.10", "", "false"), ("", "", "true"), ('[1.10,"x"]', "'=c", "false")]


def test_parquet_exports_continue_at_a_checkpoint(cluster, monkeypatch):
    import pyarrow.parquet as pq

    monkeypatch.setattr("quorumlog._shared.arrow.frames.CHUNK_BYTES", 1)
    monkeypatch.setattr("quorumlog.cli.files.export.parquet.ROW_GROUP_BYTES", 1)
    (partition,) = cluster.add_topic("t")
    for first in (0, 2):
        fill(partition, [b'{"n":%d}' % n for n in (first, first + 1)])

    def export(*options):
        command = ["consume", "t", "--output", "parquet", "--checkpoint", "c", *options]
        with CliRunner().isolation() as (out, _, _):
            assert (
                run([*command, "--server", cluster.addresses[0]], CliContext(connector=cluster))
                == 0
            )
            return pq.ParquetFile(io.BytesIO(out.getvalue())).read().to_pydict()

    assert export("--fields", "--count", "3")["n"] == [0, 1, 2]
    assert export()["value"] == [b'{"n":3}']
    assert export()["value"] == []


def test_options_that_would_be_ignored_are_refused(cluster):
    for command in (
        "produce t --input lines --key-field k",
        "produce t --input jsonl --decimal ,",
        "produce t --input csv --time-zone UTC",
        "produce t --input csv --fencing-token 1",
        "produce t --time-field t --time-zone Mars",
        "consume t --fields",
        "consume t --output parquet --follow",
        "consume t --group g --key k",
        "consume t --from -1y",
    ):
        assert invoke(cluster, *command.split()).code == 2, command


@pytest.mark.parametrize("time", ["2013-07-01+02:00", "2013-07-01 10.30"])
def test_since_refuses_a_time_that_python_would_misread(cluster, time):
    assert "is not a time" in invoke(cluster, "consume", "t", "--since", time).err


@pytest.mark.parametrize(
    ("pattern", "cause"), [("%b %d %H:%M", "no year"), ("%%Y %d", "no year"), ("%Y %I:%M", "%p")]
)
def test_a_pattern_must_determine_the_time(client, pattern, cause):
    outcome = cli("produce", "t", "--time-field", "t", "--time-format", pattern)
    assert cause in outcome.err
