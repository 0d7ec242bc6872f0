"""The parts that need the tests' simulator or their network faults, and so live in ``tests/``."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Final

from bench.figures import Scale
from bench.report import Report, heading

_ROOT: Final = Path(__file__).parents[1]
_FAILURE_S: Final = 15.0
_NODES: Final = 30
_LEAST_NODES: Final = 4
"""Three replicas of a new topic need three nodes besides the killed one."""
_PARTITIONS: Final = 10_000


def measure_stalls(directory: Path, scale: Scale) -> Report:
    return _run("support.faults.stalls", scale, f"--seconds={_FAILURE_S * scale.factor}")


def measure_large_cluster(directory: Path, scale: Scale) -> Report:
    nodes = max(scale.count(_NODES), _LEAST_NODES)
    return _run("sim.scale", scale, f"--nodes={nodes}", f"--partitions={scale.count(_PARTITIONS)}")


def _run(module: str, scale: Scale, *options: str) -> Report:
    """Once, whatever the number of rounds. ``module`` prints Markdown."""
    environment = {**os.environ, "PYTHONPATH": str(_ROOT / "tests")}
    command = [sys.executable, "-m", module, *options]
    printed = subprocess.check_output(command, cwd=_ROOT, env=environment, text=True)
    return Report(f"{heading(replace(scale, repeats=1))}\n\n{printed.strip()}\n")
