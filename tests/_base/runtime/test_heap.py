"""A process that handles large messages keeps their memory. Counted in page faults."""

import platform
import subprocess
import sys

import pytest

from quorumlog._base.runtime import heap

PROGRAM = """
import resource, runpy, sys

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(4):
        pieces = [b"x" * 8192 for _ in range(1000)]
        del pieces
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

keep_freed_memory = runpy.run_path(sys.argv[1])["keep_freed_memory"]
without = faults()
keep_freed_memory()
faults()
print(without, faults())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators have other rules")
def test_freed_pieces_of_messages_cause_no_further_page_faults():
    output = subprocess.check_output([sys.executable, "-S", "-c", PROGRAM, heap.__file__], env={})
    without, kept = map(int, output.split())
    assert kept < without / 10


THREADS = """
import ctypes, runpy, sys, threading

runpy.run_path(sys.argv[1])["limit_arenas"]()
barrier = threading.Barrier(7)
for _ in range(6):
    threading.Thread(target=lambda: (bytearray(50_000), barrier.wait())).start()
barrier.wait()
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators have other rules")
@pytest.mark.parametrize(("environment", "arenas"), [({}, 2), ({"MALLOC_ARENA_MAX": "5"}, 5)])
def test_threads_share_few_heaps(environment, arenas):
    command = [sys.executable, "-S", "-c", THREADS, heap.__file__]
    output = subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT)
    assert output.count(b"Arena ") == arenas
