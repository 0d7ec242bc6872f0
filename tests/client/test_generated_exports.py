"""tools/exports.py. `make check` compares its result with the source."""

from tools import exports


def test_an_import_for_type_checkers_makes_a_name_public_and_lazy():
    guard = "\nif TYPE_CHECKING:\n"
    added = "    from quorumlog.codec import Added\n"
    text = exports.generated(exports.PATH.read_text("utf-8").replace(guard, guard + added))
    assert '\n    "Added",\n' in text
    assert '\n    "Added": "quorumlog.codec",\n' in text
