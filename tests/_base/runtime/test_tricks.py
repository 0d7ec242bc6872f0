"""tools/tricks.py. `make check` runs it on the source."""

import pytest

from tools import tricks

pytest.importorskip("ruff")

TRICKS = {
    "exec('1')": "exec or eval",
    "eval('1')": "exec or eval",
    "import sys; sys._getframe()  # noqa": "frames",
    "from inspect import currentframe as here": "frames",
    "getattr(items, 'ag_frame', None)": "frames",
    "import dis": "bytecode",
    "handler.__closure__": "bytecode",
    "import gc as collector; collector.freeze()": "tuning",
    "from quorumlog._base.runtime.heap import keep_freed_memory": "tuning",
    "import gc; gc.get_objects()": "heap scans",
    "sys.meta_path.append(finder)": "import hooks",
    "from grpc._cython import cygrpc": "private parts",
    "from asyncio import base_events": "private parts",
    "self._loop._ready": "private parts",
    "asyncio.get_running_loop()._scheduled": "private parts",
    "result._log_traceback = False": "private parts",
    "value.__class__ = Other": "assignments to __class__",
}


def problems_of(root, lines, exceptions):
    (root / "log").mkdir()
    (root / "log/a.py").write_text("\n".join(lines))
    return tricks.problems(root, exceptions)


def test_each_trick_is_reported_with_its_line(tmp_path):
    assert problems_of(tmp_path, TRICKS, {}) == [
        f"log/a.py:{line}: the library must not use {kind}"
        for line, kind in enumerate(TRICKS.values(), 1)
    ]


def test_tricks_in_cython_are_reported(tmp_path):
    lines = ['"""import dis', '"""', "from gc import freeze", "cdef object f = it.f_back  # eval"]
    (tmp_path / "log").mkdir()
    (tmp_path / "log/a.py").touch()
    (tmp_path / "log/b.pyx").write_text("\n".join(lines))
    assert tricks.problems(tmp_path, {}) == [
        "log/b.pyx:3: the library must not use tuning",
        "log/b.pyx:4: the library must not use frames",
    ]


def test_plain_code_passes(tmp_path):
    lines = ["self._loop.time()", "self._ready", "value.__class__", "space.f_blocks", "'f_back'"]
    assert problems_of(tmp_path, lines, {}) == []


def test_an_exception_covers_one_kind_and_must_be_needed(tmp_path):
    exceptions = {"bytecode": {"log/a.py": "a reason"}, "tuning": {"log/a.py": "a reason"}}
    assert problems_of(tmp_path, ["import dis", "frame.f_back"], exceptions) == [
        "log/a.py:2: the library must not use frames",
        "log/a.py: remove its exception for tuning",
    ]


def test_tasks_are_started_in_one_way(tmp_path):
    names = ["create_task", "ensure_future", "gather", "TaskGroup", "as_completed", "Task"]
    loops = ["loop", "self._loop", "asyncio.get_running_loop()"]
    lines = [f"import asyncio; asyncio.{name}(work)" for name in names]
    lines += [f"{loop}.create_task(work)" for loop in loops]
    allowed = ["tasks.create_task(work)", "task: asyncio.Task[None]"]
    found = problems_of(tmp_path, lines + allowed, {})
    assert len(found) == len(lines)
    assert all("runtime/tasks.py" in each for each in found)
