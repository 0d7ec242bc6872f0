"""Cython's checks stay on, and only buffers.pxi has addresses of bytes."""

import re

import pytest

from tools.compile_loops import DIRECTIVES, SOURCES
from tools.tricks import cython_code

CHECKS = ("boundscheck", "wraparound", "initializedcheck", "nonecheck")
NUMBER = r"(?:char|void|short|int|long|float|double|u?int\d+_t|u?intptr_t|Py_ssize_t|size_t)"

EVERYWHERE = {
    "turns a check off": rf"\b({'|'.join(CHECKS)}|cdivision)\b",
    "releases the GIL": r"\bnogil\b",
}
OUTSIDE_BUFFERS = {
    "declares C code": r"\bcdef\s+extern\b",
    "imports C functions": r"^(?!from libc\.(stdint|limits) |cimport cython$).*\bcimport\b",
    # A pointer to a wider number is the result of a function, as one to a struct is.
    "has an address of bytes": r"\b(char|void|u?int8_t|PyObject)\s*\*",
    "casts a pointer": r"<[\w ]+\*+\s*>",
    "has a C array": rf"\b{NUMBER}(\s+\w+)?\[\w+\]",
    "indexes the address in a Reader or Writer": r"\.(data|buf)\s*(\[|[-+] )",
}


def problems_of(name, text):
    rules = EVERYWHERE if name == "buffers.pxi" else EVERYWHERE | OUTSIDE_BUFFERS
    found = [
        f"{name}:{number} {problem}"
        for number, line in enumerate(cython_code(text), 1)
        for problem, pattern in rules.items()
        if re.search(pattern, line)
    ]
    if re.search(r"#\s*(cython|distutils)\s*:", text):
        found.append(f"{name} has directives of its own")
    return found


def test_the_build_keeps_the_checks_on():
    assert all(DIRECTIVES[check] is True for check in CHECKS)
    assert "cdivision" not in DIRECTIVES


def test_no_source_evades_them():
    sources = sorted(SOURCES.glob("*.p[xy][dix]"))
    assert sources
    assert [each for it in sources for each in problems_of(it.name, it.read_text("utf-8"))] == []


@pytest.mark.parametrize(
    "line",
    [
        "# cython: boundscheck=False",
        "@cython.boundscheck(False)",
        "with cython.wraparound(False):",
        "with nogil:",
        'cdef extern from "string.h":',
        "from libc.string cimport memcpy",
        "cdef const unsigned char *start = data",
        "first = (<int64_t*> address)[1]",
        "cdef int64_t[8] numbers",
        "cdef int numbers[SIZE]",
        "byte = reader.data[reader.at]",
    ],
)
def test_an_evasion_is_found(line):
    assert problems_of("a.pyx", line)
