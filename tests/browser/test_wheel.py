"""Here, because building the wheel needs its build system from the package index."""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_wheel_has_all_files_of_the_console(tmp_path):
    command = ["pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", tmp_path, ROOT]
    environment = os.environ | {"QUORUMLOG_NO_EXTENSIONS": "1"}  # which saves time
    subprocess.run([sys.executable, "-m", *command], env=environment, check=True)
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        packed = {name for name in wheel.namelist() if "/console/static/" in name}
    files = (ROOT / "src/quorumlog/server/http/console/static").rglob("*.*")
    assert packed == {str(file.relative_to(ROOT / "src")) for file in files}
