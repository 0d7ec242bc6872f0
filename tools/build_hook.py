"""The hook that hatchling runs when it builds a wheel. It compiles the loops, if that is possible.

For an editable installation it also makes the links below src/quorumlog/, if they are missing. Four
packages are folders at the root of the project. An editable installation and the tests find them
through symbolic links, which git tracks. A source distribution cannot contain these links, because
its builder would follow them and store the files at the wrong place.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGES_AT_THE_ROOT: Final = ("api", "log", "replication", "discovery")
LOOPS_IN_A_WHEEL: Final = "quorumlog/log/format/loops/compiled"


class BuildHook(BuildHookInterface):
    _modules: str | None = None
    """The temporary directory of a wheel's compiled modules."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            self._link_packages()
            self._compile()
            return
        self._modules = tempfile.mkdtemp(prefix="quorumlog-loops-")
        has_finished = self._compile("--into", self._modules)
        modules = sorted(Path(self._modules).iterdir())
        if has_finished and modules:
            build_data.update(pure_python=False, infer_tag=True)
            for module in modules:
                build_data["force_include"][str(module)] = f"{LOOPS_IN_A_WHEEL}/{module.name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if self._modules is not None:
            shutil.rmtree(self._modules)

    def _link_packages(self) -> None:
        for package in PACKAGES_AT_THE_ROOT:
            link = Path(self.root, "src", "quorumlog", package)
            if not link.exists():
                link.symlink_to(Path("..", "..", package), target_is_directory=True)

    def _compile(self, *arguments: str) -> bool:
        """In another process, so that not even a crash of Cython fails the installation."""
        tool = Path(self.root, "tools", "compile_loops.py")
        command = [sys.executable, str(tool), "--if-possible", *arguments]
        return subprocess.call(command, stdout=sys.stderr) == 0
