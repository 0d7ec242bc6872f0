"""Plain lines from Windows give the same records as lines from Unix, and other bytes stay."""

import pytest

from quorumlog.cli.files import source
from quorumlog.errors import InvalidArgument
from quorumlog.types import RecordData
from support.file_reading import records_in


def values_in(data, **options):
    return [record.value for record in records_in(data, **options)]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_encodings_and_line_ends_do_not_matter(encoding, end, monkeypatch):
    monkeypatch.setattr(source, "READ_BYTES", 3)
    text = "a:ü\n\nb:\n".replace("\n", end)
    options = {} if "8" in encoding else {"format": "lines", "encoding": encoding}
    assert values_in(text.encode(encoding), **options) == ["a:ü".encode(), b"", b"b:"]
    keyed = [RecordData("ü".encode(), b"a"), RecordData(b"", b"b")]
    assert records_in((text + end).encode(encoding), key_sep=":", **options) == keyed


def test_joined_and_empty_files_leave_no_marks():
    assert values_in("a\r\n".encode("utf-8-sig") * 2 + b"\x1a") == [b"a", b"a"]
    assert values_in("".encode("utf-8-sig")) == []
    for encoding in ("utf-8-sig", "utf-16", "utf-32"):
        joined = "a\r\n".encode(encoding) * 2
        assert values_in(joined, format="lines", encoding=encoding) == [b"a", b"a"]
        assert values_in("".encode(encoding), format="lines", encoding=encoding) == []


@pytest.mark.parametrize("data", [b"a\nb\r\nc", b"\xff\x80\n\xfc", b"a\rb"])
def test_bytes_that_are_no_text_from_windows_stay(data):
    assert values_in(data) == data.split(b"\n")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_input_lines_keeps_the_exact_bytes(encoding):
    data = "a\r\n\r\nb".encode(encoding)
    assert values_in(data, format="lines") == data.split(b"\n")


def test_errors_name_the_line_or_the_encoding():
    with pytest.raises(InvalidArgument, match="line 3 has no key separator"):
        records_in(b"a:1\r\n\r\nb\r\n", key_sep=":")
    with pytest.raises(InvalidArgument, match="not valid utf-16"):
        records_in("a\r\nb".encode("utf-16")[:-1], format="lines", encoding="utf-16")
