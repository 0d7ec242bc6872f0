"""Java's consumer and librdkafka with ``group.protocol=consumer``, while records flow.

They begin at ``latest`` unless a test says otherwise, so a missing commit would skip records.
"""

import pytest

from quorumlog.protocol.names import GROUP_TABLE
from quorumlog.testing import Cluster
from support.kafka_clients import STEADY_LEADERS
from support.kafka_java import needs_java
from support.kafka_readers import read_to_end
from support.kafka_service import JAVA, LIBRDKAFKA, NATIVE, PARTITIONS, WAIT_S, Event, Service
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

each_client = pytest.mark.parametrize("client", [pytest.param(JAVA, marks=needs_java), LIBRDKAFKA])

EARLIEST = {"auto.offset.reset": "earliest"}
JAVA_ASSIGNORS = {
    "range": "org.apache.kafka.clients.consumer.RangeAssignor",
    "cooperative-sticky": "org.apache.kafka.clients.consumer.CooperativeStickyAssignor",
}


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, kafka="auto") as cluster:
        yield cluster


@pytest.fixture
def service(cluster, tmp_path):
    with Service(cluster, tmp_path, tmp_path.name) as service:
        yield service


def static(number):
    return {"group.instance.id": f"pod-{number}"}


@each_client
def test_only_the_partitions_that_must_move_are_revoked(service, client):
    with service.flowing():
        service.start(client)
        service.settle()
        second = service.start(client)
        service.settle()
        service.start(client, static(1))
        service.settle()
        assert len(service.events("revoked")) == 3 + 2

        owners, before = service.owners(), len(service.rebalances())
        restarted = service.running[-1]
        service.stop(restarted)
        successor = service.start(client, static(1))
        assert service.settle() == {
            place: successor if owner == restarted else owner for place, owner in owners.items()
        }
        assert {it.instance for it in service.rebalances()[before:]} == {restarted, successor}

        before = len(service.events("revoked"))
        service.stop(second)
        service.settle()
        assert [it.instance for it in service.events("revoked")[before:]] == [second] * 2
    service.check_nothing_skipped()


@each_client
def test_a_pattern_gets_the_topics_that_are_created_later(service, client):
    pattern = [f"^{service.name}(-[0-9])?"]
    with service.flowing():
        for _ in range(2):
            service.start(client, EARLIEST, topics=pattern)
        service.settle()
        service.create(f"{service.name}-10")
        service.create(f"{service.name}-1")
        owners = service.settle(topics=2)
    assert {topic for topic, _ in owners} == {service.name, f"{service.name}-1"}
    service.read_to_end(f"{service.name}-1")


@each_client
def test_a_pipeline_copies_each_record_once_and_fences_a_stalled_instance(cluster, service, client):
    output = f"{service.name}-copy"
    service.client.create_topic(output, len(PARTITIONS))
    impatient = EARLIEST | {"max.poll.interval.ms": 5000}
    stalled = service.start(client, impatient, output=output, stalls=True)
    wait_for("its first record", lambda: service.events("read"), WAIT_S)
    first = service.start(client, EARLIEST, output=output)
    service.wait_for_commits()
    service.stop(stalled)

    # Each of these changes the epoch of the first, also during its transactions.
    for _ in range(3):
        other = service.start(client, EARLIEST, output=output)

        def has_read(other=other):
            service.send(service.name)
            return other in {it.instance for it in service.events("read")}

        wait_for("a record for the next instance", has_read, WAIT_S)
        service.send(service.name)
        service.stop(other)
    service.wait_for_commits()
    service.stop(first)
    assert service.events("fenced") == [Event(stalled, "fenced")]

    def values(topic):
        messages = read_to_end(cluster.kafka_servers, topic, PARTITIONS, "read_committed")
        return [[it.value() for it in messages if it.partition() == each] for each in PARTITIONS]

    assert values(output) == values(service.name)


@needs_java
def test_the_loss_of_the_coordinator_causes_no_rebalance(tmp_path):
    with (
        Cluster(3, kafka="auto", **STEADY_LEADERS) as cluster,
        Service(cluster, tmp_path, "orders") as service,
    ):
        with service.flowing():
            service.start(JAVA)
            service.settle()
            service.start(LIBRDKAFKA)
            service.settle()
            service.wait_for_commits()
            before = service.rebalances()
            cluster.leader_of(GROUP_TABLE + "orders").kill()
            service.send("orders")
            service.wait_for_commits()
            assert service.rebalances() == before
            # Both must have sent heartbeats to the next coordinator before this one gets a share.
            service.start(LIBRDKAFKA)
            service.settle()
            since = [it.what for it in service.rebalances()[len(before) :]]
            assert sorted(since) == ["assigned"] * 2 + ["revoked"] * 2
        service.check_nothing_skipped()


@each_client
@pytest.mark.parametrize("assignor", JAVA_ASSIGNORS)
@pytest.mark.parametrize("is_static", [False, True], ids=["dynamic", "static"])
def test_a_rolling_upgrade_to_the_new_protocol_and_back(service, client, assignor, is_static):
    classic = {
        "group.protocol": "classic",
        "partition.assignment.strategy": JAVA_ASSIGNORS[assignor] if client == JAVA else assignor,
        "heartbeat.interval.ms": 200,
    }
    pods = [static(number) if is_static else {} for number in range(3)]
    with service.flowing():
        for pod in pods:
            service.start(client, classic | pod)
            service.settle()
        for protocol in ({}, classic):
            for number, pod in enumerate(pods):
                # Deployments stop the old instance first, or start the new one first.
                if is_static or number == 1:
                    service.stop(service.running[0])
                    service.start(client, protocol | pod)
                else:
                    service.start(client, protocol | pod)
                    service.stop(service.running[0])
                service.settle()
    service.check_nothing_skipped()


@each_client
def test_a_service_moves_to_the_native_client_and_back(service, client):
    """librdkafka commits nothing in the quiet topic, where no old record may be read either."""
    quiet = f"{service.name}-quiet"
    service.create(quiet)
    topics = [service.name, quiet]
    with service.flowing():
        for _ in range(2):
            service.start(client, topics=topics)
            service.settle(topics=2)
        for successor in (NATIVE, client):
            for _ in range(2):
                service.start(successor, topics=topics)
                service.settle(topics=2)
                service.stop(service.running[0])
                service.settle(topics=2)
            service.send(quiet)
    service.check_nothing_skipped()
    assert [set(each) for each in service.read_to_end(quiet).values()] == [{1, 2}] * len(PARTITIONS)
