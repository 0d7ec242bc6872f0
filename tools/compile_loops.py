"""Compiles the loops in log/format/loops/compiled/ that have changed, beside their sources."""

import os
import sysconfig
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
SOURCES: Final = ROOT / "log" / "format" / "loops" / "compiled"
PACKAGE: Final = "quorumlog.log.format.loops.compiled"

DIRECTIVES: Final = {
    "language_level": 3,
    "boundscheck": True,
    "initializedcheck": True,
    "nonecheck": True,
    "overflowcheck": False,
    "auto_pickle": False,
}


def compiled_path(source: Path, directory: Path) -> Path:
    return directory / (source.stem + sysconfig.get_config_var("EXT_SUFFIX"))


def is_outdated(source: Path, directory: Path) -> bool:
    compiled = compiled_path(source, directory)
    newest = max(path.stat().st_mtime for path in (source, *SOURCES.glob("*.pxi")))
    return not compiled.exists() or compiled.stat().st_mtime < newest


def build(sources: list[Path], directory: Path) -> None:
    from Cython.Build import cythonize
    from setuptools import Distribution, Extension

    with tempfile.TemporaryDirectory() as temporary:
        extensions = [
            Extension(f"{PACKAGE}.{source.stem}", [str(source)], extra_compile_args=["-O2", "-g0"])
            for source in sources
        ]
        modules = cythonize(
            extensions, build_dir=temporary, compiler_directives=DIRECTIVES, quiet=True
        )
        command = Distribution({"ext_modules": modules}).get_command_obj("build_ext")
        command.build_lib = command.build_temp = temporary
        command.parallel = os.cpu_count()
        command.ensure_finalized()
        command.run()
        for source in sources:
            target = compiled_path(source, directory)
            target.unlink(missing_ok=True)  # a running process may have mapped it
            target.write_bytes(
                Path(command.get_ext_fullpath(f"{PACKAGE}.{source.stem}")).read_bytes()
            )


if __name__ == "__main__":
    if outdated := [each for each in sorted(SOURCES.glob("*.pyx")) if is_outdated(each, SOURCES)]:
        build(outdated, SOURCES)
