"""The loops over Kafka's format pause at the same places with both twins."""

from importlib import import_module
from random import Random

import pytest

from quorumlog.log.format.batch import Draft, join_batches
from quorumlog.log.format.kafka.layout import FIELDS, PREFIX, fields_of
from quorumlog.log.format.kafka.work import MAX_USUAL_HEADERS, WorkMeter
from quorumlog.log.format.records import encode_body
from support.kafka_batches import TIME_MS, Sent, built
from twins.bodies import some_record
from twins.builds import needs_compiled_loops
from twins.case import PACKAGE
from twins.from_kafka import LIMITS, some_sent

pytestmark = needs_compiled_loops


def pauses(subject, name, *arguments):
    """For each twin: the number of its pauses, and the work since the last one."""
    results = []
    for twin in ("plain", "compiled"):
        work = WorkMeter()
        work.done = 12_345
        loop = getattr(import_module(f"{PACKAGE}.{twin}.{subject}"), name)
        results.append((len(list(loop(*arguments, work))), work.done))
    return results


@pytest.mark.parametrize("name", ["check", "translate"])
def test_in_the_records_of_kafka(name):
    rng = Random(1)
    most_headers = Sent(headers=(("", None),) * MAX_USUAL_HEADERS)
    body = built([most_headers, *(some_sent(rng) for _ in range(500))])[PREFIX.size :]
    plain, compiled = pauses("from_kafka", name, body[FIELDS.size :], fields_of(body), *LIMITS)
    assert plain == compiled > (5, 0)


@pytest.mark.parametrize("skipped", [0, 250])
def test_in_a_plain_body(skipped):
    rng = Random(1)
    body = encode_body(some_record(rng) for _ in range(500))
    plain, compiled = pauses("to_kafka", "encode", body, range(500), skipped, TIME_MS)
    assert plain == compiled > (3, 0)


def test_in_a_run():
    rng = Random(1)
    bodies = [encode_body([some_record(rng), some_record(rng)]) for _ in range(300)]
    drafts = [Draft.of(body, 2) for body in bodies if len(body) < 4096]
    data = join_batches([it.stamp(1, 1, 2 * n, TIME_MS) for n, it in enumerate(drafts)])
    plain, compiled = pauses("to_kafka", "run", data, 0, 1 << 20, True)
    assert plain == compiled > (5, 0)
