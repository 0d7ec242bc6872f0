"""Local times get their right offsets when the clocks change, or an error whose advice works."""

import gzip
import io
import json
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorumlog.cli.files import source
from quorumlog.cli.files.times import parse_time
from quorumlog.errors import InvalidArgument
from support.file_reading import records_in

BERLIN = ZoneInfo("Europe/Berlin")
AUTUMN = datetime(2024, 10, 26, 20, tzinfo=UTC)
"""Five hours before the clocks go back in Berlin."""


def as_csv(rows):
    return ("k,at\n" + "".join(f"{key},{at:%Y-%m-%d %H:%M}\n" for key, at in rows)).encode()


def as_compressed_csv(rows):
    return gzip.compress(as_csv(rows))


def as_json_lines(rows):
    return "".join(json.dumps({"k": key, "at": str(at)}) + "\n" for key, at in rows).encode()


def as_parquet(rows):
    file = io.BytesIO()
    table = pa.Table.from_pylist([{"k": key, "at": at} for key, at in rows])
    pq.write_table(table, file, row_group_size=7)
    return file.getvalue()


def times_read(rows, write=as_csv, zone=BERLIN, is_file=True, **options):
    """Write the keys and times ``rows`` without offsets, and return the event times."""
    data = write([(key, at.astimezone(zone).replace(tzinfo=None)) for key, at in rows])
    records = records_in(
        data, is_file=is_file, key_field="k", time_field="at", time_zone=zone, **options
    )
    return [datetime.fromtimestamp(each.timestamp / 1000, UTC) for each in records]


def series(minutes, start=AUTUMN, hours=10):
    return [start + timedelta(minutes=each) for each in range(0, hours * 60, minutes)]


@pytest.mark.parametrize("write", [as_csv, as_compressed_csv, as_json_lines, as_parquet])
@pytest.mark.parametrize("minutes", [15, 60])
def test_the_order_of_the_rows_decides_the_repeated_hour(write, minutes, monkeypatch):
    monkeypatch.setattr(source, "READ_BYTES", 64)
    by_time = [(meter, at) for at in series(minutes) for meter in "ab"]
    for rows in (by_time, sorted(by_time), by_time[::-1]):
        assert times_read(rows, write) == [at for _, at in rows]


@pytest.mark.parametrize("name", ["Europe/Dublin", "America/New_York", "Australia/Lord_Howe"])
@pytest.mark.long
def test_a_year_of_local_times_is_right(name):
    year = series(15, datetime(2024, 1, 1, tzinfo=UTC), hours=366 * 24)
    # The clocks change at weekends in these months.
    times = [at for at in year if at.weekday() >= 5 and at.month in (3, 4, 10, 11)]
    assert times_read([("a", at) for at in times], zone=ZoneInfo(name)) == times


def test_json_from_a_pipe_advises_a_file():
    with pytest.raises(InvalidArgument, match="or pass a file"):
        times_read([("a", at) for at in series(15)], as_json_lines, is_file=False)


def test_the_field_gets_the_offset_of_its_occurrence():
    data = b"at\n" + b"".join(b"27.10.2024 0%d:00\n" % hour for hour in (1, 2, 2, 3))
    records = records_in(data, types={"at": "time"}, time_zone=BERLIN)
    assert [json.loads(each.value)["at"][11:] for each in records] == [
        *("01:00:00+02:00", "02:00:00+02:00", "02:00:00+01:00", "03:00:00+01:00")
    ]


@pytest.mark.parametrize(
    "clocks",
    [
        pytest.param("01:50 02:30 03:10", id="a single row"),
        pytest.param("01:50 02:15 02:15 03:10", id="two events in one minute"),
        pytest.param("01:45 02:00 02:15", id="the file ends in the hour"),
        pytest.param("01:50 02:11 02:10 02:12", id="a late row"),
        pytest.param("01:59 02:01 02:09 02:02 02:10", id="a row that is minutes late"),
        pytest.param("01:45 02:00 02:00 02:30 02:30 03:00", id="sorted by local time"),
        pytest.param("05:00 02:40 02:20 04:00", id="unordered"),
    ],
)
def test_an_hour_that_the_order_does_not_decide_needs_the_option(clocks):
    data = "\n".join(["at", *(f"2024-10-27 {each}" for each in clocks.split())]).encode()
    options = {"time_field": "at", "time_zone": BERLIN}
    with pytest.raises(InvalidArgument, match=r"line 3.*--ambiguous-time earliest"):
        records_in(data, **options)
    assert b"+02:00" in records_in(data, ambiguous_time="earliest", **options)[1].value
    assert b"+01:00" in records_in(data, ambiguous_time="latest", **options)[1].value


def test_the_option_does_not_override_the_order():
    times = series(15)
    assert times_read([("a", at) for at in times], ambiguous_time="earliest") == times


def test_a_skipped_time_names_the_offset_of_a_clock_that_does_not_change():
    data = b"at\n2024-03-31 02:30\n"
    with pytest.raises(InvalidArgument, match=r"line 2.*does not exist.*--time-zone \+0100 if"):
        records_in(data, time_field="at", time_zone=BERLIN)
    (record,) = records_in(data, time_field="at", time_zone=timezone(timedelta(hours=1)))
    assert record.value == b'{"at":"2024-03-31T02:30:00+01:00"}'


@pytest.mark.parametrize(
    ("text", "iso"),
    [
        ("20130701T100000.123456789Z", "2013-07-01T10:00:00.123456789Z"),
        ("2013-07-01 10:00:00.123456789012Z", "2013-07-01T10:00:00.123456789012Z"),
        ("1372672800.12345678901234567891", "2013-07-01T10:00:00.123456789012345678910Z"),
        ("-0.25", "1969-12-31T23:59:59.750Z"),
    ],
)
def test_a_time_keeps_all_its_digits(text, iso):
    assert parse_time(text, "s", None).iso() == iso


@pytest.mark.parametrize("name", ["UTC", "GMT", "utc"])
def test_the_zone_that_a_pattern_reads_is_kept(name):
    time = parse_time(f"Mon Jul 1 10:00:00 {name} 2013", "%a %b %d %H:%M:%S %Z %Y", BERLIN)
    assert time.iso() == "2013-07-01T10:00:00Z"


@pytest.mark.parametrize(("text", "pattern"), [("Jul 1 10:00", "%b %d %H:%M"), ("10:00", "%H:%M")])
def test_a_pattern_invents_no_year(text, pattern):
    with pytest.raises(InvalidArgument, match="has no year"):
        parse_time(text, pattern, UTC)
    assert parse_time(f"2013 {text}", f"%Y {pattern}", UTC).moment.year == 2013
