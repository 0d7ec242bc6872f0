"""Runs a node that counts its calls: ``python -m bench.counted_node DIRECTORY NODE_COMMAND...``.

At each ``SIGNAL``, it writes what it has counted since the previous one to ``DIRECTORY/PID.json``.
Counting begins with the first signal.
"""

import cProfile
import json
import os
import runpy
import signal
import sys
import time
from collections import Counter
from pathlib import Path
from types import CodeType
from typing import Any, Final

from quorumlog.api.peers import frames

SIGNAL: Final = signal.SIGRTMIN

GENERATED: Final = "generated"
"""Stands for the file of an ``__init__`` that ``dataclass`` has written."""


class _Counters:
    """The calls of Python functions, and the frames and messages from other nodes."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / f"{os.getpid()}.json"
        self._split_frame = frames.split_frame
        self._reset()

    def split_frame(self, frame: bytes) -> Any:
        messages = self._split_frame(frame)
        self._traffic["frames"] += 1
        self._traffic["messages"] += len(messages)
        return messages

    def report(self, *_: object) -> None:
        self._profile.disable()
        seconds = time.monotonic() - self._began_s
        calls: Counter[str] = Counter()
        # Not pstats, which keeps only one of the functions that share file, line and name.
        for entry in self._profile.getstats():
            if isinstance(entry.code, CodeType) and entry.code.co_filename != __file__:
                calls[_name_of(entry.code)] += entry.callcount
        unfinished = self._path.with_suffix(".new")
        unfinished.write_text(
            json.dumps({"seconds": seconds, "calls": calls, "traffic": self._traffic})
        )
        unfinished.replace(self._path)
        self._reset()
        self._profile.enable()

    def _reset(self) -> None:
        self._profile = cProfile.Profile(builtins=False)
        self._traffic: Counter[str] = Counter()
        self._began_s = time.monotonic()


def _name_of(code: CodeType) -> str:
    """The file, a space, and the function."""
    if code.co_filename == "<string>" and code.co_name == "__init__":
        # The code does not know its class, so its fields have to tell.
        return f"{GENERATED} __init__({', '.join(code.co_varnames[1 : code.co_argcount])})"
    _, is_ours, file = code.co_filename.rpartition("/quorumlog/")
    return f"{file if is_ours else f'python/{Path(file).name}'} {code.co_qualname}"


def main() -> None:
    directory, _python, _option, module, *arguments = sys.argv[1:]
    counters = _Counters(Path(directory))
    frames.split_frame = counters.split_frame  # before the node's modules import the name
    signal.signal(SIGNAL, counters.report)
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__")


if __name__ == "__main__":
    main()
