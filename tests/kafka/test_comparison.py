"""The comparison in tests/kafka_comparison, as far as it can be checked without Kafka."""

from pathlib import Path

import pytest

from kafka_comparison.differences import Difference
from support.comparison.pair import Seen, differences

ROOT = Path(__file__).parents[2]
KNOWN = Difference.LARGEST_RECORD.here("refused")


@pytest.mark.parametrize("difference", Difference, ids=lambda each: each.name)
def test_a_known_difference_is_in_the_guide_and_in_a_scenario(difference):
    guides = (ROOT / "docs" / "guides").glob("kafka*.md")
    assert any(difference.value in path.read_text() for path in guides)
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
            ["Difference.LARGEST_RECORD has gone: remove it from the table and the guide"],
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
