"""``InvariantViolation`` is a ``QuorumlogError``, so a careless retry loop would hide a bug."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[3]
PACKAGES = ("api", "discovery", "log", "replication", "src/quorumlog")
WIDE = {"QuorumlogError", "Exception", "BaseException"}
DECISIONS = {"can_retry", "can_join_again", "is_transient", "retryable"}
"""None of these is true for an InvariantViolation."""

NOT_RETRIED = {
    # They pass the error to a caller or to a function that decides.
    "src/quorumlog/server/partition/produce_queues.py",
    "src/quorumlog/client/consuming/reader.py",
    "src/quorumlog/protocol/leader_search.py",
    "src/quorumlog/server/kafka/appending.py",
    "src/quorumlog/server/kafka/requests/fetch.py",
    "src/quorumlog/server/kafka/unanswered.py",
    # It fences the replica, and continues with the others.
    "replication/pipeline.py",
    # The leader is asked instead.
    "src/quorumlog/client/consuming/follower_reads.py",
    # A node that stops hands over its leaderships for a limited time, and must then close.
    "src/quorumlog/server/node/node.py",
    # They call code of the program, each function once.
    "src/quorumlog/client/producing/callbacks.py",
    # The error goes to the thread that has asked for the close.
    "src/quorumlog/eventsourcing/open_logs.py",
    # Periodic checks that log each error with its traceback, and must not stop the node.
    "discovery/key_changes.py",
    "log/inspection/scrubber.py",
    "src/quorumlog/server/status/warnings.py",
    "src/quorumlog/server/node/metrics/problems.py",
}


def names_in(node):
    return {getattr(each, "id", None) or getattr(each, "attr", None) for each in ast.walk(node)}


def continues_after_a_bug(node):
    if isinstance(node, ast.With):
        names = set().union(*map(names_in, node.items))
        ends_loop = isinstance(node.body[-1], ast.Return)
        return "suppress" in names and bool(names & WIDE) and not ends_loop
    for handler in node.handlers if isinstance(node, ast.Try) else ():
        caught = names_in(handler.type) if handler.type else WIDE
        if "InvariantViolation" in caught:
            return False
        if caught & WIDE:
            ends_loop = isinstance(handler.body[-1], ast.Raise | ast.Return | ast.Break)
            return not ends_loop and not names_in(handler) & DECISIONS
    return False


def has_careless_loop(source):
    if "while " not in source or not any(name in source for name in WIDE):
        return False
    loops = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.While))
    return any(continues_after_a_bug(node) for loop in loops for node in ast.walk(loop))


def test_no_loop_retries_after_an_invariant_violation():
    paths = (path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
    careless = {path for path in paths if has_careless_loop(path.read_text())}
    assert {path.relative_to(ROOT).as_posix() for path in careless} == NOT_RETRIED
