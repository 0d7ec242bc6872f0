"""Compiles the loops in log/format/loops/compiled/ that have changed, beside their sources.

`make setup` and the build of a wheel pass ``--if-possible``. They then succeed whatever goes wrong,
and quorumlog uses the plain twins. Nothing is written unless all loops could be compiled.
"""

import argparse
import os
import shlex
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Final

SOURCES: Final = Path(__file__).parents[1] / "log" / "format" / "loops" / "compiled"
PACKAGE: Final = "quorumlog.log.format.loops.compiled"
SWITCH: Final = "QUORUMLOG_NO_EXTENSIONS"

NEWEST_PYTHON: Final = (3, 15)
"""The newest release with which CI tests the compiled loops."""

DIRECTIVES: Final = {
    "language_level": 3,
    "boundscheck": True,
    "wraparound": True,
    "initializedcheck": True,
    "nonecheck": True,
    "overflowcheck": False,
    "auto_pickle": False,
}

FLAGS: Final = ("-O2", "-g0", "-fwrapv")
"""With the last, a signed number that overflows cannot make the compiler drop a check."""


def main() -> None:
    parser = argparse.ArgumentParser(description="Compile the loops that have changed.")
    parser.add_argument(
        "--into", type=Path, default=SOURCES, help="Write the modules to this directory."
    )
    parser.add_argument(
        "--if-possible", action="store_true", help="Print why the loops stay plain, and succeed."
    )
    options = parser.parse_args()
    if not options.if_possible:
        update(options.into)
        return
    reason = obstacle()
    if not reason:
        try:
            update(options.into)
        except Exception as error:  # Cython and each compiler have errors of their own
            reason = f"the build has failed with {type(error).__name__}: {error}"
    if reason:
        print(f"quorumlog's loops are not compiled, because {reason}", file=sys.stderr)


def obstacle() -> str:
    """Return why no build should be tried, or an empty string."""
    if os.environ.get(SWITCH, "") not in ("", "0"):
        return f"{SWITCH} is set"
    if sys.platform == "win32":
        return "they are not tested on Windows"
    if sys.implementation.name != "cpython":
        return f"they need CPython, not {sys.implementation.name}"
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        return "they need the GIL, and this Python is free-threaded"
    if sys.version_info[:2] > NEWEST_PYTHON:
        return "they are not tested with Python {}.{}".format(*sys.version_info[:2])
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")[0]
    if shutil.which(compiler) is None:
        return f"the C compiler {compiler} is not installed"
    header = Path(sysconfig.get_path("include"), "Python.h")
    if not header.exists():
        return f"{header} is missing (Debian, Ubuntu: apt-get install python3-dev)"
    return ""


def update(directory: Path) -> None:
    """Build the modules that are missing or outdated, and delete those without a source."""
    sources = sorted(SOURCES.glob("*.pyx"))
    outdated = [source for source in sources if _is_outdated(source, directory)]
    if outdated:
        build(outdated, directory)
    wanted = {_module_path(source, directory) for source in sources}
    for module in set(directory.glob(f"*{EXTENSION_SUFFIXES[0]}")) - wanted:
        module.unlink()


def build(sources: Sequence[Path], directory: Path, flags: Sequence[str] = FLAGS) -> None:
    """Compile ``sources`` into modules in ``directory``. The C files are not kept."""
    from Cython.Build import cythonize
    from setuptools import Distribution, Extension

    # A module gets the time of its sources, so that a change during the build outdates it.
    times_ns = [_changed_ns(source) for source in sources]
    extensions = [
        Extension(f"{PACKAGE}.{source.stem}", [str(source)], extra_compile_args=list(flags))
        for source in sources
    ]
    with tempfile.TemporaryDirectory() as temporary:
        modules = cythonize(
            extensions, build_dir=temporary, compiler_directives=DIRECTIVES, quiet=True
        )
        command = Distribution({"ext_modules": modules}).get_command_obj("build_ext")
        command.build_lib = command.build_temp = temporary
        command.parallel = os.cpu_count()
        command.ensure_finalized()
        command.run()
        for source, time_ns in zip(sources, times_ns, strict=True):
            built = command.get_ext_fullpath(f"{PACKAGE}.{source.stem}")
            _install(Path(built), _module_path(source, directory), time_ns)


def _install(built: Path, target: Path, time_ns: int) -> None:
    """Replace the file in one step, because a running process may have mapped the old one."""
    copy = target.with_name(f"{target.name}.{os.getpid()}.so")
    shutil.copy(built, copy)
    os.utime(copy, ns=(time_ns, time_ns))
    copy.replace(target)


def _module_path(source: Path, directory: Path) -> Path:
    return directory / (source.stem + EXTENSION_SUFFIXES[0])


def _changed_ns(source: Path) -> int:
    return max(path.stat().st_mtime_ns for path in (source, *source.parent.glob("*.pxi")))


def _is_outdated(source: Path, directory: Path) -> bool:
    """``loops/__init__.py`` has the same rule, and imports no outdated module."""
    module = _module_path(source, directory)
    return not module.exists() or module.stat().st_mtime_ns < _changed_ns(source)


if __name__ == "__main__":
    main()
