#!/usr/bin/env bash
# Put Python for Windows, with the dependencies of quorumlog, into .cache/windows unless it is there
# with the present dependencies.
# Needs micromamba and binutils. tests/systems/test_windows.py runs it with Wine.
set -euo pipefail
cd "$(dirname "$0")/.."
python=${PYTHON:-.venv/bin/python}
target=.cache/windows

# pip evaluates markers for the system that it runs on.
needed=$("$python" -c '
import tomllib
with open("pyproject.toml", "rb") as file:
    needed = tomllib.load(file)["project"]["dependencies"]
print("colorama", *(each for each in needed if "win32" not in each), sep="\n")
')
[ -f "$target/complete" ] && [ "$(cat "$target/complete")" = "$needed" ] && exit 0

rm -rf "$target"
micromamba create --quiet --yes --prefix "$PWD/$target" --platform win-64 --channel conda-forge python=3.12 >/dev/null
echo "$needed" | "$python" -m pip --quiet --disable-pip-version-check install --target "$target/Lib/site-packages" \
  --platform win_amd64 --python-version 3.12 --only-binary :all: --requirement /dev/stdin
# Wine 8 lacks this library, from which extensions in Rust get random numbers.
printf 'LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$target/random.def"
ld -m i386pep --shared --entry 0 -o "$target/bcryptprimitives.dll" "$target/random.def"
echo "$needed" >"$target/complete"
