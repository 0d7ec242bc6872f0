"""A disk that fails is not reported as a damaged file."""

import errno
import gzip
import io
from contextlib import ExitStack

import pyarrow
import pyarrow.parquet
import pytest

from quorumlog.cli.files.formats import read
from quorumlog.cli.files.rows import ReadOptions
from quorumlog.cli.files.source import Source


class FailingFile(io.FileIO):
    fails = False

    def read(self, size=-1):
        if self.fails:
            raise OSError(errno.EIO, "Input/output error")
        return super().read(size)


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_an_error_of_the_disk_is_passed_on(tmp_path, kind):
    path = tmp_path / "rows"
    if kind == "csv":
        path.write_bytes(gzip.compress(b"a,b\n1,2\n"))
    else:
        pyarrow.parquet.write_table(pyarrow.table({"a": [1]}), path)
    with FailingFile(path) as file, ExitStack() as cleanup:
        source = Source(file, cleanup)
        file.fails = True
        with pytest.raises(OSError, match="Input/output error"):
            list(read(source, kind, ReadOptions(), print))
