"""Writes a store of the library eventsourcing with tagged events, with the code of a release.

    PYTHONPATH=../release/src python -P tests/upgrade/make_decisions.py \\
        tests/upgrade/decisions-0.7.tar.xz

``test_released_decisions.py`` opens the archive with the present code, and runs ``compete``
with that of the release.
"""

import sys
import tarfile
import tempfile
from contextlib import closing, suppress
from pathlib import Path

from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.persistence import IntegrityError

import quorumlog
from quorumlog.eventsourcing import QuorumlogFactory

EVENTS = [
    DCBEvent("Opened", b"1", ["course:1"]),
    DCBEvent("Noted", b"", []),
    DCBEvent("Enrolled", b"2", ["course:1", "student:é"]),
    DCBEvent("", b"3", ["", 'a","b', "twice", "twice"]),
    DCBEvent("Enrolled", b"4", ["student:é", "course:2"]),
]
TURNS = 12
COUNTS = DCBQuery([DCBQueryItem(["Counted"], ["counter"])])


def write(directory: Path) -> None:
    factory = QuorumlogFactory({"QUORUMLOG_PATH": str(directory)})
    recorder = factory.dcb_recorder()
    recorder.append(EVENTS[:1])
    recorder.append(EVENTS[1:])
    list(recorder.read())
    factory.close()


def count(recorder, turns):
    """Append the next numbers. A missed event would make one appear twice."""
    while turns:
        found = recorder.read(COUNTS)
        event = DCBEvent("Counted", b"%d" % len(list(found)), ["other", "counter"])
        with suppress(IntegrityError):
            recorder.append([event], DCBAppendCondition(COUNTS, found.head))
            turns -= 1


def compete(server):
    with closing(QuorumlogFactory({"QUORUMLOG_SERVER": server})) as factory:
        recorder = factory.dcb_recorder()
        count(recorder, 1)
        print(quorumlog.__version__[:3], flush=True)
        count(recorder, TURNS)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        write(Path(temporary))
        with tarfile.open(sys.argv[1], "w:xz") as archive:
            archive.add(Path(temporary, "stored_decisions"), "stored_decisions")
