"""A program imports only the parts of the client that it uses."""

import subprocess
import sys
from importlib.util import find_spec

PROGRAM = """
import sys
from quorumlog import Client
print(*sys.modules)

import quorumlog
from quorumlog.eventstore import NewEvent
with quorumlog.connect("memory:") as client:
    client.event_store("e").append("s", NewEvent(type="A", data={}), expected=quorumlog.ABSENT)
    client.create_topic("t")
    with client.producer("t") as producer:
        producer.send(b"value")
print(*sys.modules)
"""


def count_own_modules(names):
    """Packages are not counted, so that a new folder does not look like more code."""
    own = [name for name in names if name.startswith("quorumlog")]
    return sum(find_spec(name).submodule_search_locations is None for name in own)


def test_a_client_imports_little():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=60)
    imported, used = (set(line.split()) for line in output.splitlines())
    assert count_own_modules(imported) <= 83
    assert not imported & {"quorumlog.client.admin.models", "quorumlog.log.format.records", "uuid"}
    assert not used & {
        "grpc",
        "structlog",
        "quorumlog._shared.net.tls.contexts",
        "quorumlog.client.groups",
    }


SCRIPT = """
import sys, quorumlog
from quorumlog.server.control import controller
from quorumlog.eventstore import NewEvent
from quorumlog.local.node import first_use
# Even on a slow machine, the script ends before periodic work is due.
controller._INTERVAL_S = controller._QUARANTINE_INTERVAL_S = first_use.OPEN_ALL_AFTER_S = 3600
with quorumlog.connect(sys.argv[1]) as client:
    client.event_store("e").append("s", NewEvent(type="A", data={}))
print(*sys.modules)
"""


def test_a_script_imports_only_what_a_lone_node_uses(tmp_path):
    command = [sys.executable, "-c", SCRIPT, f"file:{tmp_path}?exclusive=1"]
    subprocess.check_output(command, timeout=60)  # creates the directory and the topic
    modules = set(subprocess.check_output(command, text=True, timeout=60).split())
    assert count_own_modules(modules) <= 396
    rare = [
        *("api.backup_service", "api.quotas_service", "server.admin.cluster"),
        *("server.groups.queue_server", "server.control.placement.balance"),
        *(
            "server.control.members.reachability",
            "server.control.members.metadata_voters",
            "server.control.purge",
        ),
        *(
            "server.status.safety",
            "server.status.survey",
            "server.tiering.identity",
            "server.tiering.uploads",
        ),
        *("server.tiering.erasure", "server.metadata.level_raise"),
        *("server.status.reports.copies", "server.status.backlogs"),
        *("log.format.loops.plain.from_kafka", "replication.repair.mender"),
        *("eventstore.dataclass_codec", "log.cleaning.compaction", "_shared.tables.server"),
        *("eventstore.aggregates.engine", "eventstore.aggregates.snapshots", "eventstore.aio"),
        *("eventstore.subscription", "_base.runtime.cursor"),
    ]
    assert all(find_spec(f"quorumlog.{it}") for it in rare)
    assert not modules & {"zoneinfo", *(f"quorumlog.{it}" for it in rare)}


def test_a_script_imports_little_before_it_starts_the_process_of_its_directory():
    program = (
        "import sys, quorumlog.local.connect, quorumlog.client.directory.early_start\n"
        "from quorumlog.eventstore import NewEvent\n"
        "print(*sys.modules)"
    )
    modules = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert not {"asyncio", "google.protobuf", "msgpack", "sqlite3"}.intersection(modules.split())


COLLECTOR = """
import gc, quorumlog
gc.set_threshold(0)  # only `connect` could make an object old now
young = []
quorumlog.connect("memory:").close()
assert (gc.isenabled(), gc.get_threshold()[0]) == (True, 0)
assert any(each is young for each in gc.get_objects(generation=0))
"""


def test_connect_leaves_the_garbage_collector_as_it_was():
    subprocess.run([sys.executable, "-c", COLLECTOR], check=True, timeout=60)


def test_the_process_of_a_directory_imports_neither_the_client_nor_the_event_store():
    program = "import sys, quorumlog.local.directory; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert not {"quorumlog.client.client", "quorumlog.eventstore"}.intersection(modules.split())


def test_an_event_store_of_a_client_does_not_import_the_storage_engine():
    program = (
        "import sys, quorumlog.projections, quorumlog.client.blocking.topic_log\n"
        "quorumlog.AsyncClient('unused.invalid:1').event_store('e')\n"
        "print(*sys.modules)"
    )
    modules = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert not {"quorumlog.embedded", "quorumlog.log.segments.segment"}.intersection(
        modules.split()
    )
