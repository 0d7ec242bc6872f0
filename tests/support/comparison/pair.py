"""Runs a scenario against Kafka and quorumlog, and compares what its clients have seen."""

import asyncio
import reprlib
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

import pytest

from support.comparison.system import System

SCENARIO_S = 400
"""A scenario that takes longer is stuck."""


class Known(NamedTuple):
    """An observation in which quorumlog differs from Kafka on purpose."""

    difference: Enum
    here: object


class _Observation(NamedTuple):
    value: object
    expected: object
    known: Known | None


class Seen:
    """The observations of one run of a scenario."""

    def __init__(self):
        self.observations = {}

    def __call__(self, what, value, expected, known=None):
        """Note that a client has seen ``value``, which must contain no address, id or time.

        ``expected`` is what Kafka shows. It keeps two equal failures from passing.
        """
        assert what not in self.observations, f"two observations have the name {what!r}"
        self.observations[what] = _Observation(value, expected, known)


@dataclass(frozen=True)
class Pair:
    kafka: System
    ours: System

    async def wait_until_healthy(self):
        await self.kafka.wait_until_healthy()
        await self.ours.wait_until_healthy()

    async def compare(self, scenario):
        """Run ``await scenario(system, seen)`` against both systems at the same time. Fails the
        test with all differences."""
        await self.wait_until_healthy()
        in_kafka, here = Seen(), Seen()
        endings = await asyncio.gather(
            asyncio.wait_for(scenario(self.kafka, in_kafka), SCENARIO_S),
            asyncio.wait_for(scenario(self.ours, here), SCENARIO_S),
            return_exceptions=True,
        )
        problems = "\n".join(differences(in_kafka, here))
        for system, ending in zip((self.kafka, self.ours), endings, strict=True):
            if ending is not None:
                message = f"the scenario has failed against {system.name}\n{problems}"
                raise AssertionError(message) from ending
        if problems:
            pytest.fail(problems, pytrace=False)
        assert in_kafka.observations, "the scenario has observed nothing"


def differences(in_kafka, here):
    """Yield a line for each observation that is not as it should be."""
    for what, theirs in in_kafka.observations.items():
        if theirs.value != theirs.expected:
            yield f"{what}: Kafka shows {_text(theirs.value)}, not {_text(theirs.expected)}"
        if what not in here.observations:
            yield f"{what}: observed only in Kafka"
            continue
        ours, known = here.observations[what].value, theirs.known
        if known is None:
            if ours != theirs.value:
                yield f"{what}: quorumlog shows {_text(ours)}, and Kafka {_text(theirs.value)}"
        elif ours == theirs.value:
            yield f"{what}: {known.difference} has gone: remove it from the table and the manual"
        elif ours != known.here:
            yield f"{what}: quorumlog shows {_text(ours)}, not {_text(known.here)}"
    for what in here.observations.keys() - in_kafka.observations.keys():
        yield f"{what}: observed only in quorumlog"


def _text(value):
    shortener = reprlib.Repr()
    shortener.maxlist = shortener.maxtuple = shortener.maxdict = 20
    shortener.maxstring = shortener.maxother = 300
    return shortener.repr(value)
