"""The manual's programs and ``examples/`` use only public names, and only the recommended ways."""

import ast
import re
from collections.abc import Iterator
from importlib import import_module

import pytest

import quorumlog
from docs.examples import PAGES, ROOT, examples
from tools.python_api import PACKAGES

EXPORTING = [f"quorumlog{name}" for name in (*PACKAGES, ".discovery", ".eventsourcing")]
PUBLIC = {
    *EXPORTING,
    *(f"{name}.{each}" for name in EXPORTING for each in import_module(name).__all__),
    *(f"quorumlog.errors.{name}" for name in quorumlog.__all__ if hasattr(quorumlog.errors, name)),
    "quorumlog.backups.restore_partition",
    "quorumlog.django.models.OutboxRow",
}
"""As docs/reference/python-api.md says."""

CONSUMERS = {"consumer", "group_consumer"}
READS = {"batches", "getmany", "next_batch"}
ITERATIONS = {"aiter", "anext", "enumerate", "islice", "iter", "list", "next", "sorted", "zip"}
NAMED_TUPLES = {"_asdict", "_fields", "_make", "_replace"}


def programs() -> Iterator[tuple[str, str]]:
    for file in sorted((ROOT / "examples").rglob("*.py")):
        yield str(file.relative_to(ROOT)), file.read_text("utf-8")
    for page in (*PAGES, *ROOT.glob("examples/*/*.md"), *ROOT.glob("packages/*/README.md")):
        for example in examples(page):
            if example.language == "python":
                yield str(page.relative_to(ROOT)), "\n" * example.line + example.content


def internal_names(tree: ast.AST) -> Iterator[tuple[int, str]]:
    for node in ast.walk(tree):
        match node:
            case ast.Import(names):
                paths = [each.name for each in names]
            case ast.ImportFrom(module, names):
                paths = [f"{module}.{each.name}" for each in names]
            case ast.Attribute(owner, name):
                is_private = re.match("_[a-z]", name)
                is_own = ast.unparse(owner) in ("self", "cls")
                if is_private and not is_own and name not in NAMED_TUPLES:
                    yield node.lineno, f"{name} is private"
                paths = [ast.unparse(node)] if ast.unparse(owner) in EXPORTING else []
            case _:
                continue
        for path in paths:
            if path.partition(".")[0] == "quorumlog" and path not in PUBLIC:
                yield node.lineno, f"{path} is not public"


def commits_automatically(node: ast.AST) -> bool:
    match node:
        case ast.Call(ast.Attribute(_, method), _, keywords) if method in CONSUMERS:
            named = {each.arg: ast.unparse(each.value) for each in keywords}
            commits = method == "group_consumer" or bool(named.keys() & {"group", "checkpoint"})
            return commits and named.get("auto_commit_s") != "None"
    return False


def read_from(node: ast.AST) -> list[ast.expr]:
    """The expressions that ``node`` reads records from, if they are consumers."""
    match node:
        case ast.For() | ast.AsyncFor() | ast.comprehension():
            return [node.iter]
        case ast.Call(ast.Attribute(owner, method)) if method in READS:
            return [owner]
        case ast.Call(ast.Name(function), arguments) if function in ITERATIONS:
            return arguments
    return []


def guessed_ways(tree: ast.AST) -> Iterator[tuple[int, str]]:
    bindings = []
    for node in ast.walk(tree):
        match node:
            case ast.withitem(value, ast.expr() as target) | ast.Assign([target], value):
                bindings.append((ast.unparse(target), value))
            case ast.Call(ast.Attribute(ast.Name("consumer"), "commit"), [], []):
                yield node.lineno, "pass the finished records to `commit`"
    for source in (each for node in ast.walk(tree) for each in read_from(node)):
        name, line = ast.unparse(source), source.lineno
        values = [value for each, value in bindings if each == name and value.lineno <= line]
        if commits_automatically(max(values, key=lambda it: it.lineno, default=source)):
            yield line, "use `work`, or pass `auto_commit_s=None`"


def findings(program: str) -> list[tuple[int, str]]:
    tree = ast.parse(program)
    return sorted({*internal_names(tree), *guessed_ways(tree)})


def test_the_examples_use_public_names_and_recommended_ways():
    found = [
        f"{place}:{line}: {text}"
        for place, program in programs()
        for line, text in findings(program)
    ]
    assert found == []


@pytest.mark.parametrize(
    ("program", "finding"),
    [
        ("from quorumlog.client.models import ConsumedRecord", "is not public"),
        ("import quorumlog.testing.ports", "is not public"),
        ("quorumlog.client.Client()", "is not public"),
        ("client._nodes", "is private"),
        ("with client.consumer('a', group='g') as c:\n for _ in c: ...", "use `work`"),
        ("c = store.group_consumer('g')\nc.getmany()", "use `work`"),
        ("next(client.consumer('a', checkpoint='c'))", "use `work`"),
        ("consumer.commit()", "finished records"),
    ],
)
def test_another_way_is_found(program, finding):
    ((_, text),) = findings(program)
    assert finding in text
