"""``python -m fuzz --seconds 60``, or ``make fuzz``, fuzzes every decoder with atheris.

Each target runs in a separate process, because atheris ends its process. The corpus is kept in
``.cache/fuzz/<target>``. An input that causes a failure is written to ``.cache/fuzz``, and
``python -m fuzz --target NAME --input FILE`` runs it again, also without atheris.
"""

import argparse
import hashlib
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from fuzz.target import Target

CACHE: Final = Path(".cache/fuzz")
MEMORY_MIB: Final = 2048
"""Maximum memory of a process. Exceeding it is a failure."""

ALLOCATION_MIB: Final = 256
"""Maximum size of a single allocation."""

MAX_INPUT_BYTES: Final = 16 * 1024
INPUT_TIMEOUT_S: Final = 10


def main() -> int:
    parser = argparse.ArgumentParser(prog="fuzz", description="Fuzz every decoder.")
    parser.add_argument(
        "--seconds",
        type=int,
        default=60,
        help="Fuzz for this time, divided among the targets (default 60).",
    )
    parser.add_argument("--target", help="Fuzz only the target with this name.")
    parser.add_argument("--prefix", default="", help="Fuzz only targets whose names begin so.")
    parser.add_argument(
        "--input", type=Path, help="Run the target with the input in this file, without fuzzing."
    )
    options = parser.parse_args()
    if options.seconds < 1:
        parser.error(f"--seconds must be at least 1, not {options.seconds}")
    if options.input is not None:
        _named(options.target, parser).run(options.input.read_bytes())
        return 0
    if options.target is not None:
        import atheris

        with atheris.instrument_imports(include=["quorumlog"]):
            target = _named(options.target, parser)
            target.run(target.seeds()[0])  # for what is imported at its first use
        _fuzz(target, options.seconds)
    return _fuzz_all(options.seconds, options.prefix)


def _named(name: str | None, parser: argparse.ArgumentParser) -> Target:
    targets = _imported_targets(name or "")
    for target in targets:
        if target.name == name:
            return target
    parser.error(f"--target must be one of {', '.join(each.name for each in targets)}")


def _imported_targets(prefix: str) -> Sequence[Target]:
    """Under the sanitizers, atheris would take long to instrument the modules of all targets."""
    if prefix.startswith("loops."):
        from fuzz.loop_targets import LOOP_TARGETS

        return LOOP_TARGETS
    from fuzz.targets import TARGETS

    return TARGETS


def _fuzz_all(seconds: int, prefix: str) -> int:
    targets = [each for each in _imported_targets(prefix) if each.name.startswith(prefix)]
    if not targets:
        sys.exit(f"the name of no target begins with {prefix}")
    share_s = max(seconds // len(targets), 1)
    failed = []
    for target in targets:
        command = [sys.executable, "-m", "fuzz", "--target", target.name]
        done = subprocess.run(
            [*command, "--seconds", str(share_s)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        lines = done.stdout.decode(errors="replace").splitlines()
        runs = next((line for line in reversed(lines) if line.startswith("Done ")), "stopped")
        print(f"{target.name:20} {'failed' if done.returncode else 'ok':7} {runs}", flush=True)
        if done.returncode:
            failed.append(target.name)
            print("\n".join(f"    {line[:300]}" for line in lines[-40:]), flush=True)
    if failed:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


def _fuzz(target: Target, seconds: int) -> None:
    """Run the fuzzer, which ends the process. Its exit code is not 0 after a failure."""
    import atheris

    corpus = CACHE / target.name
    corpus.mkdir(parents=True, exist_ok=True)
    for seed in target.seeds():
        (corpus / hashlib.sha1(seed).hexdigest()).write_bytes(seed)
    arguments = [
        sys.argv[0],
        str(corpus),
        f"-max_total_time={seconds}",
        f"-max_len={MAX_INPUT_BYTES}",
        f"-rss_limit_mb={MEMORY_MIB}",
        f"-malloc_limit_mb={ALLOCATION_MIB}",
        f"-timeout={INPUT_TIMEOUT_S}",
        f"-artifact_prefix={CACHE}/{target.name}-",
        "-verbosity=1",
    ]
    atheris.Setup(arguments, lambda data: _run(target, data))
    atheris.Fuzz()


def _run(target: Target, data: bytes) -> None:
    target.run(data)


if __name__ == "__main__":
    sys.exit(main())
