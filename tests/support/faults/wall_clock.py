"""Runs a node whose wall clock a test can set: ``python wall_clock.py FILE COMMAND…``.

``COMMAND`` is ``python -m quorumlog …``. The clock is wrong by the milliseconds in ``FILE``.
"""

import runpy
import sys
from pathlib import Path

from quorumlog._base.runtime.system import SystemClock


def launcher(file: Path) -> tuple[str, ...]:
    """Return the prefix of a node's command. Its clock is right at first."""
    set_skew(file, 0)
    return sys.executable, "-P", __file__, str(file)


def set_skew(file: Path, skew_ms: int) -> None:
    written = file.with_suffix(".new")
    written.write_text(str(skew_ms))
    written.replace(file)


def _main(file: Path, arguments: list[str]) -> None:
    wall_ms = SystemClock.wall_ms
    SystemClock.wall_ms = lambda self: wall_ms(self) + int(file.read_text())
    sys.argv = arguments
    runpy.run_module("quorumlog", run_name="__main__")


if __name__ == "__main__":
    _main(Path(sys.argv[1]), sys.argv[4:])
