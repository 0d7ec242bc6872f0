"""Checks that the library neither inspects nor alters the program that uses it: `make check`.

Ruff finds the banned imports and functions. It runs with settings of its own, because tests and
tools may use them, and because no ``noqa`` may excuse one. It does not know the types of objects,
so this tool finds the banned attributes itself, by their names. It also searches the text of
Cython's sources, which ruff cannot read.

It also checks that all tasks are started through ``runtime/tasks.py``.
"""

import ast
import json
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[1]
SOURCES: Final = ("api", "discovery", "log", "replication", "src", "packages/*/src")

Exceptions = Mapping[str, Mapping[str, str]]

_NODE: Final = "runs only in a node's own process"
_FORK_SERVER: Final = "runs in its own process, from which the nodes of test clusters are forked"
_SIGNALS: Final = "nothing else tells a signal handler's exception from the library's own"

_EAGER: Final = "asyncio to start a task (see runtime/tasks.py)"

EXCEPTIONS: Final[Exceptions] = {
    "frames": {
        "_base/signal_handlers.py": _SIGNALS,
        "_base/program_warnings.py": "a warning names the program's line",
        "server/node/loop_watch.py": "logs where a node's event loop is blocked",
        "tracing/spans.py": "formats a traceback without source lines and messages",
    },
    "bytecode": {
        "_base/signal_handlers.py": _SIGNALS,
    },
    "heap scans": {
        "_shared/net/grpc_use.py": "a fork must collect closed channels first, and keep others",
        "testing/fork_server.py": _FORK_SERVER,
    },
    "tuning": {
        "cli/main.py": "the command's own process exits sooner, unless it has run a user's code",
        "cli/work.py": "the command's own process must stop in time while handlers compute",
        "local/directory.py": _NODE,
        "local/process.py": _NODE,
        "server/node/loop_watch.py": _NODE,
        "server/node/main.py": _NODE,
        "_base/runtime/collector.py": _NODE,
        "protocol/surroundings.py": "defines a function that is banned below",
        "_base/runtime/system.py": "defines two functions that are banned below",
        "testing/fork_server.py": _FORK_SERVER,
    },
    "import hooks": {
        "local/directory.py": _NODE,
    },
    "private parts": {
        "_base/runtime/cpython.py": "no API tells of subinterpreters, or frees import locks",
    },
    _EAGER: {
        "_base/runtime/tasks.py": "wraps them, so that the program's task factory changes no order"
    },
}
"""For each kind of trick, the files that may use it and why. Paths omit ``src/quorumlog/``."""

BANNED_NAMES: Final = {
    "frames": """
        sys._getframe sys._current_frames sys.settrace sys.setprofile sys.monitoring
        inspect.currentframe inspect.stack inspect.trace inspect.getouterframes
        inspect.getinnerframes inspect.getframeinfo inspect.getargvalues
        traceback.walk_stack traceback.extract_stack
    """,
    "bytecode": "dis opcode inspect.getclosurevars inspect.getsource inspect.getsourcelines",
    "heap scans": "gc.collect gc.get_objects gc.get_referrers gc.get_referents",
    "tuning": """
        gc.disable gc.enable gc.freeze gc.unfreeze gc.set_threshold gc.callbacks
        sys.setswitchinterval sys.setrecursionlimit threading.stack_size resource.setrlimit os.nice
        quorumlog._base.runtime.collector quorumlog._base.runtime.heap
        quorumlog._base.runtime.system.raise_descriptor_limit
        quorumlog._base.runtime.system.shorten_switch_interval
        quorumlog.protocol.surroundings.raise_limits
    """,
    "import hooks": "sys.meta_path sys.path_hooks",
    "private parts": """
        grpc._cython grpc._channel grpc.aio._call grpc.aio._channel importlib._bootstrap
        _asyncio asyncio.base_events asyncio.base_futures asyncio.base_tasks asyncio.events
        asyncio.futures asyncio.tasks asyncio.selector_events asyncio.proactor_events
        asyncio.unix_events asyncio.sslproto ctypes.pythonapi
    """,
    _EAGER: """
        asyncio.create_task asyncio.ensure_future asyncio.gather asyncio.TaskGroup
        asyncio.as_completed
    """,
}

BANNED_ATTRIBUTES: Final = {
    "frames": re.compile(
        r"f_(back|code|globals|locals|lasti|lineno|trace)|tb_(frame|lasti)"
        r"|(ag|cr|gi)_(frame|code|await|yieldfrom)"
    ),
    "bytecode": re.compile(r"co_(code|consts|names|varnames|freevars)|__(code|closure|globals)__"),
    "private parts": re.compile(r"_(log_traceback|log_destroy_pending|fut_waiter|asyncio_\w+)"),
}

_FOREIGN_OBJECT: Final = re.compile(
    r"(.*[._])?(loop|future|task)(\(\))?|asyncio|grpc(\.aio)?|logging|threading|sys\.modules\W.*"
)
"""Expressions whose private attributes belong to another library."""
_LOOP: Final = re.compile(r".*loop(\(\))?")
_PRIVATE: Final = re.compile(r"_[a-zA-Z]\w*")
_NOT_CODE: Final = re.compile(r'"""[\s\S]*?"""|"(?:\\.|[^"\\\n])*"|#.*')


class Finding(NamedTuple):
    path: Path
    line: int
    kind: str


def main() -> None:
    if found := problems(ROOT, EXCEPTIONS):
        sys.exit("\n".join([*found, 'See "No tricks" in CONTRIBUTING.md.']))


def problems(root: Path, exceptions: Exceptions) -> list[str]:
    """Describe each trick without an exception, and each exception without a trick."""
    # Resolved, because `src/quorumlog` has links to the folders at the root.
    files = {path.resolve() for source in SOURCES for path in root.glob(f"{source}/**/*.p[xy]*")}
    paths = sorted(path for path in files if path.suffix == ".py" and path.parent.name != "_pb")
    in_cython = _banned_in_cython([path for path in files if path.suffix in (".pyx", ".pxi")])
    allowed = {(kind, name) for kind, names in exceptions.items() for name in names}
    unused = set(allowed)
    lines = []
    for path, line, kind in sorted({*_banned_names(paths), *_banned_attributes(paths), *in_cython}):
        relative = path.relative_to(root.resolve()).as_posix()
        use = kind, relative.removeprefix("src/quorumlog/")
        unused.discard(use)
        if use not in allowed:
            lines.append(f"{relative}:{line}: the library must not use {kind}")
    return lines + [f"{name}: remove its exception for {kind}" for kind, name in sorted(unused)]


def _banned_names(paths: list[Path]) -> Iterator[Finding]:
    bans = ", ".join(
        f'"{name}".msg = "{kind}"' for kind, names in BANNED_NAMES.items() for name in names.split()
    )
    command = [
        *(sys.executable, "-m", "ruff", "check", "--isolated", "--no-cache", "--ignore-noqa"),
        *("--exit-zero", "--output-format=json", "--target-version=py311"),
        "--select=TID251,S102,S307",
        f"--config=lint.flake8-tidy-imports.banned-api = {{{bans}}}",
    ]
    for found in json.loads(subprocess.check_output([*command, *paths])):
        is_name = found["code"] == "TID251"
        kind = found["message"].rpartition(": ")[2] if is_name else "exec or eval"
        yield Finding(Path(found["filename"]), found["location"]["row"], kind)


def _banned_attributes(paths: list[Path]) -> Iterator[Finding]:
    for path in paths:
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Attribute | ast.Call):
                yield from (Finding(path, node.lineno, kind) for kind in _kinds_of(node))


def cython_code(text: str) -> list[str]:
    """Return the lines of a source without its comments and strings."""
    return _NOT_CODE.sub(lambda found: "\n" * found[0].count("\n"), text).splitlines()


def _banned_in_cython(paths: list[Path]) -> Iterator[Finding]:
    bans = {name: kind for kind, names in BANNED_NAMES.items() for name in names.split()}
    bans |= dict.fromkeys(("exec", "eval"), "exec or eval")
    for path in paths:
        for number, line in enumerate(cython_code(path.read_text("utf-8")), 1):
            names = re.findall(r"[\w.]+", line)
            if names[:1] == ["from"]:
                names = [f"{names[1]}.{name}" for name in names[3:]]
            attributes = re.findall(r"\.(\w+)", line)
            for ban, kind in bans.items():
                if any(f"{name}.".startswith(f"{ban}.") for name in names):
                    yield Finding(path, number, kind)
            for kind, pattern in BANNED_ATTRIBUTES.items():
                if any(map(pattern.fullmatch, attributes)):
                    yield Finding(path, number, kind)


def _kinds_of(node: ast.expr) -> Iterator[str]:
    match node:
        case ast.Attribute(owner, name, context):
            is_assigned = isinstance(context, ast.Store)
        case ast.Call(
            ast.Name("getattr" | "hasattr" | "setattr" as function),
            [owner, ast.Constant(str(name)), *_],
        ):
            is_assigned = function == "setattr"
        case ast.Call(ast.Attribute(ast.Name("asyncio"), "Task")):
            yield _EAGER
            return
        case _:
            return
    yield from (kind for kind, pattern in BANNED_ATTRIBUTES.items() if pattern.fullmatch(name))
    if is_assigned and name == "__class__":
        yield "assignments to __class__"
    if _PRIVATE.fullmatch(name) and _FOREIGN_OBJECT.fullmatch(ast.unparse(owner)):
        yield "private parts"
    if name == "create_task" and _LOOP.fullmatch(ast.unparse(owner)):
        yield _EAGER


if __name__ == "__main__":
    main()
