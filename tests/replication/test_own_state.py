"""In the write path, only an object's own methods change its fields, so that they can check each
transition. Private classes and dataclasses are plain records within the file that defines them."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
WRITE_PATH = ("replication/**/*.py", "log/writing/*.py", "log/journal/*.py", "log/log.py")

MUTATORS = {"add", "append", "clear", "discard", "extend", "insert", "pop", "popleft", "update"}
QUEUES = {"outbox", "work", "_work", "_worklists"}
"""Their purpose is that others add to their lists."""


def changed_field(node: ast.AST) -> ast.expr | None:
    """What ``node`` assigns, deletes, or changes in place."""
    match node:
        case ast.Attribute(ctx=ast.Store() | ast.Del()):
            return node
        case ast.Subscript(ctx=ast.Store() | ast.Del()):
            return node.value
        case ast.Attribute(ast.Attribute(owner) as field, method) if method in MUTATORS:
            return None if ast.unparse(owner).split(".")[-1] in QUEUES else field
    return None


def record_fields(module: ast.Module) -> set[str]:
    fields = set()
    for record in module.body:
        if isinstance(record, ast.ClassDef) and (record.name[0] == "_" or record.decorator_list):
            for node in ast.walk(record):
                if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Store):
                    fields.add(ast.unparse(node).removeprefix("self."))
    return fields


def foreign_changes(source: str) -> list[str]:
    module = ast.parse(source)
    allowed = {"__cause__", *record_fields(module)}
    return [
        f"{field.lineno}: {ast.unparse(field)}"
        for field in map(changed_field, ast.walk(module))
        if isinstance(field, ast.Attribute)
        and field.attr not in allowed
        and ast.unparse(field.value) != "self"
    ]


@pytest.mark.parametrize("pattern", WRITE_PATH)
def test_no_object_changes_a_field_of_another(pattern: str) -> None:
    found = {path: foreign_changes(path.read_text()) for path in ROOT.glob(pattern)}
    assert found
    assert {path: changes for path, changes in found.items() if changes} == {}


@pytest.mark.parametrize(
    "line",
    [
        "persister.is_flushing = False",
        "self.index, self.saver.last = 1, 2",
        "saver.unsaved_bytes += 1",
        "replica.persister.messages[:0] = held",
        "persister.messages.append(response)",
        "work.to_sync = {}",
    ],
)
def test_each_kind_of_foreign_change_is_found(line: str) -> None:
    assert len(foreign_changes(line)) == 1
