"""Programs filter log events by the names of their loggers, so a moved module keeps its name."""

import ast
import os
from collections import defaultdict
from pathlib import Path

import quorumlog
from quorumlog._base.runtime.logger import get_logger
from upgrade.release import RELEASES, source_of

LEVELS = {"debug", "info", "warning", "error", "exception"}


def modules_that_log(package):
    for directory, _, files in os.walk(package, followlinks=True):
        for path in (Path(directory, file) for file in files if file.endswith(".py")):
            if "get_logger(" in (source := path.read_text()):
                parts = path.relative_to(package.parent).with_suffix("").parts
                yield ".".join(parts), ast.parse(source)


def first_argument(call):
    return call.args[0].value if call.args and isinstance(call.args[0], ast.Constant) else None


def loggers_of_events(package):
    """Map each event in the source to the arguments of ``get_logger`` in its modules."""
    loggers = defaultdict(set)
    for module, tree in modules_that_log(package):
        calls = [it for it in ast.walk(tree) if isinstance(it, ast.Call)]
        names = {
            first_argument(it) or module
            for it in calls
            if getattr(it.func, "id", "") == "get_logger"
        }
        for call in calls:
            if getattr(call.func, "attr", "") in LEVELS and (event := first_argument(call)):
                loggers[event] |= names
    return loggers


def logged_name(argument, caplog):
    get_logger(argument).error("probe")
    return caplog.records[-1].name


def test_the_events_of_the_last_release_come_from_the_same_loggers(caplog):
    released = loggers_of_events(source_of(RELEASES[max(RELEASES)]) / "quorumlog")
    present = loggers_of_events(Path(quorumlog.__file__).parent)
    events = released.keys() & present.keys()
    assert len(events) > 250

    lost = {
        event: {logged_name(it, caplog) for it in released[event]}
        - {logged_name(it, caplog) for it in present[event]}
        for event in events
    }
    assert {event: names for event, names in lost.items() if names} == {}


def test_the_name_of_a_logger_omits_the_wing(caplog):
    assert logged_name("quorumlog.server.node.node", caplog) == "quorumlog.node.node"
    assert logged_name("quorumlog._shared.net.tls", caplog) == "quorumlog.net.tls"
    assert logged_name("quorumlog._base.runtime.tasks", caplog) == "quorumlog.runtime.tasks"
