"""Pairs of a real Kafka and quorumlog. A JVM takes long to start, so scenarios share them."""

import secrets
import shutil
from contextlib import ExitStack

import pytest

from support.comparison import own_nodes, real_kafka
from support.comparison.pair import Pair
from support.faults.namespaces import Namespaces, NotPossible
from support.kafka_java import compiled_programs


@pytest.fixture(scope="package")
def kafka_broker(tmp_path_factory):
    with real_kafka.one_broker(tmp_path_factory.mktemp("kafka")) as kafka:
        yield kafka


@pytest.fixture(scope="package")
def single(kafka_broker, tmp_path_factory):
    """One broker each, with object storage. Their topics age within a second."""
    with own_nodes.one_node(tmp_path_factory.mktemp("node")) as ours:
        yield Pair(kafka_broker, ours)


@pytest.fixture(scope="module")
def secured(kafka_broker, tmp_path_factory):
    """One broker each, which demands SASL."""
    with own_nodes.one_node_with_sasl(tmp_path_factory.mktemp("secured")) as ours:
        yield Pair(kafka_broker.with_sasl(), ours)


@pytest.fixture(scope="module")
def authorizing(tmp_path_factory):
    """One broker each, at which the user ``app`` may do everything."""
    with (
        real_kafka.one_broker_with_acls(tmp_path_factory.mktemp("kafka")) as kafka,
        own_nodes.one_node_with_sasl(tmp_path_factory.mktemp("node")) as ours,
    ):
        yield Pair(kafka, ours)


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    """Three brokers each, whose disks and networks can fail."""
    if not shutil.which("cc"):
        pytest.skip("needs cc")
    compiled_programs()  # a scenario would block its event loop with this
    with ExitStack() as stack:
        try:
            first, second = (stack.enter_context(Namespaces(3)) for _ in range(2))
        except NotPossible as error:
            pytest.skip(str(error))
        # Before the JVMs, whose start takes all cores.
        ours = stack.enter_context(own_nodes.three_nodes(tmp_path_factory.mktemp("nodes"), first))
        kafka = real_kafka.three_brokers(tmp_path_factory.mktemp("kafka"), second)
        yield Pair(stack.enter_context(kafka), ours)


@pytest.fixture
def topic():
    """A name that no other scenario uses, for a topic, a group, or as a prefix."""
    return f"t{secrets.token_hex(4)}"
