"""No row of a CSV file is lost or changed without a note, whichever program has written it."""

import csv
import io
import json
import re
import shlex
from contextlib import ExitStack
from itertools import islice
from typing import NamedTuple

import click
import duckdb
import pandas as pd
import polars as pl
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.cli.files.csv import layout as csv_layout
from quorumlog.cli.files.csv.history import earlier_readings
from quorumlog.cli.files.csv.reader import read_csv
from quorumlog.cli.files.rows import BadRow, Excerpt, ReadOptions
from quorumlog.cli.files.source import Source
from quorumlog.cli.records.file_options import file_options
from quorumlog.errors import InvalidArgument


class Reading(NamedTuple):
    values: list[bytes]
    bad_rows: list[BadRow]
    notes: str
    excerpt: Excerpt

    @property
    def rows(self):
        return [list(json.loads(value).values()) for value in self.values]


def stored(data):
    source = Source(io.BytesIO(data.encode() if isinstance(data, str) else data), CLEANUP)
    source.store()
    return source


CLEANUP = ExitStack()


@pytest.fixture(autouse=True)
def close_files():
    with CLEANUP:
        yield


def options_of(arguments):
    """Parse options as the command does."""
    command = click.command()(file_options(lambda **given: given))
    given = command.main(list(arguments), standalone_mode=False)
    return ReadOptions(**given)


def read(data, arguments=""):
    notes = []
    blocks = list(read_csv(stored(data), options_of(shlex.split(arguments)), notes.append))
    CLEANUP.close()
    return Reading(
        [record.value for block in blocks for record in block.records],
        [row for block in blocks for row in block.bad_rows],
        "\n".join(notes),
        blocks[-1].excerpt if blocks else Excerpt(),
    )


def by_python(names, rows, separator, path):
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file, delimiter=separator).writerows([names, *rows])


def by_pandas(names, rows, separator, path):
    pd.DataFrame(rows, columns=names, dtype=object).to_csv(path, sep=separator, index=False)


def by_polars(names, rows, separator, path):
    pl.DataFrame(rows, schema=names, orient="row").write_csv(path, separator=separator)


def by_duckdb(names, rows, separator, path):
    with duckdb.connect(config={"threads": 1}) as connection:
        frame = pl.DataFrame(rows, schema=names, orient="row")
        connection.from_arrow(frame.to_arrow()).write_csv(str(path), sep=separator)


@pytest.mark.long
@pytest.mark.parametrize("write", [by_python, by_pandas, by_polars, by_duckdb])
@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
def test_files_of_real_writers_are_read_back(write, separator, tmp_path):
    texts = ['"Blue" Monday', '"Open', '12"', '"', " x ", "a\nb", "a\r\n\nb", ",;\t|", "\\t", "é"]
    numbers = [0.1, -1e-300, 1.7976931348623157e308, 5e-324, 1e16, 1.234, 100.0, 2.5, 1e22, -0.0]
    integers = [-(2**63) + 1, 2**63 - 1, 0, *range(7)]
    wide = [list(row) for row in zip(texts, numbers, integers, [True, False] * 5, strict=True)]
    narrow = [[None], [1.5], [None], [2.5], [None]]
    for rows in ([[None] * 4, *wide, [None] * 4], narrow):
        write(list("abcd")[: len(rows[0])], rows, separator, tmp_path / "rows")
        reading = read((tmp_path / "rows").read_bytes())
        assert (reading.rows, reading.bad_rows) == (rows, [])
        assert "only empty cells" in reading.notes


CELLS = st.text('x",;\t| \r\né\\', max_size=4).map(lambda text: text or None)
TABLES = st.lists(st.lists(CELLS, min_size=3, max_size=3), max_size=5)


@pytest.mark.long
@given(TABLES, st.sampled_from(",;\t|"))
def test_generated_text_is_read_back_or_the_error_names_the_option(rows, separator):
    file = io.StringIO()
    csv.writer(file, delimiter=separator).writerows([["a", "b", "c"], *rows])
    try:
        reading = read(file.getvalue())
    except InvalidArgument as error:
        reading = read(file.getvalue(), re.search("--quote '\"'", str(error))[0])
    assert (reading.rows, reading.bad_rows) == (rows, [])


@pytest.mark.long
@given(
    st.lists(st.lists(st.text('x",', min_size=1, max_size=4), min_size=3, max_size=3), max_size=5)
)
def test_generated_dumps_without_quoting_never_change_silently(rows):
    text = "".join("\t".join(row) + "\n" for row in [["a", "b", "c"], *rows])
    assert read(text, "--quote ''").rows == rows
    try:
        reading = read(text)
    except InvalidArgument as error:
        said = str(error)
    else:
        if reading.rows == rows:
            return
        said = reading.notes + "".join(row.reason for row in reading.bad_rows)
    assert "--quote ''" in said


@pytest.mark.parametrize("separator", "\t|")
@pytest.mark.parametrize("titles", [['"Blue" Monday', "b"], ['"Open end', "b"], ['"a"', '"b" c']])
def test_a_dump_without_quoting_is_detected(titles, separator):
    rows = [[number, title] for number, title in enumerate(titles)]
    reading = read("id\tname\n%s\t%s\n%s\t%s\n".replace("\t", separator) % (*rows[0], *rows[1]))
    assert reading.rows == rows
    assert "no quoting" in reading.notes


@pytest.mark.parametrize("separator", ["\t", "|"])
@pytest.mark.parametrize("name", ["Price\n(EUR)", "in\tout", "in|out"])
def test_a_header_that_needs_its_quotes_keeps_them(name, separator):
    reading = read(f'id{separator}"{name}"{separator}n\n' + separator.join("123") + "\n")
    assert [json.loads(value) for value in reading.values] == [{"id": 1, name: 2, "n": 3}]


def test_a_title_with_empty_cells_gets_the_advice_for_titles():
    text = "Report,,\nid,a,b\n1,2,3\n"
    with pytest.raises(InvalidArgument, match="--header-line N"):
        read(text, "--key-field id")
    assert read(text, "--key-field id --header-line 2").rows == [[1, 2, 3]]


def test_two_stray_quotes_do_not_join_rows_silently():
    text = 'id\ttitle\n1\t"Open\n2\tb\n3\t12"\n'
    with pytest.raises(InvalidArgument, match=r"lines 2 to 4 .*--quote ''.*--quote '\"'"):
        read(text)
    assert read(text, "--quote ''").rows == [[1, '"Open'], [2, "b"], [3, '12"']]
    assert read(text, "--quote '\"'").rows == [[1, "Open\n2\tb\n3\t12"]]
    assert "lines 2 to 4 are one row" in read(text.replace("\t", ",")).notes


@pytest.mark.parametrize(
    ("text", "arguments", "rows", "note"),
    [
        ("a,b\n,\n\n1,2\n", "", [[None, None], [1, 2]], "line 2 has only empty cells"),
        (",\n1,2\n", "--header-line 0", [[None, None], [1, 2]], "records of nulls"),
        ("a,b\n,\n0,2\n", "--time-field a --time-format s", [[0, 2]], "are skipped"),
        ("a,b,,\n1,2,,\n3,4\n", "", [[1, 2], [3, 4]], "after number 2 have no name"),
        ("a,,\n1,,\n2,x,\n", "--header-line 1", [[1, None], [2, "x"]], "after number 2"),
        ("a, b\n1,  x\n", "", [[1, "x"]], "space after each separator"),
        (";\na\n1;\n", "", [[1]], "line 2 is the header"),
        (",\n,\n", "--header-line 0", [], "gives no records"),
        ("a ,b\n1,2\n", "", [[1, 2]], "'a ' is called 'a'"),
        ("a,b\nNaN,None\n1,x\n", "", [[None, "None"], [1, "x"]], "--null 'None' --null 'NaN'"),
        ("a,b\nNaN,None\n1,x\n", "--null None --null NaN", [[None, None], [1, "x"]], ""),
        ('a\tb\n1\t"x"\n', "", [[1, "x"]], "--quote '' keeps them"),
        ("a,b\n1,'x,y'\n", '--quote "\'"', [[1, "x,y"]], ""),
    ],
)
def test_a_note_names_what_is_left_out_or_changed(text, arguments, rows, note):
    reading = read(text, arguments)
    assert (reading.rows, reading.bad_rows) == (rows, [])
    assert note in reading.notes


@pytest.mark.parametrize(
    "text",
    [
        'a,b\n1,"Blue" Monday\n',
        '"a" b,c\n1,2\n',
        'a,b\n1,"1,5"\n',
        'a,it\'s $x\n1,"1,234"\n',
        "a;b\n1;1.234.567\n",
        "a,b\n1,é\n".encode("cp1252"),
    ],
)
def test_each_option_in_an_error_works(text):
    try:
        message = read(text).bad_rows[0].reason
    except InvalidArgument as error:
        message = str(error)
    advice = re.findall(r"--[a-z]+ (?:'[^']*'|\"[^\"]*\"|[^\s'\"])+", message)
    assert advice
    for arguments in advice:
        reading = read(text, arguments)
        assert (len(reading.rows), reading.bad_rows) == (1, []), arguments


def test_a_column_without_a_name_is_not_dropped():
    with pytest.raises(InvalidArgument, match="field 3 is '': pass the line of the header"):
        read("a,b,\n1,2,\n3,4,x\n")


def test_the_reader_goes_on_after_each_bad_row():
    bad = [b"1\n", b"1,2,3,4\n", b"t,a,b\n", b'0,"x"y,z\n', b"no,x,y\n", b"0,\xff,y\n", b'0,"x,y\n']
    good = b'0,x,"y\nz"\n'
    data = b"t,a,b\n" + b"".join(row + b"0,x,y\n" + good for row in bad)
    reading = read(data, "--time-field t --time-format s")
    assert [row[1:] for row in reading.rows] == [["x", "y"], ["x", "y\nz"]] * len(bad)
    assert [row.text.encode(errors="surrogateescape") for row in reading.bad_rows] == bad
    assert [row.number for row in reading.bad_rows] == list(range(2, 30, 4))
    assert not any(row.is_cut_off for row in reading.bad_rows)


def test_a_cell_that_fits_no_record_spoils_one_row(monkeypatch):
    monkeypatch.setattr(csv_layout, "MAX_CONFIGURED_RECORD_BYTES", 10)
    CLEANUP.callback(csv.field_size_limit, csv.field_size_limit())
    reading = read(f"a,b\n1,{'x' * 11}\n2,y\n", "--separator ,")
    assert reading.rows == [[2, "y"]]
    assert "line 2 has more than 10 bytes" in reading.bad_rows[0].reason


def test_a_quote_that_is_never_closed_spoils_one_row():
    reading = read('a,b\n1,"x\n2,y\n3,y\n4,y\n')
    assert [row[0] for row in reading.rows] == [2, 3, 4]
    assert [(row.text, row.is_cut_off) for row in reading.bad_rows] == [('1,"x\n', False)]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("separator", ",\t")
def test_a_row_that_is_evidently_half_written_is_cut_off(encoding, separator):
    start = 'a,b,c\n1,"x""",y\n'.replace(",", separator)
    whole = (start + ',é€,"😀\nz"\n'.replace(",", separator)).encode(encoding)
    before_last_cell = len((start + ",é€,").encode(encoding))
    last_quote = len(whole) - len('""'.encode(encoding.replace("16", "16-le")))
    for end in range(len(start.encode(encoding)) + 1, last_quote + 1):
        if (
            end == before_last_cell
            or whole[:end].decode(encoding, "replace") == start + separator * 2
        ):
            continue  # a whole row, whose last cell is empty
        reading = read(whole[:end], f"--encoding {encoding}")
        assert reading.rows == [[1, 'x"', "y"]], end
        assert [row.is_cut_off for row in reading.bad_rows] == [True], end


def test_an_excerpt_is_read_as_in_the_whole_file():
    rows = ["01067;1,5;13.02.2024;NA;NA\n", "10115;1,234;01.02.2024;NA;1\n"]
    arguments = "--time-field at --time-zone UTC"
    whole = read("Title\n\nzip;n;at;s;m\n" + "".join(rows), f"--header-line 3 {arguments}")
    part = read(whole.excerpt.header + rows[1], f"{arguments} {shlex.join(whole.excerpt.options)}")
    assert part.values == whole.values[1:]


def test_an_excerpt_keeps_the_text_that_is_null_in_another_column():
    whole = read("country,n\nDE,NA\nNA,1\n", "--type country=text")
    assert read("country,n\nNA,1\n", shlex.join(whole.excerpt.options)).rows == [["NA", 1]]


def change_found(values, text, arguments=""):
    """Return the change of the earlier reading of ``text`` that begins with ``values``."""
    for reading in earlier_readings(stored(text), options_of(shlex.split(arguments)), len(values)):
        found = (record.value for block in reading.blocks for record in block.records)
        if list(islice(found, len(values))) == values:
            return reading.change
    return None


@pytest.mark.parametrize(
    ("old", "new", "arguments", "change"),
    [
        ("a\n10\n", "9.5\n", "", "'a' has integers, and now fractions"),
        ("a\n10\n", "9.5\n01067\n", "", "'a' has integers, and now text"),
        ("a\ntrue\n", "maybe\n", "", "'a' has booleans, and now text"),
        ("a,b\nNA,1\n", "x,NA\n", "", "'a' differs in 'NA', which is now null"),
        ("a\n1\nNA\n", "x\n", "", "'a' has integers, and now text"),
        ("a;b\n1;x\n", "1.234;y\n", "--type a=text", "'a' has integers, and now text"),
        ('a\tb\n1\t"x"\n', '2\t"y" z\n', "", "quotes enclosed cells"),
    ],
)
def test_the_records_of_a_shorter_file_are_found_again(old, new, arguments, change):
    assert change in change_found(read(old).values, old + new, arguments)


def test_the_records_of_0_3_without_empty_rows_are_found_again():
    assert "empty cells" in change_found([b'{"a":1}', b'{"a":2}'], 'a\n1\n""\n2\n')


def test_an_edited_row_is_no_earlier_reading():
    assert change_found(read("a\n10\n").values, "a\n11\n9.5\n") is None


VALUES = st.sampled_from(["", "1", "2.5", "1e-05", "007", "NA", "true", "x", "1E5", "2" * 17])


@pytest.mark.long
@given(st.lists(st.tuples(VALUES, VALUES), min_size=2, max_size=6), st.data())
def test_any_interrupted_import_of_a_shorter_file_is_recognized(rows, data):
    lines = ["a,b\n", *(",".join(row) + "\n" for row in rows)]
    row_count = data.draw(st.integers(1, len(rows)))
    imported = read("".join(lines[: 1 + row_count])).values[: data.draw(st.integers(1, row_count))]
    if read("".join(lines)).values[: len(imported)] != imported:
        assert "column" in change_found(imported, "".join(lines))
