"""A service of several processes has poison records, loses its PostgreSQL, is deployed during that
outage, and redrives its dead letters. With ``THOROUGH=1`` the outage lasts a minute."""

import json
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from quorumlog.errors import UnknownGroup
from quorumlog.testing import Cluster
from support.command_line import succeed
from support.database_servers import postgresql, server_directory
from support.thorough import IS_THOROUGH
from support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

OUTAGE_S = 60 if IS_THOROUGH else 3
PATIENCE_S = 120
PARTITIONS, PARCELS = 6, 240
KINDS = "threads", "asyncio", "threads"
UNDECODABLE = b"{"
TABLE = """CREATE TABLE scans (
    arrival serial, parcel int, number int, grams int CONSTRAINT positive CHECK (grams > 0),
    PRIMARY KEY (parcel, number))"""


class Scanner:
    """Produces the records, and knows the rows that they should become."""

    def __init__(self, producer):
        self.producer, self.number = producer, 0
        self.good, self.poison = [], []

    def scan(self, parcels, partition):
        records = []
        for parcel in parcels:
            weight = -1 if parcel == (7 * self.number + 1) % PARCELS else 2
            value = json.dumps({"number": self.number, "weight": weight}).encode()
            records.append((b"%d" % parcel, value))
            (self.good if weight > 0 else self.poison).append((parcel, self.number, weight * 1000))
        self.producer.send_many(records, partition=partition)

    def scan_all(self, times=1):
        """The database refuses one record of each round."""
        for _ in range(times):
            for partition in range(PARTITIONS):
                self.scan(range(partition, PARCELS, PARTITIONS), partition)
            self.number += 1


class Service:
    def __init__(self, cluster, database, directory, stack):
        self.servers, self.directory, self.stack = cluster.servers, directory, stack
        self.client = stack.enter_context(cluster.client())
        self.group = self.client.group("tracker")
        self.url = database.url().replace("+psycopg", "")
        self.running, self.outputs = [], []

    def start(self, kind):
        program = Path(__file__).with_name("parcel_service.py")
        self.outputs.append(self.directory / f"member-{len(self.outputs)}")
        with self.outputs[-1].open("ab") as output:
            command = [sys.executable, program, self.servers[0], self.url, kind]
            process = self.stack.enter_context(subprocess.Popen(command, stdout=output))
        self.stack.callback(process.kill)
        self.running.append(process)

    def stop_oldest(self):
        process = self.running.pop(0)
        process.terminate()
        assert process.wait(PATIENCE_S) == 0

    def wait_for(self, what, look):
        def while_all_run():
            assert [each.poll() for each in self.running] == [None] * len(self.running)
            return look()

        wait_for(what, while_all_run, PATIENCE_S)

    def is_balanced(self):
        with suppress(UnknownGroup):
            owners = [each.member for each in self.group.describe().partitions]
            shares = [owners.count(each) for each in set(owners) - {None}]
            return shares == [PARTITIONS // len(KINDS)] * len(KINDS)
        return False

    def all_see_the_outage(self):
        return all(reported(each, "postponed") for each in self.outputs[-len(self.running) :])

    def finished(self):
        return sorted(row for each in self.outputs for row in reported(each, "finished"))

    def dead_letters(self):
        """As rows, and the number of those that cannot be decoded."""
        records = [letter.record for letter in self.group.dead_letters("scans")]
        scans = [
            (each.key, json.loads(each.value)) for each in records if each.value != UNDECODABLE
        ]
        rows = [(int(key), scan["number"], scan["weight"] * 1000) for key, scan in scans]
        return sorted(rows), len(records) - len(rows)


def reported(output, outcome):
    whole_lines = output.read_text().split("\n")[:-1]
    return [tuple(row) for line in whole_lines for row in json.loads(line).get(outcome, ())]


@pytest.fixture
def database():
    with server_directory() as directory, postgresql(directory) as server:
        server.execute(TABLE)
        yield server


@pytest.fixture
def service(database, tmp_path):
    with Cluster(nodes=1, directory=tmp_path / "node") as cluster, ExitStack() as stack:
        yield Service(cluster, database, tmp_path, stack)


@pytest.fixture
def scanner(service):
    service.client.create_topic("scans", partitions=PARTITIONS)
    with service.client.producer("scans") as producer:
        yield Scanner(producer)


def stop_amid_a_batch(database, service, scanner):
    """A row lock holds up one batch while a later record of its partition is finished. So the
    deployment would repeat that record if the group stored only an offset."""
    with closing(database.connect()) as blocker:
        blocker.execute("INSERT INTO scans (parcel, number) VALUES (0, %s)", [scanner.number])
        scanner.scan_all()
        waiters = "SELECT pid FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted"
        service.wait_for("a blocked batch", lambda: database.execute(waiters))
        scanner.scan([PARCELS], 0)
        service.wait_for("a later record", lambda: scanner.good[-1] in service.finished())
        scanner.scan_all(3)
        database.stop()


def test_only_poison_records_become_dead_letters(database, service, scanner):
    scanner.scan_all(3)
    scanner.producer.send(UNDECODABLE, key=b"1", partition=1)
    for kind in KINDS:
        service.start(kind)
    service.wait_for("all members", service.is_balanced)

    stop_amid_a_batch(database, service, scanner)
    back_at_s = time.monotonic() + OUTAGE_S
    scanner.scan_all()
    service.wait_for("the outage", service.all_see_the_outage)
    for kind in KINDS:
        service.start(kind)
        scanner.scan_all()
        service.wait_for("the new member", service.all_see_the_outage)
        service.stop_oldest()
    while time.monotonic() < back_at_s:
        scanner.scan_all()
        time.sleep(1)  # paces the input while the outage lasts
    database.start()
    scanner.scan_all(2)
    service.wait_for("the backlog", lambda: service.group.describe().lag == 0)

    in_order = "SELECT parcel, number, grams FROM scans ORDER BY parcel, arrival"
    assert database.execute(in_order) == sorted(scanner.good)
    assert service.finished() == sorted(scanner.good)
    assert service.dead_letters() == (sorted(scanner.poison), 1)

    database.execute("ALTER TABLE scans DROP CONSTRAINT positive")
    ends = service.client.offsets("scans")
    everything = sorted(scanner.good + scanner.poison)
    succeed(service.servers, "dead-letters", "redrive", "tracker", "--topic", "scans")
    service.wait_for("the redrive", lambda: len(service.finished()) >= len(everything))
    service.wait_for("the undecodable record", lambda: service.dead_letters() == ([], 1))
    while service.running:
        service.stop_oldest()
    assert sorted(database.execute(in_order)) == service.finished() == everything
    assert service.dead_letters() == ([], 1)
    assert service.client.offsets("scans") == ends
