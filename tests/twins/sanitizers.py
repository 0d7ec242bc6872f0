"""Runs the compiled loops under AddressSanitizer and UndefinedBehaviorSanitizer: `make sanitizers`.

It compiles them in a copy of the package. Python itself is not instrumented, but takes all memory
from the sanitizer's `malloc`. This needs gcc on Linux.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import quorumlog
from quorumlog.log.format.loops import SUBJECTS
from tools import compile_loops

_FLAGS = (
    *("-O0", "-g1", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"),
    *("-fno-wrapv", "-fstrict-overflow"),  # Python's own flags would hide signed overflows
    "-DCYTHON_USE_FREELISTS=0",
    "-UNDEBUG",  # Python's macros then assert the types of their objects
)
_OPTIONS = (
    "detect_leaks=0",  # Python frees little at its end. `twins.leaks` finds leaks.
    "allocator_may_return_null=1",
    "max_allocation_size_mb=256",
    "malloc_context_size=2",
    "handle_abort=1",
)
_HANG_S = 300


def library(name):
    """The path of a library of gcc, or None."""
    if shutil.which("gcc") is None:
        return None
    path = subprocess.check_output(["gcc", f"-print-file-name={name}"], text=True).strip()
    return path if os.path.isabs(path) else None


class SanitizedCopy:
    def __init__(self, directory):
        self._directory = directory
        self.sources = directory / "quorumlog/log/format/loops/compiled"
        package, no_modules = Path(quorumlog.__file__).parent, shutil.ignore_patterns("*.so")
        shutil.copytree(package, directory / "quorumlog", ignore=no_modules)

    def compile(self, subjects=SUBJECTS):
        sources = [self.sources / f"{subject}.pyx" for subject in subjects]
        compile_loops.build(sources, self.sources, _FLAGS)

    def search(self, subject, seed, mutations, **options):
        runtime = [library("libasan.so"), library("libubsan.so")]
        arguments = ["twins.search", seed, mutations, subject]
        return self._run(runtime, arguments, timeout=_HANG_S + mutations, **options)

    def fuzz(self, subject, seconds):
        """With the sanitizers of gcc, atheris would see no coverage. So this uses its own."""
        import atheris

        runtime = [os.path.join(atheris.path(), "asan_with_fuzzer.so")]
        return self._run(runtime, ["fuzz", f"--prefix=loops.{subject}.", f"--seconds={seconds}"])

    def _run(self, runtime, arguments, **options):
        # The sanitizer must find the C++ library at its start, or exceptions of C++ abort.
        preloaded = filter(None, [*runtime, library("libstdc++.so.6")])
        environment = os.environ | {
            "LD_PRELOAD": " ".join(preloaded),
            "ASAN_OPTIONS": ":".join(_OPTIONS),
            "UBSAN_OPTIONS": "print_stacktrace=1",
            "PYTHONMALLOC": "malloc",
            "PYTHONPATH": os.pathsep.join([str(self._directory), *sys.path]),
        }
        command = [sys.executable, "-m", *map(str, arguments)]
        return subprocess.run(command, env=environment, text=True, check=False, **options)


def main():
    parser = argparse.ArgumentParser(prog="twins.sanitizers", description="Fuzz compiled loops.")
    parser.add_argument("subjects", nargs="*", default=SUBJECTS, help="Default: all.")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--mutations", type=int, default=1000, help="For each case.")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--atheris", type=int, metavar="SECONDS", help="Let it choose the inputs.")
    options = parser.parse_args()
    if library("libasan.so") is None:
        sys.exit("gcc or its libasan is not installed")
    with tempfile.TemporaryDirectory() as directory:
        copy = SanitizedCopy(Path(directory))
        copy.compile(options.subjects)

        def search(subject):
            if options.atheris:
                return copy.fuzz(subject, max(options.atheris // len(options.subjects), 1))
            return copy.search(subject, options.seed, options.mutations)

        with ThreadPoolExecutor(options.jobs) as threads:
            runs = zip(options.subjects, threads.map(search, options.subjects), strict=True)
            failed = [subject for subject, run in runs if run.returncode]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
