"""`make sanitizers` finds bugs that are put into a loop. CI runs it on the real loops."""

import pytest

from twins.builds import needs_compiler
from twins.sanitizers import SanitizedCopy, library

BUGS = {
    "a size is not checked": (
        "buffers.pxi",
        "if size < 0 or size > reader.end - reader.at:",
        "if size < 0:",
        "AddressSanitizer: heap-buffer-overflow",
    ),
    "a shift overflows": (
        "buffers.pxi",
        "(byte & 0x7F) << 7 * count",
        "(byte & 0x7F) << 7 * count | (byte << 63) & 0",
        "runtime error: left shift",
    ),
}


@needs_compiler
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("bug", BUGS)
def test_a_bug_is_found(tmp_path, bug):
    if library("libasan.so") is None:
        pytest.skip("gcc or its libasan is not installed")
    name, right, wrong, report = BUGS[bug]
    copy = SanitizedCopy(tmp_path)
    text = (copy.sources / name).read_text("utf-8")
    assert right in text
    (copy.sources / name).write_text(text.replace(right, wrong), "utf-8")
    copy.compile(["decoding"])
    done = copy.search("decoding", 0, 1000, capture_output=True)
    assert done.returncode != 0
    assert report in done.stderr
