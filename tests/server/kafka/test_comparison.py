"""The comparison in tests/kafka_comparison, as far as it can be checked without Kafka."""

import re
from pathlib import Path

import pytest

from kafka_comparison.differences import Difference
from quorumlog.server.kafka.apis import APIS
from support.comparison.pair import Seen, differences

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs" / "reference" / "kafka.md"
KNOWN = Difference.LARGEST_RECORD.here("refused")


def test_the_manual_lists_the_requests_and_versions_that_a_node_serves():
    table = PAGE.read_text("utf-8").partition("## Requests")[2]
    listed = {
        name: (int(first), int(last or first))
        for name, first, last in re.findall(r"(\w+) (\d+)(?:\N{EN DASH}(\d+))?", table)
    }
    requests = [api.request for api in APIS.values()]
    assert listed == {each.NAME: (each.MIN_VERSION, each.MAX_VERSION) for each in requests}


@pytest.mark.parametrize("difference", Difference, ids=lambda each: each.name)
def test_a_known_difference_is_in_the_manual_and_in_a_scenario(difference):
    assert difference.value in PAGE.read_text("utf-8")
    scenarios = (ROOT / "tests" / "kafka_comparison").glob("test_*.py")
    assert any(f"Difference.{difference.name}" in path.read_text() for path in scenarios)


@pytest.mark.parametrize(
    ("in_kafka", "here", "known", "problems"),
    [
        ("stored", "stored", None, []),
        ("stored", "refused", KNOWN, []),
        ("stored", "refused", None, ["quorumlog shows 'refused', and Kafka 'stored'"]),
        ("stuck", "stuck", None, ["Kafka shows 'stuck', not 'stored'"]),
        ("stored", "stuck", KNOWN, ["quorumlog shows 'stuck', not 'refused'"]),
        (
            "stored",
            "stored",
            KNOWN,
            ["Difference.LARGEST_RECORD has gone: remove it from the table and the manual"],
        ),
    ],
)
def test_only_the_expected_result_or_a_known_difference_passes(in_kafka, here, known, problems):
    theirs, ours = Seen(), Seen()
    theirs("a record", in_kafka, "stored", known)
    ours("a record", here, "stored", known)
    assert list(differences(theirs, ours)) == [f"a record: {each}" for each in problems]


def test_an_observation_that_one_system_lacks_is_a_difference():
    theirs, ours = Seen(), Seen()
    theirs("first", 1, 1)
    ours("second", 2, 2)
    assert list(differences(theirs, ours)) == [
        "first: observed only in Kafka",
        "second: observed only in quorumlog",
    ]
