"""Writes the classes for threads from those for asyncio: `make pages` (docs/design/client.md).

The class for asyncio is the *original*, the class for threads is its *copy*, and the pair is a
*twin*. A copy begins with the methods that are written by hand. They get the docstring of the
original, and must have its parameters. After the line ``MARK``, this tool writes the other methods
in one of two ways:

- ``TWINS``: the copy holds an instance of the original, which runs in a background event loop. Each
  public method becomes a *forwarder*, such as ``return
  self._background.run(self._client.whoami())``.
- ``TRANSLATED``: the copy needs no event loop. Each method, also a private one, becomes the text of
  the original without ``async`` and ``await`` (:func:`translate`).

The methods in ``ITERATION`` are always translated, because a thread takes records from the cursor
without the event loop.

A copy is one class, and not a generated base with a subclass, because its generated and its written
methods call each other. The base would need a stub for each written method that it calls.

With ``--check``, the tool changes nothing, and fails if a file is out of date. It only reads
source, so it also works while the generated code cannot be imported.
"""

import ast
import re
import subprocess
import sys
import tokenize
from collections.abc import Iterator
from copy import deepcopy
from functools import cache
from io import StringIO
from pathlib import Path
from typing import Final, NamedTuple

from ruff.__main__ import find_ruff_bin

ROOT: Final = Path(__file__).parents[1]
MARK: Final = "    # tools/blocking.py writes the rest of this class: run `make pages`."

Function = ast.FunctionDef | ast.AsyncFunctionDef


class Twin(NamedTuple):
    """A pair of classes with the same methods, named by their paths below ``quorumlog``.

    Attributes:
        copy: the class that this tool changes.
        original: the class whose methods and docstrings are the source.
        inner: the attribute of the copy that holds the original. Empty: the copy has no forwarders.
    """

    copy: str
    original: str
    inner: str = ""


TWINS: Final = (
    Twin("client.blocking.client.Client", "client.client.AsyncClient", "_client"),
    Twin(
        "client.blocking.producer.Producer", "client.producing.producer.AsyncProducer", "_producer"
    ),
    Twin(
        "client.blocking.consumer.Consumer", "client.consuming.consumer.AsyncConsumer", "_consumer"
    ),
    Twin(
        "client.blocking.group_consumer.GroupTransaction",
        "client.groups.consumer.AsyncGroupTransaction",
    ),
    Twin("client.blocking.queue.Queue", "client.groups.queue.AsyncQueue", "_queue"),
    Twin("client.blocking.queue.Job", "client.groups.jobs.AsyncJob"),
    Twin("client.groups.admin.Group", "client.groups.admin.AsyncGroup", "_group"),
    Twin(
        "client.admin.permissions.Permissions",
        "client.admin.permissions.AsyncPermissions",
        "_permissions",
    ),
    Twin("client.blocking.topic_log.TopicLog", "client.events.topic_log.AsyncTopicLog", "_log"),
    Twin(
        "client.blocking.topic_log.TopicSnapshots",
        "client.events.topic_snapshots.AsyncTopicSnapshots",
        "_snapshots",
    ),
    Twin(
        "coordination.blocking.locking.Locks", "coordination.locking.AsyncLocks", "_async_locks()"
    ),
    Twin(
        "coordination.blocking.coordinator.Coordinator",
        "coordination.coordinator.AsyncCoordinator",
        "_async_locks()",
    ),
    Twin("coordination.blocking.table.Table", "coordination.table.AsyncTable", "_table"),
    Twin("coordination.blocking.table.Watch", "coordination.watches.AsyncWatch"),
    Twin("coordination.blocking.locks.Lock", "coordination.locks.AsyncLock", "_lock"),
    Twin(
        "coordination.blocking.locks.Election", "coordination.elections.AsyncElection", "_election"
    ),
    Twin(
        "coordination.blocking.locks.Leadership", "coordination.elections.AsyncLeadership", "_lease"
    ),
    Twin("coordination.transactions.Transaction", "coordination.transactions.AsyncTransaction"),
)
TRANSLATED: Final = (
    Twin("client.blocking.consumer.Batches", "client.consuming.consumer.AsyncBatches"),
    Twin(
        "client.blocking.topic_store.TopicEventStore",
        "client.events.topic_store.AsyncTopicEventStore",
    ),
    Twin("eventstore.store.EventStore", "eventstore.aio.AsyncEventStore"),
    Twin("log.key_index.key_reads.KeyReads", "log.key_index.key_reads.AsyncKeyReads"),
    Twin("projections.runner.ProjectionRunner", "projections.aio.AsyncProjectionRunner"),
)
DOCSTRINGS_ONLY: Final = (
    Twin("eventstore.aggregates.api.AsyncAggregates", "eventstore.aggregates.api.Aggregates"),
    Twin("eventstore.subscription.AsyncSubscription", "eventstore.subscription.Subscription"),
    Twin("replicated.replicated.Replicated", "replicated.machine.MachineGroup"),
    Twin("embedded.aio.AsyncLog", "embedded.log.EmbeddedLog"),
)
"""All their methods are written by hand, and only the docstrings are copied."""

ITERATION: Final = {
    "Consumer": ("__anext__", "batches", "next_batch", "_next_batch", "getmany", "is_stopped")
}
"""The only methods that are translated for these copies. The function ``_seconds`` of their module
checks timeouts: in the wrapper of ``checks_arguments``, a signal handler could drop a result."""

RENAMED: Final = {
    "StopAsyncIteration": "StopIteration",
    "TaskCalls": "ThreadCalls",
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
    "aclose": "close",
    "anext": "next",
}
"""The names in translated code. All others only lose the prefix ``Async`` or suffix ``_async``."""

LEASES: Final = {
    "AsyncLease": "Lease",
    "AsyncHeldLock": "HeldLock",
    "AsyncLeadership": "Leadership",
}
"""Results that must be revoked if Ctrl-C interrupts the call."""

HANDLES: Final = {"Election", "Lock", "Group", "Producer", "Queue", "Table"}
"""Results that are created again in the child of a fork."""

DIRECT: Final = {
    "Client": ("read_key",),
    "Table": ("get", "get_many", "list", "put", "delete"),
}
"""Methods that begin in the calling thread. They follow the rules of runtime/calling_thread.py."""

ASYNCIO_PARAMETER: Final = "cancel_on_loss"
"""The copies lack this parameter, because a thread cannot be cancelled."""

LEFT_OUT: Final = {
    "Leadership": "on_loss",
    "ProjectionRunner": "_close_unopened _ended _start_task _to_thread",
    "Producer": "buffered_bytes",
    "Queue": "take",
    "TopicEventStore": "_prepare",
}
"""Methods of the original that only code in the event loop uses."""

DIFFERENT: Final = {
    "AsyncLog.append",
    "AsyncLog.backup",
    "AsyncLog.close",
    "Consumer.to_arrow",
    "Consumer.work",
    "Election.run",
    "ProjectionRunner.catch_up",
    "ProjectionRunner.run",
    "ProjectionRunner.start",
    "ProjectionRunner.stop",
    "ProjectionRunner.wait_for",
    "Producer.abort",
    "Producer.produce",
    "Producer.send_many",
    "Producer.submit",
    "Queue.get",
    "Queue.work",
}
"""Methods by hand that have their own docstring and parameters."""

_ALL_TWINS: Final = (*TWINS, *TRANSLATED, *DOCSTRINGS_ONLY)
_MAX_ONE_LINE_DOCSTRING: Final = 86
"""The characters that fit in a line of 100, besides the indentation and the quotes."""

_COPIES: Final = {twin.original.rpartition(".")[2]: twin.copy for twin in TWINS}
_NAMES: Final = {
    **{original: copy.rpartition(".")[2] for original, copy in _COPIES.items()},
    **LEASES,
}
_IMPORTS: Final = {
    "Any": "typing",
    "Iterator": "collections.abc",
    "check_running": "quorumlog._base.runtime.affinity",
    "partial": "functools",
    **dict.fromkeys(["kept", *LEASES.values()], "quorumlog.coordination.blocking.locks"),
    **{_NAMES[name]: "quorumlog." + copy.rpartition(".")[0] for name, copy in _COPIES.items()},
}
"""The modules of the names that generated code has, and its original does not."""


class Method(NamedTuple):
    """A method of an original.

    Attributes:
        module: the module that defines it, which can be that of a base class.
        definitions: its overloads, and then its implementation.
    """

    module: str
    definitions: list[Function]


def main() -> None:
    modules = sorted({_split(twin.copy)[0] for twin in _ALL_TWINS})
    # All texts are generated before the first is written, because the caches hold line numbers of
    # the files as they were.
    for module, text in [(module, generated(module)) for module in modules]:
        if text == _source(module):
            continue
        if "--check" in sys.argv:
            sys.exit(f"{_path(module)} is out of date: run `make pages`")
        _path(module).write_text(text, "utf-8")


def generated(module: str) -> str:
    """Return the source of ``module`` as it should be."""
    lines = _source(module).splitlines()
    twins = {_split(twin.copy): twin for twin in _ALL_TWINS}
    imports: dict[str, str] = {}
    # From the end, so that the numbers of the earlier lines remain valid.
    for kind in reversed(_classes(module).values()):
        twin = twins.get((module, kind.name))
        if twin is None:
            continue
        originals = _methods(*_split(twin.original))
        by_hand = _by_hand(module, kind)
        not_generated = {function.name for function in by_hand}
        not_generated.update(LEFT_OUT.get(kind.name, "").split())
        if twin in TRANSLATED:
            _replace_after_mark(lines, kind, list(_translated_methods(twin, not_generated)))
            imports |= _origins(_split(twin.original)[0])
        elif twin in TWINS:
            iteration = ITERATION.get(kind.name, ())
            translated = list(_translated_methods(twin, not_generated)) if iteration else []
            not_generated.update(iteration, _inherited(module, kind))
            missing = [name for name in originals if name not in not_generated]
            if twin.inner:
                direct = DIRECT.get(kind.name, ())
                forwarders = [
                    _forwarder(originals[name], twin.inner, name in direct) for name in missing
                ]
                _replace_after_mark(lines, kind, translated + forwarders)
                for name in missing:
                    imports |= _origins(originals[name].module)
            elif missing:
                sys.exit(f"{twin.copy} lacks {', '.join(missing)}: write that by hand")
        # Of the definitions of an overloaded method, the dictionary keeps the last: the
        # implementation.
        for function in reversed({each.name: each for each in by_hand}.values()):
            if function.name in originals and f"{kind.name}.{function.name}" not in DIFFERENT:
                original = originals[function.name].definitions[-1]
                has_other_parameters = _arguments(function) != _arguments(_signature(original))
                if has_other_parameters and twin not in DOCSTRINGS_ONLY:
                    sys.exit(f"{twin.copy}.{function.name} needs the parameters of {twin.original}")
                _copy_docstring(original, function, lines)
    text = _with_imports("\n".join(lines) + "\n", module, imports | _IMPORTS)
    return _ruff(module, _ruff(module, text, "check", "--select=I,F401", "--fix-only"), "format")


# ---------------------------------------------------------------------------------- writing


def _replace_after_mark(lines: list[str], kind: ast.ClassDef, methods: list[str]) -> None:
    lines[lines.index(MARK, kind.lineno) + 1 : kind.end_lineno] = methods


def _translated_methods(twin: Twin, not_generated: set[str]) -> Iterator[str]:
    """Yield the methods of the original as source for threads."""
    module, class_name = _split(twin.original)
    lines = _source(module).splitlines()
    iteration = ITERATION.get(_split(twin.copy)[1], ())
    for function in _classes(module)[class_name].body:
        if not isinstance(function, Function) or function.name in not_generated:
            continue
        if iteration and function.name not in iteration:
            continue
        first_line = min(node.lineno for node in (function, *function.decorator_list))
        docstring_end = function.body[0].end_lineno
        check = _timeout_check(function) if iteration else []
        head = lines[first_line - 1 : docstring_end]
        text = "\n".join(head + check + lines[docstring_end : function.end_lineno])
        text = translate(text)
        if re.search(r"\basyncio\.\w", text):
            sys.exit(
                f"{twin.original}.{function.name} uses asyncio: write it by hand in {twin.copy}"
            )
        yield f"\n{text}"


def _timeout_check(function: Function) -> list[str]:
    """Return the line that checks the timeout of a public method, if it has one."""
    parameters = ast.unparse(function.args)
    if function.name.startswith("_") or "timeout_s" not in parameters:
        return []
    if "timeout_s: float | None" in parameters:
        return ["        timeout_s = None if timeout_s is None else _seconds(timeout_s)"]
    return ["        timeout_s = _seconds(timeout_s)"]


def _forwarder(method: Method, inner: str, is_direct: bool) -> str:
    """Return the source of a method that calls ``method`` on the attribute ``inner``."""
    lines = []
    for original in method.definitions:
        function = _signature(original)
        decorators = {"property", "overload"}.intersection(
            map(ast.unparse, original.decorator_list)
        )
        result = re.sub(r"Granting\[(\w+)\]", r"\1", _result(original))
        result = re.sub(r"AsyncGenerator\[(.*), None\]", r"Iterator[\1]", result)
        result = re.sub(r"\w+", lambda name: _NAMES.get(name[0], name[0]), result)
        lines += ["", *(f"    @{each}" for each in decorators)]
        lines.append(f"    def {function.name}({ast.unparse(function.args)}) -> {result}:")
        if "overload" in decorators:
            body = ["..."]
        elif "property" in decorators:
            body = [f"return self.{inner}.{function.name}"]
        else:
            target = f"self.{inner}.{function.name}"
            body = list(_body(function, target, is_direct))
        lines += [*_docstring(original), *(f"        {line}" for line in body)]
    return "\n".join(lines)


def _body(function: Function, target: str, is_direct: bool) -> Iterator[str]:
    """Yield the statements of a forwarder to ``target``. The type of the result decides which."""
    result, arguments = _result(function), _arguments(function)
    call = f"{target}({arguments})"
    bound = f"partial({target}, {arguments})" if arguments else target
    names = re.findall(r"\w+", result)
    returned = "" if result == "None" else "return "
    if leases := [LEASES[name] for name in names if name in LEASES]:
        yield f"return kept({leases[0]}, self._background, {bound})"
    elif names[0] == "AsyncGenerator":
        option = ", direct=True" if is_direct else ""
        yield f"return self._background.iterate({call}{option})"
    elif wrapped := next((name for name in names if name in _COPIES), None):
        # An original with its result in quotes imports that class with the first call.
        if is_late := isinstance(function.returns, ast.Constant):
            yield 'check_running("this client")'
        if isinstance(function, ast.AsyncFunctionDef):
            call = f"self._background.run({call})"
        yield f"made = {call}"
        again = f"partial(self.{function.name}, {arguments})"
        yield from _wrapping(wrapped, again, is_late=is_late)
    elif isinstance(function, ast.AsyncFunctionDef):
        run = "run_direct" if is_direct else "run"
        yield f"{returned}self._background.{run}({call})"
    else:
        yield f"{returned}self._background.call({bound})"


def _wrapping(original: str, again: str, *, is_late: bool) -> Iterator[str]:
    """Yield statements that wrap the variable ``made`` in its class for threads, and return it.

    Args:
        original: the class of ``made``.
        again: an expression that repeats the call, for the child of a fork.
        is_late: import the class for threads in the method, and not at the top of the module.
    """
    copy = _NAMES[original]
    if is_late:
        yield f"from {_IMPORTS[copy]} import {copy}"
    if copy in HANDLES:
        yield f"again = {again}"
        yield f"return self._background.register({copy}(made, self._background), again)"
    else:
        yield f"return {copy}(made, self._background)"


def _result(function: Function) -> str:
    assert function.returns is not None
    return ast.unparse(function.returns)


def _signature(original: Function) -> Function:
    """Return ``original`` without the parameter that only makes sense for asyncio."""
    function = deepcopy(original)
    names = [each.arg for each in function.args.kwonlyargs]
    if ASYNCIO_PARAMETER in names:
        place = names.index(ASYNCIO_PARAMETER)
        del function.args.kwonlyargs[place], function.args.kw_defaults[place]
    return function


def _arguments(function: Function) -> str:
    """The arguments of a call that passes on all parameters."""
    parameters = function.args
    passed = [each.arg for each in (*parameters.posonlyargs, *parameters.args)][1:]
    passed += [f"*{parameters.vararg.arg}"] if parameters.vararg else []
    passed += [f"{each.arg}={each.arg}" for each in parameters.kwonlyargs]
    passed += [f"**{parameters.kwarg.arg}"] if parameters.kwarg else []
    return ", ".join(passed)


def _docstring(original: Function) -> list[str]:
    """Return the indented lines of the docstring of ``original``, reworded for threads."""
    if not (text := ast.get_docstring(original)):
        return []
    text = _reworded(text)
    closing = "" if "\n" not in text and len(text) <= _MAX_ONE_LINE_DOCSTRING else "\n"
    return [f"        {line}".rstrip() for line in f'"""{text}{closing}"""'.splitlines()]


def _reworded(docstring: str) -> str:
    text = re.sub(rf"\n +{ASYNCIO_PARAMETER}: .*|await |async (?=with|for)|_async\b", "", docstring)
    text = text.replace("AsyncClient", "Client").replace("an ``with", "a ``with")
    return text.replace("with ``await`` or ``with``", "in a ``with`` statement")


def _copy_docstring(original: Function, function: Function, lines: list[str]) -> None:
    """In ``lines``, give ``function`` the docstring of ``original``, if that has one."""
    if (docstring := _docstring(original)) and not function.decorator_list:
        first = function.body[0]
        end = first.end_lineno if ast.get_docstring(function) else first.lineno - 1
        lines[first.lineno - 1 : end] = docstring


def _with_imports(text: str, module: str, origins: dict[str, str]) -> str:
    """Import the names that ``text`` lacks; only for type checkers, if they occur in quotes."""
    report = _ruff(module, text, "check", "--select=F821", "--exit-zero", "--output-format=concise")
    tree = ast.parse(text)
    results = [each for each in ast.walk(tree) if isinstance(each, ast.arg | Function)]
    hints = [each.annotation if isinstance(each, ast.arg) else each.returns for each in results]
    quoted = " ".join(str(each.value) for each in hints if isinstance(each, ast.Constant))
    for name in sorted(set(re.findall(r"Undefined name `(\w+)`", report))):
        line, guard = f"from {origins[name]} import {name}\n", "\nif TYPE_CHECKING:\n"
        if guard in text and re.search(rf"\b{name}\b", quoted):
            text = text.replace(guard, f"{guard}    {line}", 1)
        else:
            text = text.replace("\nfrom quorumlog", f"\n{line}from quorumlog", 1)
    return text


def _ruff(module: str, text: str, *arguments: str) -> str:
    command = [find_ruff_bin(), *arguments, "--quiet", f"--stdin-filename={_path(module)}"]
    return subprocess.check_output(command, input=text, encoding="utf-8", cwd=ROOT)


# ------------------------------------------------------------------------------ translating


def translate(method: str) -> str:
    """Return the source of an asyncio method, indented as in its class, as a synchronous one.

    The syntax tree says what to replace, so strings and comments stay as they are. The replacements
    are made in the text, because ``ast.unparse`` would drop the comments.
    """
    header = "class _:\n"
    source = f"{header}{method}\n"
    # One at a time, because each moves the positions of the others, and can contain some.
    while (changed := _with_one_replacement(source)) is not None:
        source = changed
    return _with_synchronous_names(source).removeprefix(header).rstrip()


def _with_one_replacement(source: str) -> str | None:
    lines = source.encode().splitlines(keepends=True)  # the columns of a tree count bytes
    for parent in ast.walk(ast.parse(source)):
        for node, text in _replacements(parent, source):
            if text == _text(node, source):
                continue
            assert node.end_lineno is not None
            middle = b""
            if text:
                before = lines[node.lineno - 1][: node.col_offset]
                after = lines[node.end_lineno - 1][node.end_col_offset :]
                middle = before + text.encode() + after
            lines[node.lineno - 1 : node.end_lineno] = [middle]
            return b"".join(lines).decode()
    return None


def _replacements(node: ast.AST, source: str) -> Iterator[tuple[ast.expr | ast.stmt, str]]:
    """Yield ``node`` or parts of it, each with its synchronous text. Empty: remove its lines."""
    match node:
        case ast.stmt() if _is_pacing(node):
            yield node, ""
        case ast.Call(
            ast.Name("to_thread") | ast.Attribute(attr="to_thread" | "_to_thread"),
            [function, *arguments],
            keywords,
        ):
            passed = ", ".join(_text(each, source) for each in (*arguments, *keywords))
            yield node, f"{_text(function, source)}({passed})"
        case ast.Attribute(ast.Name("asyncio"), "current_task"):
            yield node, "threading.current_thread"
        case ast.Subscript(ast.Name("Awaitable"), result):
            yield node, _text(result, source)
        case ast.ListComp(ast.Name(item), [ast.comprehension(ast.Name(target), items, [])]):
            if item == target:
                yield node, f"list({_text(items, source)})"
        case ast.FunctionDef() | ast.AsyncFunctionDef() if ast.get_docstring(node):
            yield node.body[0], _reworded(_text(node.body[0], source))
    annotation = getattr(node, "annotation", None) or getattr(node, "returns", None)
    if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
        yield annotation, repr(_with_synchronous_names(annotation.value))


def _is_pacing(statement: ast.stmt) -> bool:
    """Whether ``statement`` only serves to pause for other tasks (runtime/pacer.py)."""
    match statement:
        case ast.Assign([ast.Name("pacer")]) | ast.AugAssign(ast.Attribute(ast.Name("pacer"))):
            return True
        case ast.If(ast.Compare(ast.Attribute(ast.Name("pacer"))), body, []):
            return all(map(_is_pacing, body))
        case ast.Expr(ast.Await(ast.Call(ast.Attribute(ast.Name("self"), name)))):
            return name.startswith("_pace")
    return False


def _with_synchronous_names(source: str) -> str:
    """Remove the keywords ``async`` and ``await``, and apply ``RENAMED``."""
    lines = StringIO(source).readlines()
    for token in reversed(list(tokenize.generate_tokens(StringIO(source).readline))):
        if token.type != tokenize.NAME:
            continue
        (row, start), (_, end) = token.start, token.end
        before, after = lines[row - 1][:start], lines[row - 1][end:]
        if token.string in ("async", "await"):
            lines[row - 1] = before + after.lstrip(" ")
        else:
            name = token.string.removeprefix("Async").removesuffix("_async")
            lines[row - 1] = before + RENAMED.get(name, name) + after
    return "".join(lines)


def _text(node: ast.AST, source: str) -> str:
    return ast.get_source_segment(source, node) or ""


# ---------------------------------------------------------------------------------- reading


def _methods(module: str, name: str) -> dict[str, Method]:
    """The public methods of a class, with those of its bases."""
    kind = _classes(module)[name]
    own: dict[str, Method] = {}
    for each in kind.body:
        if isinstance(each, Function) and not each.name.startswith("_"):
            own.setdefault(each.name, Method(module, [])).definitions.append(each)
    return _inherited(module, kind) | own


def _inherited(module: str, kind: ast.ClassDef) -> dict[str, Method]:
    found: dict[str, Method] = {}
    for base in reversed(kind.bases):
        name = ast.unparse(base).partition("[")[0]
        if (origin := _origins(module).get(name, "")).startswith("quorumlog."):
            found |= _methods(origin, name)
            for twin in (*TWINS, *TRANSLATED):
                if _split(twin.copy) == (origin, name):  # it may get further methods in this run
                    found |= _methods(*_split(twin.original))
    return found


def _by_hand(module: str, kind: ast.ClassDef) -> list[Function]:
    """Return the methods of a copy that come before its mark."""
    lines = _source(module).splitlines()
    functions = (each for each in kind.body if isinstance(each, Function))
    return [each for each in functions if MARK not in lines[kind.lineno : each.lineno]]


@cache
def _origins(module: str) -> dict[str, str]:
    """For each name in ``module``, the module from which to import it."""
    found = dict.fromkeys(re.findall(r"^(?:class )?(\w+)", _source(module), re.MULTILINE), module)
    for each in ast.walk(ast.parse(_source(module))):
        if isinstance(each, ast.ImportFrom) and each.module:
            found |= {alias.name: each.module for alias in each.names}
    return found


@cache
def _classes(module: str) -> dict[str, ast.ClassDef]:
    body = ast.parse(_source(module)).body
    return {each.name: each for each in body if isinstance(each, ast.ClassDef)}


def _split(kind: str) -> tuple[str, str]:
    """Return the full module name and the class name of a path as in :class:`Twin`."""
    module, _, name = kind.rpartition(".")
    return f"quorumlog.{module}", name


def _source(module: str) -> str:
    return _path(module).read_text("utf-8")


def _path(module: str) -> Path:
    return ROOT.joinpath("src", *module.split(".")).with_suffix(".py")


if __name__ == "__main__":
    main()
