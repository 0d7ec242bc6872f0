"""No compiled loop leaks references or memory, with valid or invalid input."""

import os
import subprocess
import sys

from twins.builds import needs_compiled_loops

pytestmark = needs_compiled_loops

PLANTED = """
import ctypes, dataclasses
from quorumlog.types import NO_HEADERS
from twins import decoding, leaks

ctypes.pythonapi.PyMem_Malloc.restype = ctypes.c_void_p

def keep(value):
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))

def release(value):
    ctypes.pythonapi.Py_DecRef(ctypes.py_object(value))

def with_leak(name, leak):
    def run(loops, data):
        try:
            return decoding.decode(loops, data)
        except Exception:
            leak(data)
            raise
    return dataclasses.replace(decoding.CASES[0], name=name, run=run)

for _ in range(10_000):
    keep(NO_HEADERS)
for name, leak in {
    "argument": keep,
    "constant": lambda data: keep(NO_HEADERS),
    "borrowed": lambda data: release(NO_HEADERS),
    "object": lambda data: keep(object()),
    "buffer": lambda data: ctypes.pythonapi.PyMem_Malloc(ctypes.c_size_t(4096)),
}.items():
    print(*leaks.leaks_of(with_leak(name, leak)), sep="\\n")
"""


def output_of(*arguments):
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    return subprocess.check_output([sys.executable, *arguments], env=environment, text=True)


def test_no_loop_leaks():
    assert output_of("-m", "twins.leaks") == ""


def test_leaks_after_invalid_input_are_found():
    found = output_of("-c", PLANTED)
    assert "argument: references to b" in found
    assert "constant: references to an object of" in found
    assert "borrowed: references to an object of" in found
    assert "object: allocated blocks" in found
    assert "buffer: allocated bytes" in found
